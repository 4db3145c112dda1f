//! Caller permissions, call admission and the command log. [`hearth_daemon::http`] limits callers' connections.

mod access;
mod call_permits;
mod command_log;

pub(crate) use access::{AccessControl, AccessError, client_call, is_node_call};
#[cfg(test)]
pub(crate) use access::{CALLS, has_access};
pub(crate) use call_permits::{CallPermits, take_turns};
pub(crate) use command_log::log_commands;
