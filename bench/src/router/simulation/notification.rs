//! The notifications that the simulated fleet sends to routers.

use hearth_proto::Tier;
use hearth_router::placement::{PrefillReport, TransferReport};

use super::arrivals::BlockNumber;

/// A location of blocks: the GPU memory or host memory of a worker, or the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BlockLocation {
    Gpu(usize),
    Host(usize),
    Store,
}

/// A notification from engines or the store to routers.
#[derive(Clone, Debug)]
pub(super) enum FleetNotification {
    /// Blocks were stored. They are in the order of a chain, with gaps.
    Stored {
        location: BlockLocation,
        blocks: Vec<BlockNumber>,
    },
    Removed {
        location: BlockLocation,
        blocks: Vec<BlockNumber>,
    },
    /// A worker has loaded blocks.
    Moved {
        worker: usize,
        tier: Tier,
        transfer: TransferReport,
    },
    /// The first token of a request was computed.
    Prefilled {
        worker: usize,
        job: u32,
        report: PrefillReport,
        resident_tokens: u32,
        loaded_tokens: u32,
    },
    /// The last token of a request was computed.
    Ended {
        job: u32,
    },
}
