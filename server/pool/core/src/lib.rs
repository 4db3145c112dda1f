//! Everything that a node does to make one cache of its store and those of the other nodes.
//!
//! ```text
//! repair   missing replicas, drains ──┐
//! moves    the next victims         ──┤   transfer: one queue,    ┌──────────┐
//! popular  blocks that are read often─┼─► one rate, one window ──►│ incoming │ on the target
//! prefetch what a client expects    ──┘   purpose and rank        └──────────┘
//!
//! fetch    requests the blocks for which several ranks on this host wait, once
//! ranks    passes uses and retentions on to the other copies, in batches
//! reports  exchanges free space, quotas and a sample of the traffic with the coordinator
//! ```
//!
//! [`PoolNode`] owns these parts and their tasks, and `context` has what they share. It uses the node's
//! [`Store`](hearth_store::Store), and reaches the cluster only through [`Host`].
//! `hearthd` implements that interface with Raft, gRPC and the fabric, and the module `simulation` with a model
//! of them. All times are those of tokio, which the simulation controls. The pure decisions are in [`policy`].

mod context;
mod copies;
mod counters;
mod host;
mod node;
#[doc(hidden)]
pub mod planted_bugs;
pub mod policy;
mod ranks;
#[cfg(feature = "sim")]
pub mod simulation;
mod transfer;

pub use context::PoolConfig;
pub use copies::fetch::{FetchRequest, Fetches};
pub use copies::incoming::{IncomingCopies, IncomingCopy};
pub use copies::popular::PopularCopies;
pub use copies::prefetch::{PrefetchTarget, Prefetcher};
pub use counters::{ReplicationCounters, SharedCount};
pub use host::{CopyAck, CopyRequest, Host, OutgoingCopy};
pub use node::{HitRates, PoolNode, PoolUsage, SpaceReports};
pub use ranks::{EvictionRankExchange, RetainOutcome};

/// Largest number of blocks in one call between nodes.
pub const CALL_BLOCKS_MAX: usize = hearth_proto::limits::FETCH_BLOCKS_MAX;
