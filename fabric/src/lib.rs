//! Moves KV-cache blocks between inference engine memory and node memory.
//!
//! ```text
//! client                                              node
//! BlockBuf ◄── Transport ◄── TCP or RDMA ─────► serve_* ──► BlockService ──► block store
//!                            shared memory
//! ```
//!
//! A client opens a [`Connection`], which implements [`Transport`]. A node implements [`BlockService`] over its store
//! and passes it to [`serve_tcp`], [`serve_rdma`] or [`serve_shm`]. This crate stores no blocks and
//! retries no request.
//!
//! ```
//! use std::time::{Duration, Instant};
//!
//! use hearth_fabric::{BlockBuf, ConnectError, Connection, ConnectionOptions, GetItem, Transport};
//! use hearth_proto::{BlockKey, Incarnation, Urgency};
//!
//! async fn print_block(key: BlockKey) -> Result<(), ConnectError> {
//!     let deadline = Instant::now() + Duration::from_secs(1);
//!     let connection = Connection::tcp("127.0.0.1:7401", ConnectionOptions::default(), deadline).await?;
//!     let item = GetItem { key, buffer: BlockBuf::with_capacity(1 << 20) };
//!     let mut blocks = connection.get(vec![item], Incarnation::ANY, Urgency::Normal, deadline);
//!     while let Some(block) = blocks.next().await {
//!         println!("{:?}: {} bytes", block.result, block.buffer.len());
//!     }
//!     Ok(())
//! }
//! ```
//!
//! # Types to know first
//! - [`Connection`]: the client side of a connection, with [`Transport`] for its requests
//! - [`SharedPool`]: the connections to one node, whose number follows the bytes in flight
//! - [`BlockBuf`]: where a received block goes: a buffer, an engine's memory, a GPU, or nowhere, if it can be read in
//!   the node's memory
//! - [`TransferMemory`]: the memory that a client registers with its devices once
//! - [`BlockService`]: the store behind a server
//!
//! # Modules
//! - `transport`, `service`: the client and server traits, with their requests and results
//! - [`session`]: client request state and response verification, without I/O
//! - `connection`: frames over any byte stream: client, server, TLS, flow control, and the three transports
//! - `buffer`: memory that blocks are received into
//! - `shm`, `rdma`, `gpu`: memory shared within a host, transfers by RDMA devices, copies to and from GPUs
//! - `drivers`: safe wrappers for the CUDA driver API and the RDMA verbs
//! - `copy_crc32`, `topology`: copying with a checksum, and the distance between memory and devices
//!
//! # Cancel safety
//! Dropping a [`GetStream`] or [`PutStream`] cancels the blocks that are missing. Memory that a device is using is
//! freed only after the device has finished.

mod buffer;
mod connection;
mod copy_crc32;
mod drivers;
mod gpu;
mod rdma;
mod service;
pub mod session;
mod shm;
mod topology;
mod transport;

// The hostile RDMA peer tests need both the private types and the other tests' block store.
#[cfg(test)]
extern crate self as hearth_fabric;
#[cfg(test)]
#[path = "../tests/support/authority.rs"]
mod authority;
#[cfg(test)]
#[path = "../tests/support/mod.rs"]
mod support;

// The macro that plants a bug looks for the list of bugs at `crate::planted_bugs`.
use gpu::planted_bugs;

pub use buffer::{BlockBuf, EngineBuf};
pub use connection::transports::rdma::serve_rdma;
pub use connection::transports::shm::serve_shm;
pub use connection::transports::tcp::{serve_tcp, serve_tcp_with_timeouts};
pub use connection::{
    AcceptGuard, ConnectError, Connection, ConnectionError, ConnectionLease, ConnectionOptions,
    ConnectionOwner, ConnectionPool, ConnectionSlot, ConnectionSlots, ConnectionTimeouts, HeldBytes,
    SharedPool, TransferMemory, TransferSpec, TransportEndpoint, TransportKind,
};
pub use drivers::counters::ProcessCounters;
pub use gpu::{
    DeviceMemory, Gpu, GpuError, GpuPath, GpuPaths, PageRun, PagedCache, PlantedBug, RING_BYTES_DEFAULT,
    ScatterList, Snapshot, copy_thread_count,
};
pub use hearth_proto::frame::{BlockStatus, CopyHead, TierBits};
pub use rdma::{
    DeviceNames, HostPorts, InvalidSelection, ListenError, ParseDevicesError, PortState, RdmaClass,
    RdmaDevices, RdmaListener, RdmaRoute, RdmaRoutes, VerbsError, has_rdma_device, limit_rdma_addresses,
    measure_rdma_writes, rdma_message_bytes_max, split_rdma_addresses,
};
pub use service::{BlockService, Caller, GetHit, GetRequest, PutRequest, RequestSummary};
pub use shm::{
    Arena, SOCKET_DIR_VARIABLE, SocketFile, StagingBuf, default_socket_dir, local_control_addresses,
    socket_path,
};
pub use topology::{Locality, Proximity};
pub use transport::{
    BlockMetadata, GetCompletion, GetItem, GetStream, PeerInfo, PutAck, PutCompletion, PutItem, PutStream,
    Transport,
};
