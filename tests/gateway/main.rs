//! Tests with a scripted engine: what it receives for the requests of agents, and what clients receive.

mod aged;
mod churn;
mod clients;
mod content;
mod engines;
mod fixture;
mod limits;
mod models;
mod process;
mod scripted;
mod sessions;

// The test modules import these names with `use super::*`.
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use futures::StreamExt;
use serde_json::{Value, json};
use tempfile::TempDir;

use self::fixture::{
    CALL, Fixture, PATHS, Reply, WITH_NODES, assert_continued, call_twice, until, zstd_bomb,
};
use self::scripted::{BREAK, GARBAGE, HANG, MODEL, ScriptedEngine};
