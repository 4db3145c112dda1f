//! End-to-end tests with real processes.
//!
//! They are one program, because linking a program with the client takes longer than most of these tests.
//! `cargo test --workspace --test end_to_end tls::` runs the tests of one file.

mod bad_input;
mod cli;
mod cluster;
mod demo;
mod examples;
mod formats;
mod router;
mod storage;
mod support;
mod tenancy;
mod tls;
