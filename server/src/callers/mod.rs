//! Everything that protects a node from its callers: limits for connections, memory and time, permissions, and refusal of
//! requests that web pages send.

mod access;
mod browser;
mod message_limits;
mod metered_body;
mod server;

pub use access::without_names;
pub(crate) use access::{AccessControl, client_call};
#[cfg(test)]
pub(crate) use access::{CALLS, has_access};
pub use browser::{OwnHosts, refuse_web_pages};
pub use server::{HttpPeer, HttpServer};
