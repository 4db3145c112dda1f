//! Interface to the store that supplies this node's block reports.

use std::future::Future;
use std::ops::ControlFlow;
use std::pin::Pin;

use hearth_proto::BlockDelta;

/// The queue's state after [`BlockSource::take_deltas`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeltaStatus {
    /// No more deltas are waiting.
    Complete,
    /// More deltas are waiting.
    More,
    /// Deltas were lost since the last call, and the waiting ones are dropped. Only the inventory is correct.
    Overflowed,
}

/// The node's store, as the source of block reports.
///
/// *Invariants*: a delta is queued only after the store's own index has changed (INV-PUBLISH), and deltas for one block and
/// tier arrive in change order.
pub trait BlockSource: Send + Sync + 'static {
    /// Visits every replica that is readable now, each block and tier once and as an added delta, until the visitor
    /// breaks. The result may include changes that are still queued. The visitor may take long.
    fn for_each_replica(&self, visit: &mut dyn FnMut(BlockDelta) -> ControlFlow<()>) -> ControlFlow<()>;

    /// Appends up to `max` of the oldest waiting deltas to `out`.
    fn take_deltas(&self, max: usize, out: &mut Vec<BlockDelta>) -> DeltaStatus;

    /// Evicts up to `count` of the lowest-ranked unpinned blocks from all tiers, and queues their deltas. A node makes
    /// space for its new blocks in a full directory this way. `count` is at most 1,024, and the call may block briefly.
    fn evict_lowest(&self, count: usize);

    /// Resolves once deltas are waiting. *Cancel safety*: dropping the future loses nothing.
    fn ready<'a>(&'a self) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>>;
}
