//! gRPC request parsing, and the statuses with which services refuse requests.

pub mod request;
pub mod status;
