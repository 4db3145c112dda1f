//! The HTTP and gRPC server. It limits connections, memory and time, and rejects requests from web pages. The application
//! checks permissions.

mod browser;
mod message_limits;
mod metered_body;
mod peer;
mod server;

pub use browser::{AllowedHosts, refuse_web_pages};
pub use peer::HttpPeer;
pub use server::{HttpServer, ServedProtocol};
