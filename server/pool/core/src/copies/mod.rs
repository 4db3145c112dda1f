//! Block copies between nodes: each reason for sending a copy, and the receiving side.

pub(crate) mod fetch;
pub(crate) mod incoming;
pub(crate) mod moves;
pub(crate) mod popular;
pub(crate) mod prefetch;
pub(crate) mod repair;
