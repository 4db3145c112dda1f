//! The parts that both long-running programs need, `hearthd` and `hearth-gateway`. Each program has its own settings,
//! routes and permissions.
//!
//! | module | content |
//! |---|---|
//! | [`settings`] | flags, environment and settings file, merged |
//! | [`variables`] | checks of environment variables |
//! | [`http`] | a server that limits the connections, memory and time of its callers |
//! | [`telemetry`] | the log, and the export of traces and metrics |
//! | [`open_files`] | the limit of open files |

pub mod http;
pub mod open_files;
pub mod settings;
pub mod telemetry;
pub mod variables;
