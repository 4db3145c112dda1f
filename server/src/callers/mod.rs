//! Everything that protects a node from its callers: limits for connections, memory and time, permissions, and refusal of
//! requests that web pages send.

mod access;
mod browser;
mod call_turns;
mod message_limits;
mod metered_body;
mod peer;
mod server;

pub(crate) use access::AccessControl;
pub use access::without_names;
#[cfg(test)]
pub(crate) use access::{CALLS, has_access};
pub use browser::{OwnHosts, refuse_web_pages};
pub use peer::HttpPeer;
pub use server::HttpServer;
