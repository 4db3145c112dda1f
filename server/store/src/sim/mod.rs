//! A deterministic simulation of the whole store: simulated disks, index and clock, all in one thread.
//!
//! A seed decides what happens next in `world`: a call is polled, a device operation completes, a commit completes, time
//! passes, a caller gives up, the power fails. The same seed always produces the same history. `disk` decides for every 512
//! bytes what a crash keeps, loses or tears. `oracle` checks every result, delta and restart against all earlier puts.
//!
//! The simulation is used by tests and by `hearth-chaos`; no part of the store depends on it. It needs the `sim` feature,
//! which production builds do not enable.

mod bit_flips;
mod disk;
mod exhaustive_crashes;
mod oracle;
mod rng;
mod run;
mod trace;
mod workload;
mod world;

pub use bit_flips::{BitFlips, flip_bits};
pub use exhaustive_crashes::{CrashCoverage, explore_crashes};
pub use run::{SimulationCounters, SimulationOutcome, Violation, run};
pub use world::SimulationOptions;
