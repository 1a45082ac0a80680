//! Settings of the C library's allocator.

/// Keeps freed buffers for the next request. By default, glibc returns large ones to the kernel,
/// and each request faults its pages in again.
pub fn keep_freed_buffers() {
    #[cfg(target_env = "gnu")]
    for (parameter, bytes) in
        [(libc::M_MMAP_THRESHOLD, 4 << 20), (libc::M_TRIM_THRESHOLD, 32 << 20)]
    {
        // SAFETY: both parameters take a number of bytes. A refusal leaves the default.
        unsafe { libc::mallopt(parameter, bytes) };
    }
}

/// Returns free pages to the kernel, after work that has used many.
pub(crate) fn return_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes no pointer, and is thread-safe.
    unsafe {
        libc::malloc_trim(0);
    }
}
