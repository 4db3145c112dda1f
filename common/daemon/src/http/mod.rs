//! The server for HTTP and gRPC, with its limits for connections, memory and time, and the refusal of requests that web
//! pages send. The application checks permissions.

mod browser;
mod message_limits;
mod metered_body;
mod peer;
mod server;

pub use browser::{AllowedHosts, refuse_web_pages};
pub use peer::HttpPeer;
pub use server::{HttpServer, ServedProtocol};
