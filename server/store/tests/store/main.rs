//! Tests of a whole store through its public API.

#![allow(clippy::unwrap_used)] // A test ends where it cannot go on.

mod blocks;
mod common;
mod crash;
mod damage;
mod eviction_history;
mod limits;
mod replicas;
mod slabs;
mod without_io_uring;
