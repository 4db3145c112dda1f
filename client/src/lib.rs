//! The Rust client for Hearth: looks up, reads, writes and removes blocks in a cluster's KV cache.
//!
//! ```no_run
//! use hearth_client::{BlockKey, Chain, Client, ClientConfig, GetOptions, PutBlock, PutOptions};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect(ClientConfig::new(["127.0.0.1:7400"])).await?;
//! let chain = Chain::from_keys(vec![BlockKey([7; 32])])?;
//! client.put(&chain, &[PutBlock::new(0, "KV bytes")], PutOptions::default()).await?;
//! let blocks = client.get_chain(&chain, 1 << 20, GetOptions::default()).await;
//! # Ok(())
//! # }
//! ```
//!
//! The types to know first are [`Client`], with the operations on blocks, [`Chain`], a prompt's block keys, and
//! [`GetResult`], a hit with its buffer or a miss reason. Operators use [`Client::admin`].
//!
//! A call returns by its deadline, and a slow, full or unavailable store looks like a miss (INV-HARMLESS). Lookups, gets and
//! puts only return errors for invalid requests. Calls that change cluster state return a [`CallError`], which states whether
//! the change was applied. A caller that gets a [`RouteError`] from the request router ([`Routing`]) chooses a worker itself.
//!
//! *Cancel safety*: any future may be dropped. Requests that were sent may still take effect, and all of them
//! are idempotent.
//!
//! | Where | What |
//! |---|---|
//! | `client.rs` | the operations on blocks, and the parts of a client |
//! | `blocks/` | lookup, get, put, remove, retention, and diagnostics |
//! | `nodes/` | known nodes and the connections to them |
//! | `health/`, `store_breaker.rs` | per-node and store-wide circuit breakers, and failure causes |
//! | `rpc/` | gRPC calls with failover: discovery, claims, pins, administration |
//! | `routing/` | client for the KV-aware request router |
//! | `trace.rs` | request ids in logs and traces |

mod blocks;
mod chain;
mod client;
mod config;
mod error;
mod health;
mod nodes;
mod routing;
mod rpc;
mod store_breaker;
mod trace;

pub use blocks::{
    BlockLocations, ChangeResult, Diagnostics, Freshness, GetOptions, GetResult, GpuProbe, Hit, LookupResult,
    LookupRun, LookupSource, MissReason, NotStoredReason, PrefetchResult, PrefetchTarget, ProbeError,
    ProbeOptions, PutBlock, PutOptions, PutResult, Replica, TransportProbe, TransportSpeed,
};
pub use chain::Chain;
pub use client::Client;
pub use config::ClientConfig;
pub use error::{DiscoveryError, LookupError, RequestError, StatusError};
#[doc(hidden)]
pub use health::planted_bugs;
pub use health::{
    FailureCause, NodeFailure, NodeFailures, NodeLabel, NodeService, SeedCluster, SeedConflict,
};
pub use hearth_fabric::{
    BlockBuf, DeviceMemory, EngineBuf, Gpu, GpuError, GpuPath, PageRun, PagedCache, ProcessCounters,
    RING_BYTES_DEFAULT, RdmaDevices, ScatterList, Snapshot, StagingBuf, TransferMemory, TransportKind,
    default_socket_dir,
};
pub use hearth_proto::v1::RefusalReason;
pub use hearth_proto::{
    AckLevel, BlockKey, BlockKind, Layout, LayoutId, NodeId, PrefixHash, Priority, Retention, Tier, TraceId,
    TraceParent, Urgency,
};
pub use hearth_tls::{CertificateRefusal, TENANT_URI_PREFIX, TLS_DIR_VARIABLE, Tls, TlsError};
pub use nodes::{ClusterCapacity, NODE_HEALTH_TARGET, is_own_address};
pub use routing::{RouteError, Routing};
pub use rpc::{
    Admin, CallError, ClaimGrant, ClaimResult, ClaimStatus, Claims, EngineRegistry, NodeRemoval, PinGrant,
    PrefillDecision, SaltSecret, WatchResult, combine_salts,
};
pub use store_breaker::StoreBreaker;
pub use trace::{current_trace, new_trace, with_trace};
