//! Hearth's cluster metadata: which nodes exist, and which node has a replica of which block.
//!
//! Group 0, the control group, stores nodes, registered engines, namespaces and pins. The other groups, the directory
//! groups, share the map from blocks to replicas. A few directory nodes keep a copy of all groups in memory, and Raft keeps
//! the copies equal. All other nodes are storage nodes: they follow the control state, and ask a directory node for blocks.
//!
//! # Modules
//!
//! Each module uses only the modules above it in this list.
//!
//! - `environment`: clock, threads and hooks that a simulation replaces
//! - `state`: each group's replicated state, and the pure function that applies a command to it
//! - `config`: node configuration; data directory identity, format and lock
//! - `raft`: Raft logs, snapshots and transport; the only module that uses openraft and RocksDB
//! - `error`: one enum per operation
//! - `node`: what both roles use: the control state, the groups on this node, their leaders, links, reads and proposals
//! - `membership`: forming or joining a cluster, introductions, registration, heartbeats and probes, recovery
//! - `roles`: the directory node and the storage node behind one interface, and leader duties
//! - `blocks`: lookups, prefill claims, pins, announcements and block reports
//! - `cluster`: [`Cluster`], the public handle, which connects all parts
//!
//! # Types to know first
//!
//! - [`Cluster`] is the handle to a running member.
//! - [`LookupResult`] has block locations, and how old that information may be.
//! - [`BlockSource`] is implemented by the node's store. The cluster reads from it which blocks the node has.
//!
//! # Example
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use hearth_cluster::{BlockSource, Cluster, ClusterConfig, grpc_server};
//! use hearth_proto::{BlockKey, NamespaceId};
//! use tokio_util::sync::CancellationToken;
//!
//! async fn run(config: ClusterConfig, store: Arc<dyn BlockSource>) -> Result<(), Box<dyn std::error::Error>> {
//!     let address = config.addresses.control.parse()?;
//!     let cluster = Cluster::start(config).await?;
//!     tokio::spawn(grpc_server().add_routes(cluster.services()).serve(address));
//!     let result = cluster.lookup(NamespaceId::DEFAULT, &[BlockKey([7; 32])]);
//!     println!("locations of the block: {:?}", &result.replicas[0]);
//!     cluster.run_member(store, CancellationToken::new()).await?;
//!     Ok(())
//! }
//! ```
//!
//! # Cancel safety
//!
//! Every future in this crate can be dropped at any time. A command may still be committed after its future was dropped; the
//! method's documentation describes the consequence.

mod blocks;
mod cluster;
mod config;
mod environment;
mod error;
mod membership;
mod node;
mod raft;
mod roles;
mod state;
#[cfg(test)]
mod tests;

pub use blocks::{
    BlockSource, ClaimGrant, ClaimResult, ClaimState, DeltaStatus, EpochlessLayouts, PinResult, PinTarget,
    PurgePlan, WatchResult,
};
#[cfg(feature = "sim")]
pub use cluster::sim;
pub use cluster::{Cluster, check_metadata_format, grpc_server};
pub use config::{ClusterConfig, DATA_FORMAT, DataDir, IdentityError, Member, NodeAddresses, NodeIdentity};
pub use environment::planted_bugs;
pub use error::{
    BootstrapError, CommandError, JoinError, MemberError, OperateError, ProposeError, ReadError,
    RecoverError, StartError, UnreachableVoters,
};
pub use membership::discovery::{
    DiscoveryResult, JoinGrant, JoinRequest, JoiningNode, SeedFailure, WaitReason, request_join,
};
pub use membership::{ForeignMembers, FormerMember, PortProtocol, ProbeHandshake, Survivor};
pub use node::replicas::{
    ChainReplicas, LookupResult, OfflineReplica, ReplicaLocation, ReplicaTotals, ReplicationPolicy,
    assignment,
};
pub use node::{Freshness, NetworkProblems};
pub use raft::RateLimiter;
pub use state::deltas::pack_runs;
pub use state::{PurgeEpochs, check_namespace_name};
