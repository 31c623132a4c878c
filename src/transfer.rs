//! Performs an HTTP request that the caller has prepared, with a limit on the size of the response. This blocks.

use curl::easy::Easy;

/// Returns the status code and the body. A body of more than `limit` bytes fails with a write error.
pub(crate) fn perform(curl: &mut Easy, limit: u64) -> Result<(u32, Vec<u8>), curl::Error> {
    let mut body = Vec::new();
    let mut transfer = curl.transfer();
    transfer.write_function(|data| {
        body.extend_from_slice(data);
        // A short count aborts the transfer.
        Ok(if body.len() as u64 > limit { 0 } else { data.len() })
    })?;
    transfer.perform()?;
    drop(transfer);
    Ok((curl.response_code()?, body))
}
