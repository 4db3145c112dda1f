//! Prefetch hints to the processor.
#![allow(unsafe_code)] // The instruction has no safe form.

/// Starts loading the cache line that holds a value's first byte, and returns without waiting.
#[inline]
pub fn prefetch<T>(value: &T) {
    prefetch_address(std::ptr::from_ref(value).addr());
}

/// Starts loading the cache line at an address, and returns without waiting. The address need not be valid.
#[cfg(all(target_arch = "x86_64", not(miri)))]
#[inline]
pub fn prefetch_address(address: usize) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: the instruction only affects caches, and never faults for any address.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(std::ptr::without_provenance(address)) };
}

/// Starts loading the cache line at an address, and returns without waiting. The address need not be valid.
#[cfg(all(target_arch = "aarch64", not(miri)))]
#[inline]
pub fn prefetch_address(address: usize) {
    // SAFETY: the instruction only affects caches, and never faults for any address.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) address, options(nostack, readonly, preserves_flags))
    };
}

/// Does nothing on this architecture.
#[cfg(any(miri, not(any(target_arch = "x86_64", target_arch = "aarch64"))))]
pub fn prefetch_address(_address: usize) {}
