//! Connections between clients and nodes: frames over any two byte streams, shared by many requests.
//!
//! Each side has one reader task and one writer task. Neither waits for the other, so that a peer that does not read delays
//! only itself.
//!
//! Authentication, session, verification, limits and deadlines are the same for all transports. A transport provides the
//! halves that carry the bytes ([`ReadHalf`], [`WriteHalf`]), the steps before the handshake ([`transports`]), and in some
//! cases memory that both sides can access, through which blocks are transferred instead.

mod accept;
mod client;
mod error;
mod flow_control;
mod frame_reader;
mod io;
mod server;
mod slots;
mod timeouts;
pub(crate) mod transports;
mod write_batch;

pub use accept::AcceptGuard;
pub use client::pool::{ConnectionLease, ConnectionPool, SharedPool, TransferSpec, TransportEndpoint};
pub use client::{Connection, ConnectionOptions, TransferMemory, TransportKind};
pub use error::{ConnectError, ConnectionError};
pub(crate) use io::{ReadHalf, WriteHalf};
pub use slots::{ConnectionOwner, ConnectionSlot, ConnectionSlots, HeldBytes};
pub use timeouts::ConnectionTimeouts;
use write_batch::WriteBatch;
