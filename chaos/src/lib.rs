//! Fault injection: simulated clusters, and real nodes that are killed, paused and partitioned under load.
//!
//! ```text
//! driver/              faults on real processes, and the checks that run meanwhile
//! linearizability/     the search for an order that explains a history of claims, pins and reads
//! formation.rs         simultaneous first starts of real processes
//! hostile_clients/     clients that try to exhaust a node, while probes and normal traffic go on
//! cluster_simulation/  the program hearth-chaos-cluster: one simulated history, determined by its seed
//! simulation_runner.rs runs that program for many seeds
//! commands/            the subcommands of hearth-chaos
//! ```
//!
//! Types to know first: [`driver::Fault`], [`driver::Check`] and [`driver::RunOptions`]. docs/internals/testing.md shows how
//! to reproduce a failed seed.

pub mod driver;
pub mod formation;
pub mod hostile_clients;
pub mod linearizability;
pub mod simulation_runner;
