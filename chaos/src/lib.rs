//! Fault injection: simulated clusters, and real nodes that are killed, paused and partitioned under load.
//!
//! ```text
//! cluster_simulation/  the program hearth-chaos-cluster: one simulated history, determined by its seed
//! simulation_runner    runs that program for many seeds
//! linearizability/     real processes under faults; checks claims, pins and reads for linearizability
//! lifecycle/           real processes that lose disks, change addresses, and come and go
//! process_faults/      real processes under load; checks every byte, deadline and acknowledgement
//! moves/               blocks that move between nodes under faults: real processes, and a simulation
//! hostile_clients/     clients that try to exhaust a node, while probes and normal traffic go on
//! commands/            the subcommands of hearth-chaos
//! ```
//!
//! Types to know first: [`ChaosOptions`], [`linearizability::LinearOptions`] and [`linearizability::Verdict`].
//! docs/internals/testing.md shows how to repeat a failed seed.

pub mod hostile_clients;
pub mod lifecycle;
pub mod linearizability;
pub mod moves;
mod partitions;
mod process_faults;
pub mod simulation_runner;

pub use process_faults::{ChaosOptions, ChaosOutcome, Fault, FaultKind, Findings, run};
