//! Access times, and a block's position in the eviction queues.

use hearth_proto::limits::LIVE_BLOCK_MS;

use super::QueueKind;

/// A time in units of 2^16 microseconds, about 66 ms.
///
/// *Units*: the caller chooses the origin, which precedes every use. The time stands still after 2.2 years.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tick(pub(super) u32);

impl Tick {
    /// A tick has 2^N microseconds, where N is this value.
    const LENGTH_LOG2_US: u32 = 16;
    /// Tick width in bits. The other two bits in a stored [`QueuePosition`] identify its queue.
    const BITS: u32 = 30;
    const MAX: u32 = (1 << Self::BITS) - 1;

    /// The tick that contains `us`.
    pub(crate) fn from_us(us: u64) -> Self {
        let ticks = us >> Self::LENGTH_LOG2_US;
        Self(ticks.min(u64::from(Self::MAX)) as u32)
    }

    /// The tick after this one.
    pub(crate) fn next(self) -> Self {
        Self((self.0 + 1).min(Self::MAX))
    }

    /// Returns the start of the tick in microseconds.
    pub(crate) fn begin_us(self) -> u64 {
        u64::from(self.0) << Self::LENGTH_LOG2_US
    }
}

/// A block's position in a tier's eviction queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueuePosition {
    /// The queue.
    pub(crate) queue: QueueKind,
    /// The time by which the block is ordered in that queue. A block with a later use moves to the normal queue.
    pub(crate) queued_at: Tick,
}

impl QueuePosition {
    /// Returns the position that takes the block's last use into account. A block that was used after it was queued
    /// belongs in the normal queue, at the time of that use. Otherwise the position is unchanged.
    pub(crate) fn after_use(self, used_at: Tick) -> Self {
        if used_at > self.queued_at { Self { queue: QueueKind::Normal, queued_at: used_at } } else { self }
    }

    /// Returns the time from which a block at this position is dead, unless it is used again. A demoted block is dead
    /// already.
    pub(crate) fn live_until_us(self) -> u64 {
        match self.queue {
            QueueKind::Demoted => 0,
            QueueKind::Normal => self.queued_at.begin_us() + LIVE_BLOCK_MS * 1_000,
        }
    }

    /// Packs the position into 32 bits: the queue in the upper two bits, and the time in the others.
    pub(crate) fn to_bits(self) -> u32 {
        (self.queue as u32) << Tick::BITS | self.queued_at.0
    }

    pub(crate) fn from_bits(bits: u32) -> Self {
        let queue = match bits >> Tick::BITS {
            0 => QueueKind::Demoted,
            _ => QueueKind::Normal,
        };
        Self { queue, queued_at: Tick(bits & Tick::MAX) }
    }
}
