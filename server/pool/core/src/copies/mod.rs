//! The reasons for which a node copies blocks to another one, and the side that receives them.

pub(crate) mod fetch;
pub(crate) mod incoming;
pub(crate) mod moves;
pub(crate) mod popular;
pub(crate) mod prefetch;
pub(crate) mod repair;
