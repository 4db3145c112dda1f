//! Benchmarks of the router: its prefix index, and a simulated fleet.

pub(crate) mod index;
pub(crate) mod simulation;
