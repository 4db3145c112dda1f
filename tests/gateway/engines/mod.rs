//! Tests of the gateway against the behaviour of vLLM 0.32 and SGLang 0.5.23: errors, ranks, discovery and placement.

mod discovery;
mod errors;
mod failures;
mod overload;
mod placement;
mod raw;
mod requests;
mod retries;
mod router;
mod slow_clients;
mod states;

// The test modules import these names with `use super::*`.
use std::collections::BTreeSet;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::raw::{
    RawEngines, Received, endless, error_event, events, listen, plain, question, question_for, sglang, vllm,
    yes,
};
use super::*;
