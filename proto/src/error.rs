//! Classification of errors by what the caller can do about them.

/// The action that a caller takes after an error. Every public error maps to one of these kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// Retry the same request at the same place before the deadline.
    Retry,
    /// Look up the location again, or send the request to another node.
    Reroute,
    /// Correct the request, or the state that the message names. Retrying immediately does not help.
    FixRequest,
    /// Stop using this component, and notify the operator.
    Stop,
}

/// An error that maps to an [`ErrorKind`].
pub trait Classified {
    /// Returns the action that the caller takes.
    fn kind(&self) -> ErrorKind;
}
