//! Passes records to librdkafka with one copy, through cached topic handles. The crate's own `send` looks up the topic
//! by name, under a lock, for each record.

use std::collections::HashMap;
use std::ffi::{CString, c_void};
use std::ptr;
use std::sync::Arc;

use rdkafka::bindings as native;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::types::RDKafka;

use crate::kafka::ffi::OwnedPointer;
use crate::message::router::{Header, Record};

/// The topic handles of one producer. They must be dropped before the client. Queued records keep their topics alive.
pub(crate) struct TopicHandles {
    client: *mut RDKafka,
    /// The most recently used handle, because most records have the same topic as the previous one.
    last: Option<(Arc<str>, *mut native::rd_kafka_topic_t)>,
    by_name: HashMap<Arc<str>, OwnedPointer<native::rd_kafka_topic_t>>,
}

// SAFETY: a client and its topics may be used from any thread; the map is owned.
unsafe impl Send for TopicHandles {}

impl TopicHandles {
    /// # Safety
    ///
    /// `client` must be a producer, and must outlive the handles.
    pub(crate) unsafe fn of(client: *mut RDKafka) -> TopicHandles {
        TopicHandles { client, last: None, by_name: HashMap::new() }
    }

    /// Puts a copy of the record on the producer's queue for the partition. Its report carries `ticket`.
    pub(crate) fn produce(&mut self, ticket: usize, record: &Record, partition: i32) -> Result<(), Code> {
        let topic = self.topic(&record.topic)?;
        let headers = headers_of(&record.headers);
        let value = memory(record.value.as_deref());
        let key = memory(record.key.as_deref());
        let opaque = ProduceArgument { ptr: ptr::without_provenance_mut::<c_void>(ticket) };
        use native::rd_kafka_vtype_t as Type;
        let arguments = [
            argument(Type::RD_KAFKA_VTYPE_RKT, ProduceArgument { rkt: topic }),
            argument(Type::RD_KAFKA_VTYPE_PARTITION, ProduceArgument { i32_: partition }),
            argument(Type::RD_KAFKA_VTYPE_MSGFLAGS, ProduceArgument { i: native::RD_KAFKA_MSG_F_COPY }),
            argument(Type::RD_KAFKA_VTYPE_VALUE, ProduceArgument { mem: value }),
            argument(Type::RD_KAFKA_VTYPE_KEY, ProduceArgument { mem: key }),
            argument(Type::RD_KAFKA_VTYPE_OPAQUE, opaque),
            // librdkafka replaces 0 with the current time.
            argument(Type::RD_KAFKA_VTYPE_TIMESTAMP, ProduceArgument { i64_: record.timestamp.map_or(0, i64::from) }),
            argument(Type::RD_KAFKA_VTYPE_HEADERS, ProduceArgument { headers }),
        ];
        // Without headers, the last argument is omitted, because librdkafka does not accept a null pointer there.
        let count = if headers.is_null() { arguments.len() - 1 } else { arguments.len() };
        // SAFETY: the client is alive, by the contract of `of`; every argument has the member of the union that its
        // type asks for; key and value are copied before the call returns, as the flag asks.
        let error = unsafe { native::rd_kafka_produceva(self.client, arguments.as_ptr(), count) };
        // SAFETY: we own the error, and after a failure the headers too.
        unsafe {
            let Some(error) = OwnedPointer::new(error, native::rd_kafka_error_destroy) else { return Ok(()) };
            drop(OwnedPointer::new(headers, native::rd_kafka_headers_destroy));
            Err(native::rd_kafka_error_code(error.ptr()).into())
        }
    }

    /// Requests the topic's metadata without waiting for it. librdkafka applies the response anyway, and then abandons its
    /// requests to a broker that the cluster no longer lists.
    pub(crate) fn request_metadata(&mut self, name: &Arc<str>) {
        let Ok(topic) = self.topic(name) else { return };
        let mut metadata = ptr::null();
        // SAFETY: the client and the topic are alive, and we own the metadata if it has arrived at once.
        unsafe {
            native::rd_kafka_metadata(self.client, 0, topic, &raw mut metadata, 0);
            if !metadata.is_null() {
                native::rd_kafka_metadata_destroy(metadata);
            }
        }
    }

    fn topic(&mut self, name: &Arc<str>) -> Result<*mut native::rd_kafka_topic_t, Code> {
        if let Some((last, handle)) = &self.last
            && Arc::ptr_eq(last, name)
        {
            return Ok(*handle);
        }
        let handle = match self.by_name.get(name) {
            Some(handle) => handle.ptr(),
            // SAFETY: the client outlives the handle; the name is copied; the last error is per thread.
            None => unsafe {
                let text = CString::new(&**name).map_err(|_| Code::Unknown)?;
                let handle = native::rd_kafka_topic_new(self.client, text.as_ptr(), ptr::null_mut());
                let owned = OwnedPointer::new(handle, native::rd_kafka_topic_destroy);
                self.by_name.insert(name.clone(), owned.ok_or_else(|| native::rd_kafka_last_error())?);
                handle
            },
        };
        self.last = Some((name.clone(), handle));
        Ok(handle)
    }
}

/// The value of one argument of `rd_kafka_produceva`, which is a C union.
type ProduceArgument = native::rd_kafka_vu_s__bindgen_ty_1;
/// The pointer and the length with which a [`ProduceArgument`] passes bytes.
type RawBytes = native::rd_kafka_vu_s__bindgen_ty_1__bindgen_ty_1;

fn argument(vtype: native::rd_kafka_vtype_t, u: ProduceArgument) -> native::rd_kafka_vu_t {
    native::rd_kafka_vu_t { vtype, u }
}

/// `None` becomes null, which Kafka distinguishes from an empty value.
fn memory(bytes: Option<&[u8]>) -> RawBytes {
    match bytes {
        Some(bytes) => RawBytes { ptr: bytes.as_ptr().cast_mut().cast(), size: bytes.len() },
        None => RawBytes { ptr: ptr::null_mut(), size: 0 },
    }
}

/// Returns a null pointer if there are no headers.
fn headers_of(headers: &[Header]) -> *mut native::rd_kafka_headers_t {
    if headers.is_empty() {
        return ptr::null_mut();
    }
    // SAFETY: a list of our own; names and values are copied into it.
    unsafe {
        let list = native::rd_kafka_headers_new(headers.len());
        for header in headers {
            let value = memory(header.value.as_deref());
            let name = header.name.as_ptr().cast();
            let length = header.name.len().cast_signed();
            // This fails only for a read-only list.
            native::rd_kafka_header_add(list, name, length, value.ptr, value.size.cast_signed());
        }
        list
    }
}
