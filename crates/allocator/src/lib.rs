//! The binary's allocator, jemalloc, and its settings.
//!
//! Tables are allocated and freed in pieces of all sizes, on several threads. Under that load the C library's allocator
//! holds twice as much memory as is in use, and more over time. With jemalloc a metadata server also takes a third less
//! processor time.
//!
//! It is a crate of its own so that its entry points are optimized, which the command line is not.

#![allow(unsafe_code)]

use std::ffi::{c_char, c_int, c_void};
use std::ptr::null_mut;
use std::time::Duration;

/// Freed pages are returned within two such intervals.
const DECAY_INTERVAL: Duration = Duration::from_secs(2);

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Few arenas, and freed pages go back to the kernel within a second (jemalloc(3), TUNING). A large zeroed allocation
/// gets untouched pages, because a QUIC socket uses little of its buffer of 3 MB. The settings are in the source because
/// `cargo install` does not read `.cargo/config.toml`.
// SAFETY: jemalloc declares this symbol as a weak `const char *` for programs to define. It points to a static,
// NUL-terminated string.
#[unsafe(export_name = "_rjem_malloc_conf")]
static SETTINGS: &[u8; 80] = b"narenas:2,dirty_decay_ms:1000,muzzy_decay_ms:0,calloc_madvise_threshold:3000000\0";

unsafe extern "C" {
    #[link_name = "_rjem_mallctl"]
    fn mallctl(name: *const c_char, old: *mut c_void, old_length: *mut usize, new: *mut c_void, length: usize)
    -> c_int;
}

/// Returns freed pages to the kernel, until its runtime ends. By itself, jemalloc does that only while the process
/// allocates. Its background threads are no alternative: they start before `main`, and a process with threads cannot
/// change its namespaces.
pub async fn return_freed_pages() {
    loop {
        tokio::time::sleep_until(holdfast_rpc::next_beat(DECAY_INTERVAL)).await;
        // The index 4096 means all arenas.
        // SAFETY: the name is NUL-terminated, and jemalloc reads and writes nothing through null pointers.
        let errno = unsafe { mallctl(c"arena.4096.decay".as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
        if errno != 0 {
            return tracing::warn!(errno, "the allocator cannot return freed memory while the process is idle");
        }
    }
}
