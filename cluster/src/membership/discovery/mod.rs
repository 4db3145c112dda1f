//! How nodes find each other through seeds: before they belong to a cluster, and after addresses have changed.
//!
//! Each node introduces itself to every seed address. A node without a cluster joins the cluster of a member that responds,
//! or that calls it as a seed, unless that member is a stranger. Only if there is no such member, and enough nodes without a
//! cluster have found each other, does one of them form a cluster (INV-MEMBER).

mod formation;
mod join;
mod joining_node;
mod seeds;
mod wanted_cluster;

pub use self::formation::WaitReason;
pub use self::join::{JoinGrant, JoinRequest, request_join};
pub use self::joining_node::{DiscoveryResult, JoiningNode};
pub use self::seeds::SeedFailure;
pub(crate) use self::seeds::{SEED_CALL_INTERVAL, SeedReply, introduce_to, resolve};
