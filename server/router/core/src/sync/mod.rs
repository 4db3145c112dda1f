//! The crate's synchronization primitives.
//!
//! They come from the standard library and parking_lot. With the `shuttle` feature, replacements let a test choose the next
//! thread at each operation. shuttle simulates sequentially consistent memory only; miri tests the weaker memory orders.

pub(crate) mod epoch;

#[cfg(not(feature = "shuttle"))]
pub(crate) use std::sync::atomic;

#[cfg(not(feature = "shuttle"))]
pub(crate) use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
#[cfg(feature = "shuttle")]
pub(crate) use shuttle::sync::atomic;
#[cfg(feature = "shuttle")]
pub(crate) use shuttle_parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// Lets shuttle switch threads before an access to memory that is shared by other means than the types above.
#[inline(always)]
pub(crate) fn yield_point() {
    #[cfg(feature = "shuttle")]
    atomic::AtomicBool::default().load(atomic::Ordering::SeqCst);
}
