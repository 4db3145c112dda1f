//! Command implementations. Each prints its result and returns the exit status.

mod blocks;
mod certs;
mod cluster;
mod doctor;
mod engine;
mod fabric;
mod node;
mod router;
mod sink;
mod size;
mod tenancy;

use std::time::{SystemTime, UNIX_EPOCH};

pub(crate) use blocks::{get, locate, put, select_served_model};
pub(crate) use certs::certs;
pub(crate) use cluster::purge::purge;
pub(crate) use cluster::recover::recover;
pub(crate) use cluster::{directory, nodes, status};
pub(crate) use doctor::doctor;
pub(crate) use engine::{connect_agent, engine_config, run_engine, verify};
pub(crate) use fabric::probe;
pub(crate) use node::{node, upgrade};
pub(crate) use router::{complete, explain, lookup, place};
pub(crate) use size::{hit_rates, size};
pub(crate) use tenancy::{demote, namespace, pin, pins, policy, prefetch, retain, unpin};

/// Returns the time of this host in milliseconds since the Unix epoch, or 0 if its clock is before that.
fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since_epoch.as_millis() as u64
}
