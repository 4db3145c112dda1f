//! The commands about engines: `engine-config` and `verify`.

mod config;
mod http;
mod verify;

pub(crate) use config::engine_config;
pub(super) use http::HttpEngine;
pub(crate) use verify::verify;
