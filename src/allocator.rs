//! The memory allocator of the binary.

/// Of Rust and C alike: librdkafka allocates for each record on the loop's thread and frees on its own, which makes the
/// system's allocator a fifth of the relay's CPU.
#[cfg(not(feature = "vendored"))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Has mimalloc give freed memory back at once. By default it does so only while the process goes on to allocate, and a relay that has
/// sent a large row may be idle afterwards.
#[cfg(not(feature = "vendored"))]
pub fn give_memory_back() {
    unsafe extern "C" {
        fn mi_option_set(option: std::ffi::c_int, value: std::ffi::c_long);
    }
    // `mi_option_purge_delay` in mimalloc.h.
    const PURGE_DELAY: std::ffi::c_int = 15;
    // SAFETY: no other thread runs yet, and mimalloc is linked in.
    unsafe { mi_option_set(PURGE_DELAY, 0) }
}

#[cfg(feature = "vendored")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// One arena: threads that allocate for each other leave holes in each other's. Read by jemalloc before `main`.
#[cfg(feature = "vendored")]
#[allow(non_upper_case_globals, reason = "the name that jemalloc looks for")]
#[unsafe(no_mangle)]
// SAFETY: nothing else exports the name; jemalloc only reads the zero-terminated text.
pub static malloc_conf: Option<&'static std::ffi::c_char> = Some(unsafe { &*c"narenas:1,muzzy_decay_ms:0".as_ptr() });
