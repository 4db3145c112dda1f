//! Memory shared between a node and clients on its host, through which blocks are transferred.
//!
//! Without TLS, the node gives each client its arena for reading. The response to a get states where the block lies. The
//! client copies the block or reads it in place, and then returns the lease. A lease also ends at its deadline, and when the
//! client closes the connection.
//!
//! A put states where its bytes lie in the client's staging memory. The node copies them to a slot before it verifies them,
//! so that later client writes do not change what is stored. Clients do not write to slots directly: a slot would have to be
//! removed from the client's page table before others read it, which costs more than the copy.
//!
//! With TLS, no client receives the arena (INV-TENANT). Each maps its own [`bounce`] buffer instead, into which the node
//! copies each block. A client reads both in the same way.

mod bounce;
mod client;
mod client_socket;
mod closer;
mod confinement;
pub(crate) mod handshake;
mod lease;
mod mapping;
mod server;
mod socket;
mod staging;

pub(crate) use client::{ArenaMappings, ShmClient, ShmRequest};
pub(crate) use client_socket::{ClientListener, ClientSocket};
pub(crate) use confinement::confine_pages;
pub(crate) use lease::{LeaseReturns, LeasedBytes};
pub use server::Arena;
pub(crate) use server::{ClientLeases, ClientStaging, GrantedLease, ShmOffer, ShmQuotas, ShmServer};
pub use socket::{SOCKET_DIR_VARIABLE, SocketFile, default_socket_dir, local_control_addresses, socket_path};
pub use staging::StagingBuf;
pub(crate) use staging::StagingMemory;
