//! The binary's memory allocator, for both Rust and C. librdkafka allocates each record on the main loop's thread and
//! frees it on its own thread, which makes the system's allocator cost a fifth of the relay's CPU time. Packages use
//! jemalloc. A build from source uses mimalloc, which needs more memory but compiles in seconds.

#[cfg(not(feature = "vendored"))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[cfg(feature = "vendored")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc reads this configuration before `main`. It selects a single arena, because threads that free each other's
/// memory would fragment separate ones.
#[cfg(feature = "vendored")]
#[allow(non_upper_case_globals, reason = "the name that jemalloc looks for")]
#[cfg_attr(not(target_vendor = "apple"), unsafe(no_mangle))]
#[cfg_attr(target_vendor = "apple", unsafe(export_name = "_rjem_malloc_conf"))]
// SAFETY: nothing else exports the name; jemalloc only reads the zero-terminated text.
pub static malloc_conf: Option<&'static std::ffi::c_char> = Some(unsafe { &*c"narenas:1,muzzy_decay_ms:0".as_ptr() });

/// Keeps resident memory close to what is in use. Call it before any thread starts.
pub fn configure() {
    // Transparent huge pages nearly double the resident memory, and make the relay no faster.
    // SAFETY: sets a flag of this process; no argument is a pointer.
    #[cfg(target_os = "linux")]
    unsafe {
        libc::prctl(libc::PR_SET_THP_DISABLE, 1_usize, 0_usize, 0_usize, 0_usize)
    };

    // By default mimalloc returns freed memory only while the process allocates, and a relay may be idle after a large
    // row.
    #[cfg(not(feature = "vendored"))]
    {
        unsafe extern "C" {
            fn mi_option_set(option: std::ffi::c_int, value: std::ffi::c_long);
        }
        // `mi_option_purge_delay` in mimalloc.h.
        const PURGE_DELAY: std::ffi::c_int = 15;
        // SAFETY: no other thread runs yet, and mimalloc is linked in.
        unsafe { mi_option_set(PURGE_DELAY, 0) }
    }
}
