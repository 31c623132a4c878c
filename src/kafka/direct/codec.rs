//! Compresses the records of a batch in the formats that Kafka's consumers read.

use std::io::{self, Write as _};

use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};

/// A value of `compression.type`, with its `compression.level`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Codec {
    None,
    Gzip(flate2::Compression),
    Snappy,
    Lz4,
    Zstd(i32),
}

impl Codec {
    /// A negative level selects the codec's default, as it does in librdkafka.
    pub(super) fn new(name: &str, level: Option<i32>) -> Codec {
        let level = level.filter(|level| *level >= 0);
        match name {
            "gzip" => Codec::Gzip(level.map_or_else(Default::default, |level| {
                flate2::Compression::new(level.cast_unsigned().min(flate2::Compression::best().level()))
            })),
            "snappy" => Codec::Snappy,
            "lz4" => Codec::Lz4,
            "zstd" => Codec::Zstd(level.unwrap_or(zstd::DEFAULT_COMPRESSION_LEVEL)),
            _ => Codec::None,
        }
    }

    /// Returns the codec's number in the attributes of a batch.
    pub(super) fn attribute(self) -> i16 {
        match self {
            Codec::None => 0,
            Codec::Gzip(_) => 1,
            Codec::Snappy => 2,
            Codec::Lz4 => 3,
            Codec::Zstd(_) => 4,
        }
    }

    /// Returns `None` unless the result is smaller. A batch therefore never outgrows the limits that it was built for.
    pub(super) fn compress(self, records: &[u8]) -> Option<Vec<u8>> {
        let compressed = match self {
            Codec::None => return None,
            Codec::Gzip(level) => gzip(records, level),
            Codec::Snappy => snap::raw::Encoder::new().compress_vec(records).map_err(io::Error::from),
            Codec::Lz4 => lz4(records),
            Codec::Zstd(level) => zstd::bulk::compress(records, level),
        };
        compressed.ok().filter(|compressed| compressed.len() < records.len())
    }
}

fn gzip(records: &[u8], level: flate2::Compression) -> io::Result<Vec<u8>> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), level);
    encoder.write_all(records)?;
    encoder.finish()
}

/// Java's client reads only independent blocks.
fn lz4(records: &[u8]) -> io::Result<Vec<u8>> {
    let format = FrameInfo::new().block_size(BlockSize::Max64KB).block_mode(BlockMode::Independent);
    let mut encoder = FrameEncoder::with_frame_info(format, Vec::new());
    encoder.write_all(records)?;
    Ok(encoder.finish()?)
}
