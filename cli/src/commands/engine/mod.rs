//! Engine commands: `run`, `engine-config` and `verify`, and `connect` for agents.

mod config;
mod connect;
mod flags;
mod http;
mod launch;
mod run;
mod verify;

pub(crate) use config::engine_config;
pub(crate) use connect::connect_agent;
pub(super) use http::HttpEngine;
pub(crate) use run::run_engine;
pub(crate) use verify::verify;
