//! Service for Redis clients. The cluster appears as one key-value store with the same content on every node.
//!
//! Values are transferred between the socket and the arena without an intermediate copy. [`limits`] bounds
//! the memory that clients can use. A value that cannot be read in time is reported as absent (INV-HARMLESS).

mod client;
mod commands;
mod connection;
mod info;
mod limits;
mod listener;
mod password;
mod protocol;
mod read_buffer;
mod reply_queue;
mod values;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Instant;

pub(crate) use password::Password;
pub(crate) use values::Values;

use crate::callers::AccessControl;

/// State that all Redis clients of this node share.
pub(crate) struct RedisServer {
    values: Arc<Values>,
    password: Option<Password>,
    port: u16,
    access: AccessControl,
    started_at: Instant,
    connections: AtomicUsize,
}

impl RedisServer {
    pub(crate) fn new(values: Values, password: Option<Password>, port: u16, access: AccessControl) -> Self {
        let (started_at, connections) = (Instant::now(), AtomicUsize::new(0));
        Self { values: Arc::new(values), password, port, access, started_at, connections }
    }
}
