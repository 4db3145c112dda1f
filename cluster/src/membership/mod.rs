//! The local node's cluster membership (INV-MEMBER).
//!
//! - [`discovery`]: how a new node finds the others through seeds, and forms a cluster or joins one
//! - [`Introductions`]: finds the other members after addresses have changed, and verifies the data directory
//! - [`OtherClusters`]: detects other clusters among the seeds
//! - [`Registration`]: registers this process with the control leader, and sends its heartbeats
//! - [`HeartbeatReceiver`]: handles heartbeats on the control leader
//! - [`Prober`]: tests the links to other nodes
//! - [`SeedCheck`]: detects that no seed is a member any more
//! - [`Survivor`]: continues a cluster that has lost its majority

pub(crate) mod discovery;
mod failure_detector;
mod heartbeats;
mod introductions;
mod other_clusters;
mod prober;
mod recovery;
mod registration;
mod seed_check;

pub(crate) use self::failure_detector::{DownNodes, FailureDetector};
pub(crate) use self::heartbeats::HeartbeatReceiver;
pub(crate) use self::introductions::Introductions;
pub use self::other_clusters::ForeignMembers;
pub(crate) use self::other_clusters::OtherClusters;
pub(crate) use self::prober::Prober;
pub use self::prober::{PortProtocol, ProbeHandshake};
pub use self::recovery::{FormerMember, Survivor};
pub(crate) use self::registration::Registration;
pub(crate) use self::seed_check::SeedCheck;
