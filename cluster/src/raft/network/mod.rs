//! The transport between members: openraft's messages over gRPC. The module `service` receives them.

mod client;
mod connections;
pub(super) mod plausibility;
#[cfg(test)]
mod tests;

pub(super) use client::{APPEND_TIMEOUT_MIN, Network, PAYLOAD_VERSION};
pub(crate) use connections::{AddressSource, INTRODUCTION_VALID, Peers, endpoint};
