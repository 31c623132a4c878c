//! Shared helpers for the parts of librdkafka that the `rdkafka` crate does not wrap.

use std::ffi::{CStr, c_char, c_void};
use std::ptr;
use std::time::Duration;

use rdkafka::admin::AdminClient;
use rdkafka::bindings as native;
use rdkafka::client::ClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext};
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::producer::{Producer as _, ProducerContext, ThreadedProducer};

/// A type that owns a librdkafka client.
pub(crate) trait AsNativeClient {
    /// Returns a pointer that is valid until `self` is dropped, even if it is moved.
    fn native(&self) -> *mut native::rd_kafka_t;
}

impl<C: ClientContext> AsNativeClient for AdminClient<C> {
    fn native(&self) -> *mut native::rd_kafka_t {
        self.inner().native_ptr()
    }
}

impl<C: ConsumerContext> AsNativeClient for BaseConsumer<C> {
    fn native(&self) -> *mut native::rd_kafka_t {
        self.client().native_ptr()
    }
}

impl<C: ProducerContext + 'static> AsNativeClient for ThreadedProducer<C> {
    fn native(&self) -> *mut native::rd_kafka_t {
        self.client().native_ptr()
    }
}

/// A librdkafka object that is destroyed on drop.
pub(crate) struct OwnedPointer<T> {
    pointer: *mut T,
    destroy: unsafe extern "C" fn(*mut T),
}

impl<T> OwnedPointer<T> {
    /// Returns `None` for a null pointer.
    ///
    /// # Safety
    ///
    /// The caller must own the object, pass its destructor, and drop it before the client that it belongs to.
    pub(crate) unsafe fn new(pointer: *mut T, destroy: unsafe extern "C" fn(*mut T)) -> Option<OwnedPointer<T>> {
        if pointer.is_null() { None } else { Some(OwnedPointer { pointer, destroy }) }
    }

    pub(crate) fn ptr(&self) -> *mut T {
        self.pointer
    }
}

impl<T> Drop for OwnedPointer<T> {
    fn drop(&mut self) {
        // SAFETY: by the contract of `new`.
        unsafe { (self.destroy)(self.pointer) }
    }
}

impl OwnedPointer<native::rd_kafka_queue_t> {
    /// # Safety
    ///
    /// The event must be dropped before the queue's client.
    pub(crate) unsafe fn poll(&self, timeout: Duration) -> Option<OwnedPointer<native::rd_kafka_event_t>> {
        unsafe {
            OwnedPointer::new(native::rd_kafka_queue_poll(self.ptr(), millis(timeout)), native::rd_kafka_event_destroy)
        }
    }
}

/// Sends an admin request, and blocks until the event with its result has arrived. `send` may set further options. An
/// error comes with librdkafka's explanation, if there is one.
///
/// # Safety
///
/// The client must be valid, and the event must be dropped before it.
pub(crate) unsafe fn admin_request(
    client: *mut native::rd_kafka_t,
    operation: native::rd_kafka_admin_op_t,
    timeout: Duration,
    send: impl FnOnce(*mut native::rd_kafka_AdminOptions_t, *mut native::rd_kafka_queue_t),
) -> Result<OwnedPointer<native::rd_kafka_event_t>, (Code, Option<String>)> {
    // SAFETY: the client outlives everything created here.
    unsafe {
        let options = native::rd_kafka_AdminOptions_new(client, operation);
        let options = OwnedPointer::new(options, native::rd_kafka_AdminOptions_destroy).ok_or((Code::Fail, None))?;
        let queue = native::rd_kafka_queue_new(client);
        let queue = OwnedPointer::new(queue, native::rd_kafka_queue_destroy).ok_or((Code::Fail, None))?;
        native::rd_kafka_AdminOptions_set_request_timeout(options.ptr(), millis(timeout), ptr::null_mut(), 0);
        send(options.ptr(), queue.ptr());
        // The request's own timeout also arrives as an event.
        let event = queue.poll(timeout + Duration::from_secs(1)).ok_or((Code::OperationTimedOut, None))?;
        match native::rd_kafka_event_error(event.ptr()).into() {
            Code::NoError => Ok(event),
            code => Err((code, string(native::rd_kafka_event_error_string(event.ptr())))),
        }
    }
}

pub(crate) fn millis(duration: Duration) -> i32 {
    i32::try_from(duration.as_millis()).unwrap_or(i32::MAX)
}

/// # Safety
///
/// `text` must be null or null-terminated.
pub(crate) unsafe fn string(text: *const c_char) -> Option<String> {
    (!text.is_null()).then(|| unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned())
}

/// # Safety
///
/// `data` must be null, or have `size` bytes that are alive for 'm.
pub(crate) unsafe fn bytes<'m>(data: *const c_void, size: usize) -> Option<&'m [u8]> {
    (!data.is_null()).then(|| unsafe { std::slice::from_raw_parts(data.cast(), size) })
}

/// A header's name and value.
pub(crate) type RawHeader<'m> = (&'m [u8], Option<&'m [u8]>);

/// Iterates over the headers. The crate's iterator panics on a name that is not UTF-8, which other producers may write.
///
/// # Safety
///
/// The message must be alive for 'm.
pub(crate) unsafe fn headers<'m>(
    message: *const native::rd_kafka_message_t,
) -> impl Iterator<Item = RawHeader<'m>> + Clone {
    let mut list = ptr::null_mut();
    // SAFETY: the list belongs to the message. It stays null if there are no readable headers.
    let _ = unsafe { native::rd_kafka_message_headers(message, &mut list) };
    // SAFETY: past the end nothing is set. A name is null-terminated, and a value that is not null has `size` bytes.
    (0..).map_while(move |index| unsafe {
        let mut name = ptr::null();
        let mut value = ptr::null();
        let mut size = 0;
        native::rd_kafka_header_get_all(ptr::NonNull::new(list)?.as_ptr(), index, &mut name, &mut value, &mut size);
        (!name.is_null()).then(|| (CStr::from_ptr(name).to_bytes(), bytes(value, size)))
    })
}

/// Copies the text only if it is a constant of the program or of a library.
///
/// # Safety
///
/// Such a constant must be terminated. Any other pointer may dangle.
pub(crate) unsafe fn constant_string(text: *const c_char) -> Option<String> {
    if text.is_null() {
        return None;
    }
    let mut object = std::mem::MaybeUninit::<libc::Dl_info>::uninit();
    // SAFETY: `dladdr` only compares the address with those of the loaded objects.
    let is_constant = unsafe { libc::dladdr(text.cast(), object.as_mut_ptr()) } != 0;
    if is_constant { unsafe { string(text) } } else { None }
}
