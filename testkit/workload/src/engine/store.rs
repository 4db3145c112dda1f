//! Interface between a replay and the store under test.

use std::future::Future;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use hearth_proto::{BlockKey, Retention, Tier};
use serde::Serialize;

/// A block store as an inference engine uses it. Each value is one worker's connection.
///
/// A call has at most [`CHAIN_BLOCKS_MAX`](hearth_proto::limits::CHAIN_BLOCKS_MAX) blocks, and at most 32 MiB
/// of payload unless a single block is larger. It returns by its `deadline` (INV-DEADLINE). A miss is a
/// value, not an error.
///
/// *Cancel safety*: every future can be dropped. The replay drops a call shortly after its deadline.
pub trait BlockStore: Send + Sync + 'static {
    /// The lookup state that a get needs, such as block locations; `()` if there is none.
    type Locations: Send + Sync;

    /// Returns how many blocks of `chain` are cached, contiguous from its start.
    ///
    /// # Errors
    /// [`StoreErrorKind`]. The replay counts it and treats the whole chain as missing.
    fn lookup(
        &self,
        chain: &[BlockKey],
        deadline: Duration,
    ) -> impl Future<Output = Result<HeldPrefix<Self::Locations>, StoreErrorKind>> + Send;

    /// Reads the blocks at `range` of the chain that was looked up; `blocks` are their keys. Passes each
    /// block to `sink` once, in any order, as it arrives.
    ///
    /// # Errors
    /// [`StoreErrorKind`] if the call failed as a whole. Blocks that `sink` did not receive count as missing.
    fn get(
        &self,
        locations: &Self::Locations,
        range: Range<usize>,
        blocks: &[BlockKey],
        deadline: Duration,
        sink: &mut (dyn FnMut(ReadBlock<'_>) + Send),
    ) -> impl Future<Output = Result<(), StoreErrorKind>> + Send;

    /// Writes `blocks`, which are consecutive in their chain, and reports the outcome of each to `sink` once.
    ///
    /// # Errors
    /// [`StoreErrorKind`] if the call failed as a whole. Blocks without an outcome count as not written.
    fn put(
        &self,
        blocks: &[PutBlock],
        deadline: Duration,
        sink: &mut (dyn FnMut(WrittenBlock) + Send),
    ) -> impl Future<Output = Result<(), StoreErrorKind>> + Send;
}

/// The result of a lookup.
#[derive(Clone, Copy, Debug)]
pub struct HeldPrefix<L> {
    /// Cached blocks, contiguous from the start of the chain.
    pub blocks: usize,
    /// Passed to the get of these blocks.
    pub locations: L,
}

/// The result of a get for one block.
#[derive(Clone, Copy, Debug)]
pub struct ReadBlock<'a> {
    /// Index of the block among the requested ones.
    pub index: usize,
    /// The bytes, valid until the callback returns; `None` is a miss.
    pub bytes: Option<&'a [u8]>,
    /// The failure that caused a miss; `None` if the block is simply not cached.
    pub failure: Option<StoreErrorKind>,
    /// The tier that the bytes came from, if the store reports it.
    pub tier: Option<Tier>,
    /// Time from the start of the call until the block arrived.
    pub latency: Duration,
}

/// One block of a put.
#[derive(Clone, Debug)]
pub struct PutBlock {
    /// The block.
    pub key: BlockKey,
    /// Key of the previous block in the chain; `None` for the first one.
    pub parent: Option<BlockKey>,
    /// Index of the block in its chain.
    pub depth: usize,
    /// The payload.
    pub bytes: Bytes,
    /// Priority and duration for the order of eviction.
    pub retention: Retention,
}

/// The result of a put for one block.
#[derive(Clone, Copy, Debug)]
pub struct WrittenBlock {
    /// Index of the block in the call.
    pub index: usize,
    /// Whether the block was stored.
    pub outcome: PutOutcome,
    /// Time from the start of the call until the block was acknowledged.
    pub latency: Duration,
}

/// The outcome of a put for one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PutOutcome {
    /// The store acknowledged the block.
    Stored,
    /// The block was stored already. No bytes were written.
    Exists,
    /// Not stored, because the store is full or a quota is exhausted.
    Refused,
    /// A failure occurred. The block may have been stored.
    Failed(StoreErrorKind),
}

/// The kinds of failure that a report distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreErrorKind {
    /// The store reported in time that the deadline had passed.
    Deadline,
    /// The store did not return shortly after the deadline, which violates INV-DEADLINE.
    Overdue,
    /// No node could be reached.
    Unreachable,
    /// The store refused the call because of its load.
    Overloaded,
    /// The store detected wrong bytes or an outdated location, and returned a miss.
    Corrupt,
    /// The store rejected the request as invalid.
    BadRequest,
    /// The store violated the contract of [`BlockStore`], for example by returning a block that was not
    /// requested.
    Contract,
    /// Anything else.
    Other,
}

impl StoreErrorKind {
    /// All kinds, in report order.
    pub const ALL: [Self; 8] = [
        Self::Deadline,
        Self::Overdue,
        Self::Unreachable,
        Self::Overloaded,
        Self::Corrupt,
        Self::BadRequest,
        Self::Contract,
        Self::Other,
    ];

    /// The name used in reports.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Deadline => "deadline",
            Self::Overdue => "overdue",
            Self::Unreachable => "unreachable",
            Self::Overloaded => "overloaded",
            Self::Corrupt => "corrupt",
            Self::BadRequest => "bad_request",
            Self::Contract => "contract",
            Self::Other => "other",
        }
    }
}
