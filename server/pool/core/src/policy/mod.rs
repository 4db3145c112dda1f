//! The policy that combines all nodes' stores into one cache: which blocks move where, and how namespace limits are divided.
//!
//! ```text
//!             report: free space, lowest rank         ┌─────────────────┐
//!        ┌───────────────────────────────────────────►│ PoolCoordinator │ on the control group leader
//!        │    response: a few targets, quota shares   └─────────────────┘
//! ┌──────┴─────┐       copy with the rank             ┌────────────┐
//! │ PoolMember │─────────────────────────────────────►│ PoolMember │ is_outranked
//! └────────────┘       may_release                    └────────────┘
//! ```
//!
//! A put lands on the writer's local node while that node has space. A full node with drives directs puts to nodes that evict
//! later, so that each block is written once, and moves blocks only to a cold node. A node with only memory keeps some space
//! free by moving the blocks that it would evict next to a node with free space or with clearly less valuable blocks. A put
//! that does not fit meanwhile overflows to such a node. Each node reports to one coordinator and calls a few targets,
//! regardless of cluster size.
//!
//! This module does no I/O, and time is an argument, so simulations run the same code as real nodes. The rest of the crate
//! connects it to the store and the network.
//!
//! *Source*: Feeley et al., *Implementing Global Memory Management in a Workstation Cluster*, SOSP 1995, for the moves to
//! the nodes with the oldest blocks and for the coordinator. Dahlin et al., *Cooperative Caching*, OSDI 1994, for moving
//! only last copies.

mod coordinator;
mod decaying_sum;
mod member;
mod placement;
mod rank;
mod release;
mod reservations;
mod shards;
mod shares;
mod summary;

pub use coordinator::{PoolCoordinator, TARGETS_MAX};
pub use decaying_sum::DecayingSum;
pub(crate) use decaying_sum::remaining_weight;
pub(crate) use member::REPORT_LIFETIME;
pub use member::{PoolMember, REPORT_INTERVAL, TierSpace, would_accept};
pub use placement::PutContext;
pub use rank::{is_clearly_below, is_outranked};
pub use release::{LocalCopy, OtherCopy, ReleaseReason, Successor, may_release};
pub(crate) use shards::{Shards, THRESHOLD_MAX};
pub use summary::PoolSummary;
