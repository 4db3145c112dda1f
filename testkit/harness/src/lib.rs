//! Test harness: real hearthd processes on loopback, for the end-to-end tests, fault injection and benchmarks.
//!
//! ```no_run
//! # async fn example() -> anyhow::Result<()> {
//! use hearth_harness::{ClusterOptions, TestCluster};
//! let cluster = TestCluster::start(ClusterOptions::default()).await?;
//! let client = cluster.client(0).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Types to know first: [`TestCluster`], [`NodeProcess`] and [`NodeOptions`]. [`blocks`] has chains whose bytes can be
//! verified.

pub mod blocks;
mod certificates;
mod cluster;
mod deadline;
mod fake_clock;
mod http;
mod network;
mod node;
mod operator;
mod ports;
mod tls_node;

pub use certificates::CertificateAuthority;
pub use cluster::{ClusterOptions, TestCluster, client_config};
pub use deadline::{OVERRUN_MAX, POLL_INTERVAL, TIMEOUT, measure_overrun};
pub use fake_clock::FakeClock;
pub use http::{http_get, http_get_from, http_post, http_post_to};
pub use network::{Network, PartitionSupport, detect_partition_support};
pub use node::{
    NodeHosts, NodeNetwork, NodeOptions, NodeProcess, can_replace_hosts, hearth_command, hearthd_binary,
    program_path,
};
pub use ports::free_port;
pub use tls_node::TlsNode;
