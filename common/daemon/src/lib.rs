//! Code shared by the two daemons, `hearthd` and `hearth-gateway`. Each daemon has its own settings, routes and permissions.
//!
//! | module | content |
//! |---|---|
//! | [`settings`] | flags, environment and settings file, merged |
//! | [`variables`] | environment variable checks |
//! | [`http`] | a server that limits its callers' connections, memory and time |
//! | [`telemetry`] | logging, and trace and metric export |
//! | [`open_files`] | the open file limit |

pub mod http;
pub mod open_files;
pub mod settings;
pub mod telemetry;
pub mod variables;
