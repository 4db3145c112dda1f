//! Parsing of gRPC requests, and the statuses with which services refuse them.

pub mod request;
pub mod status;
