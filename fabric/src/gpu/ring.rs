//! GPU memory owned by this library, through which blocks pass to or from an engine's pages.

use std::ops::Range;
use std::sync::Arc;

use crate::drivers::cuda::{Context, DeviceRegion, GpuError};
use crate::drivers::range_pool::{PoolRange, RangePool};

/// One part of a GPU's ring. Each slot is sized to its block, and slots are freed in any order.
pub(crate) struct Ring {
    pub(crate) region: DeviceRegion,
    pub(crate) pool: Arc<RangePool>,
}

/// Memory for one block in a ring.
pub(crate) struct RingSlot {
    ring: Arc<Ring>,
    range: PoolRange,
}

impl Ring {
    /// Allocates `len` bytes on the GPU.
    pub(super) fn new(context: &Arc<Context>, len: usize) -> Result<Arc<Self>, GpuError> {
        let region = DeviceRegion::allocate(context, len)?;
        Ok(Arc::new(Self { region, pool: RangePool::new(len) }))
    }

    /// Returns the slot for a range of this ring's pool.
    pub(crate) fn slot(self: &Arc<Self>, range: PoolRange) -> RingSlot {
        RingSlot { ring: Arc::clone(self), range }
    }

    /// Allocates a slot; `None` if no free range is long enough.
    pub(crate) fn try_allocate(self: &Arc<Self>, len: usize) -> Option<RingSlot> {
        self.pool.try_take(len).map(|range| self.slot(range))
    }
}

impl RingSlot {
    pub(crate) fn is_in(&self, ring: &Arc<Ring>) -> bool {
        Arc::ptr_eq(&self.ring, ring)
    }

    /// Returns the offsets of the slot's bytes in the ring.
    pub(super) fn range(&self) -> Range<usize> {
        self.range.start()..self.range.end()
    }

    /// Returns the slot's address on the GPU.
    pub(crate) fn address(&self) -> u64 {
        self.ring.region.address + self.range.start() as u64
    }
}
