//! The commands about engines: `run`, `engine-config` and `verify`.

mod config;
mod flags;
mod http;
mod run;
mod verify;

pub(crate) use config::engine_config;
pub(super) use http::HttpEngine;
pub(crate) use run::run_engine;
pub(crate) use verify::verify;
