//! The permissions of callers, and the admission of their calls. [`hearth_daemon::http`] limits their connections.

mod access;
mod call_turns;

pub(crate) use access::{AccessControl, client_call, is_node_call};
#[cfg(test)]
pub(crate) use access::{CALLS, has_access};
pub(crate) use call_turns::{CallTurns, take_turns};
