//! The allocator of the program `broky`.
//!
//! This crate has the workspace's only unsafe call, because `mimalloc` offers no safe form of it. Add nothing else here.

pub use mimalloc::MiMalloc;

/// Returns the allocator's free memory to the system at once. Otherwise that takes a second or longer.
#[expect(unsafe_code, reason = "a call into C")]
pub fn release() {
    // SAFETY: the function takes no pointer, and any thread may call it at any time.
    unsafe { libmimalloc_sys::mi_collect(true) }
}
