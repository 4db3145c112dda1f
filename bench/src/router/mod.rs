//! Router benchmarks: the prefix index, and a simulated fleet.

pub(crate) mod index;
pub(crate) mod simulation;
