//! Storage tiers, acknowledgement levels, block retention and eviction ranks.

mod rank;
mod urgency;

use std::fmt;

pub use self::rank::CopyPurpose;
pub use self::urgency::Urgency;
use crate::ids::IdError;
use crate::router;

/// The kind of storage that holds a replica. A faster tier compares as less than a slower one.
///
/// Code that depends on the tier names every variant, so that a new tier is a compile error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
#[repr(u8)]
pub enum Tier {
    /// The memory of an accelerator.
    Gpu = 1,
    /// The DRAM arena of a node.
    Host = 2,
    /// The SSDs of a node.
    Nvme = 3,
    /// Another node, whatever its tier.
    Remote = 4,
}

impl Tier {
    /// Every tier, fastest first.
    pub const ALL: [Self; 4] = [Self::Gpu, Self::Host, Self::Nvme, Self::Remote];

    /// Reads the wire number; `None` if a newer version added the number.
    pub const fn from_wire(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::Gpu),
            2 => Some(Self::Host),
            3 => Some(Self::Nvme),
            4 => Some(Self::Remote),
            _ => None,
        }
    }

    /// Returns whether a replica in this tier survives a node restart.
    pub const fn is_durable(self) -> bool {
        match self {
            Self::Nvme => true,
            Self::Gpu | Self::Host | Self::Remote => false,
        }
    }

    /// Returns the name used in output, labels and documents.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Gpu => "gpu",
            Self::Host => "host",
            Self::Nvme => "nvme",
            Self::Remote => "remote",
        }
    }
}

impl From<Tier> for router::Tier {
    fn from(tier: Tier) -> Self {
        match tier {
            Tier::Gpu => Self::Gpu,
            Tier::Host => Self::Host,
            Tier::Nvme => Self::Nvme,
            Tier::Remote => Self::Remote,
        }
    }
}

impl fmt::Display for Tier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// What a put waits for before it is acknowledged.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
#[repr(u8)]
pub enum AckLevel {
    /// The block is in the arena of one node. It is lost with the process, unless it was also written to NVMe.
    #[default]
    Host = 1,
    /// The block is on NVMe and synced. It survives a killed process and a power failure.
    Durable = 2,
}

impl AckLevel {
    /// Reads the wire number; `None` if a newer version added the number.
    pub const fn from_wire(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::Host),
            2 => Some(Self::Durable),
            _ => None,
        }
    }
}

impl std::str::FromStr for AckLevel {
    type Err = IdError;

    fn from_str(text: &str) -> Result<Self, IdError> {
        match text {
            "host" => Ok(Self::Host),
            "durable" => Ok(Self::Durable),
            _ => Err(IdError::new("an acknowledgement level", "host or durable", text)),
        }
    }
}

/// How long a block is kept compared with others: eviction takes 0 first and 100 last. The default is 35.
///
/// *Source*: TensorRT-LLM `KvCacheRetentionConfig`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
#[serde(transparent)]
pub struct Priority(u8);

impl Priority {
    /// The lowest priority.
    pub const MIN: Self = Self(0);
    /// Priority of a block without a retention, and of one whose retention has expired.
    pub const DEFAULT: Self = Self(35);
    /// The highest priority.
    pub const MAX: Self = Self(100);

    /// Creates a priority.
    ///
    /// # Errors
    /// [`IdError`] above 100; the caller corrects the number.
    pub fn new(value: u8) -> Result<Self, IdError> {
        if value <= Self::MAX.0 {
            Ok(Self(value))
        } else {
            Err(IdError::new("a retention priority", "0 to 100", &value.to_string()))
        }
    }

    /// Returns the number, 0 to 100.
    pub const fn value(self) -> u8 {
        self.0
    }
}

impl Default for Priority {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// A block's role in its prompt, which determines when the block is written to a drive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BlockKind {
    /// A block that later prompts can share. It is written in the order of its depth.
    #[default]
    Segment,
    /// An end-of-prompt snapshot that bounds what a crash costs its session. It is written before segments.
    DueSnapshot,
    /// An end-of-prompt snapshot that a later turn will probably supersede. It is written only if it lasts.
    TransientSnapshot,
}

impl BlockKind {
    /// Number of bits in a put's `depth` field that hold a snapshot's depth. The highest byte holds its kind.
    const DEPTH_BITS: u32 = 24;
    const DEPTH_MAX: u32 = (1 << Self::DEPTH_BITS) - 1;
    const DUE_TAG: u32 = 0x80;
    const TRANSIENT_TAG: u32 = 0x81;

    /// Returns the put frame's `depth` field for a block of this kind. A 0.1.0 node treats a snapshot as the deepest block in
    /// its chain.
    pub fn pack_depth(self, depth: u32) -> u32 {
        let tag = match self {
            Self::Segment => 0,
            Self::DueSnapshot => Self::DUE_TAG,
            Self::TransientSnapshot => Self::TRANSIENT_TAG,
        };
        tag << Self::DEPTH_BITS | depth.min(Self::DEPTH_MAX)
    }

    /// Returns the kind and the depth from a put frame's `depth` field.
    pub fn unpack_depth(field: u32) -> (Self, u32) {
        match field >> Self::DEPTH_BITS {
            Self::DUE_TAG => (Self::DueSnapshot, field & Self::DEPTH_MAX),
            Self::TRANSIENT_TAG => (Self::TransientSnapshot, field & Self::DEPTH_MAX),
            _ => (Self::Segment, field),
        }
    }
}

/// How long a block is kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Blocks with a higher priority are kept longer.
    pub priority: Priority,
    /// Milliseconds after which the priority returns to [`Priority::DEFAULT`]; `None` means never. A block that had the
    /// default priority already counts as no longer needed after this time, and is evicted before others.
    ///
    /// For a priority above the default, each use restarts the duration, which is at most
    /// [`RAISED_PRIORITY_MS_MAX`](crate::limits::RAISED_PRIORITY_MS_MAX).
    pub duration_ms: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_depth_field_has_the_kind_and_a_segment_keeps_its_released_form() {
        for kind in [BlockKind::Segment, BlockKind::DueSnapshot, BlockKind::TransientSnapshot] {
            assert_eq!(BlockKind::unpack_depth(kind.pack_depth(500)), (kind, 500));
            assert_eq!(BlockKind::unpack_depth(kind.pack_depth(u32::MAX)), (kind, BlockKind::DEPTH_MAX));
        }
        assert_eq!(BlockKind::Segment.pack_depth(500), 500);
        assert_eq!(BlockKind::unpack_depth(u32::MAX), (BlockKind::Segment, u32::MAX));
    }
}
