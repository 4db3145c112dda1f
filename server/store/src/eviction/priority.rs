//! Priority levels. `queues.rs` orders the blocks by them.

use hearth_proto::Priority;

/// The priority by which a block is queued. Pinned blocks are above all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PriorityLevel(u8);

/// A block's priority and its expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EffectivePriority {
    pub(crate) level: PriorityLevel,
    /// Time at which the default priority replaces it, in microseconds; `None` is never.
    pub(crate) until_us: Option<u64>,
}

impl PriorityLevel {
    pub(crate) const LOWEST: Self = Self(0);
    /// The level after a retention expires.
    pub(crate) const DEFAULT: Self = Self::of(Priority::DEFAULT);
    /// Priority of pinned blocks, which are never evicted.
    pub(crate) const PINNED: Self = Self(u8::MAX);

    pub(crate) const fn of(priority: Priority) -> Self {
        Self(priority.value())
    }

    /// True above the default, except for pinned blocks, which have their own limits.
    pub(crate) fn is_raised(self) -> bool {
        Self::DEFAULT < self && self < Self::PINNED
    }

    /// The next higher level.
    pub(crate) fn next(self) -> Self {
        Self(self.0 + 1)
    }

    #[cfg(test)]
    pub(crate) fn from_bits(level: u8) -> Self {
        Self(level)
    }
}
