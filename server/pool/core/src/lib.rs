//! The node-side logic that combines all nodes' stores into one cache.
//!
//! ```text
//! repair   missing replicas, drains ──┐
//! moves    the next victims         ──┤   transfer: one queue,    ┌──────────┐
//! popular  blocks that are read often─┼─► one rate, one window ──►│ incoming │ on the target
//! prefetch what a client expects    ──┘   purpose and rank        └──────────┘
//!
//! fetch    requests the blocks for which several ranks on this host wait, once
//! ranks    forwards uses and retentions to the other copies, in batches
//! reports  exchanges free space, quotas and a traffic sample with the coordinator
//! ```
//!
//! [`PoolNode`] owns these components and their tasks, and `context` holds their shared state. The node uses its local
//! [`Store`](hearth_store::Store), and reaches the cluster only through [`Host`]. `hearthd` implements that interface with
//! Raft, gRPC and the fabric, and the `simulation` module implements it with a model. All times come from the tokio clock,
//! which the simulation controls. The pure decisions are in [`policy`].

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

/// Maximum blocks per call between nodes.
pub const CALL_BLOCKS_MAX: usize = hearth_proto::limits::FETCH_BLOCKS_MAX;
