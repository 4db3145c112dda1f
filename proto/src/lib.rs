//! Types and formats that all Hearth crates share: identifiers, limits, error kinds, protobuf services and data-plane frames.
//!
//! Everything here is pure: no clock, no randomness, no files, no sockets.
//!
//! | module | contents |
//! |---|---|
//! | [`block`] | prefix hashes, block keys, and changes to a node's replicas |
//! | [`layout`] | the properties that decide whether engines can use each other's blocks |
//! | [`frame`] | binary frames between clients and nodes |
//! | [`limits`] | limits that two crates or both ends of a protocol share |
//! | [`v1`], [`router`], [`router_nodes`] | protobuf messages and services, generated from the `proto/` directory |
//! | [`hex`], [`json`] | text formats |
//!
//! Read [`BlockKey`], [`Layout`] and [`ErrorKind`] first. A block key names a block by its layout and the tokens up
//! to its end:
//!
//! ```
//! use hearth_proto::{BlockKey, LayoutId, PrefixHash};
//!
//! let prefix = PrefixHash::new(&[7; 32])?;
//! let key = BlockKey::derive(LayoutId([1; 32]), &prefix);
//! assert_eq!(key.to_string().parse::<BlockKey>()?, key);
//! # Ok::<(), hearth_proto::IdError>(())
//! ```

pub mod block;
mod directory;
mod error;
pub mod frame;
mod ids;
pub mod layout;
pub mod limits;
mod planted_bugs;
mod prefetch;
mod retention;
mod text;

use std::sync::LazyLock;

pub use block::{BlockDelta, BlockId, BlockKey, PrefixHash, RemoteDurability};
pub use directory::{DirectoryGroups, DirectoryGroupsError, Fingerprint, is_only_voter};
pub use error::{Classified, ErrorKind};
pub use ids::{
    ClusterEpoch, ClusterId, ClusterLabel, ClusterName, Generation, GroupId, IdError, Incarnation, LogIndex,
    NamespaceId, NodeId, TraceId, TraceParent, WrongCluster,
};
pub use layout::{Layout, LayoutId, ModelTag};
pub use prefetch::{prefetch, prefetch_address};
pub use retention::{AckLevel, BlockKind, CopyPurpose, Priority, Retention, Tier, Urgency};
pub use text::{hex, json};

/// Whether this process acts as the next release, for the rolling upgrade test. It then offers one frame version and one
/// command version more than this release defines.
///
/// That needs the feature `next-release`, which release binaries never have, and the environment variable
/// `HEARTH_TEST_NEXT_RELEASE`.
#[inline]
pub fn is_next_release() -> bool {
    static IS_REQUESTED: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os("HEARTH_TEST_NEXT_RELEASE").is_some());
    cfg!(feature = "next-release") && *IS_REQUESTED
}

/// Protobuf messages and gRPC services that nodes provide, package `hearth.v1`.
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]
pub mod v1 {
    tonic::include_proto!("hearth.v1");
}

impl v1::Node {
    /// Whether the node no longer counts as a cluster member: it was removed, or it is down and another node has replaced it.
    pub fn is_retired(&self) -> bool {
        self.state() == v1::NodeState::Removed || self.is_replaced
    }

    /// Whether the node should be running, so that its silence is a fault: it has neither been retired nor shut down
    /// gracefully.
    pub fn is_expected(&self) -> bool {
        !self.is_retired() && !self.is_stopped
    }
}

impl v1::Purge {
    /// Whether the purge selects the blocks in all deleted namespaces.
    pub fn is_for_deleted_namespaces(&self) -> bool {
        self.tag.is_empty() && self.model.is_none()
    }
}

impl router::PromptTokens {
    /// Number of tokens from all sources.
    pub fn total(&self) -> u64 {
        self.engine.saturating_add(self.hearth).saturating_add(self.computed)
    }

    /// Returns the fraction of prompt tokens that engines found in a cache and did not compute, from 0 to 1. Returns `None`
    /// if no tokens were counted.
    pub fn hit_rate(&self) -> Option<f64> {
        let total = self.total();
        if total == 0 {
            return None;
        }
        Some(1.0 - self.computed as f64 / total as f64)
    }

    /// Returns the computed token count for each cause, with the cause's name as used in metrics and JSON.
    pub fn computed_by_cause(&self) -> [(&'static str, u64); 5] {
        [
            ("not_stored", self.not_stored),
            ("unusable", self.unusable),
            ("cheaper_to_compute", self.cheaper_to_compute),
            ("late_or_failed", self.late_or_failed),
            ("not_allowed", self.not_allowed),
        ]
    }

    /// Adds the token counts and the saved time of `other` to this value.
    pub fn add(&mut self, other: &Self) {
        self.engine = self.engine.saturating_add(other.engine);
        self.hearth = self.hearth.saturating_add(other.hearth);
        self.computed = self.computed.saturating_add(other.computed);
        self.saved_ms = self.saved_ms.saturating_add(other.saved_ms);
        self.not_stored = self.not_stored.saturating_add(other.not_stored);
        self.unusable = self.unusable.saturating_add(other.unusable);
        self.cheaper_to_compute = self.cheaper_to_compute.saturating_add(other.cheaper_to_compute);
        self.late_or_failed = self.late_or_failed.saturating_add(other.late_or_failed);
        self.not_allowed = self.not_allowed.saturating_add(other.not_allowed);
    }
}

/// Generated code refers to the other package by a relative path, so the modules are nested like the packages.
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]
mod packages {
    pub mod router {
        pub mod v1 {
            tonic::include_proto!("hearth.router.v1");
        }
        pub mod nodes {
            pub mod v1 {
                tonic::include_proto!("hearth.router.nodes.v1");
            }
        }
    }
}

/// Protobuf messages and gRPC service between the router and the other nodes, package `hearth.router.nodes.v1`.
pub use packages::router::nodes::v1 as router_nodes;
/// The router's protobuf messages and gRPC service, package `hearth.router.v1`. The messages also have a JSON form: see
/// [`json`].
pub use packages::router::v1 as router;
