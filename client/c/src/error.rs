//! Errors of the C API: a rejected call returns NULL, and `hearth_last_error` returns the reason to the same
//! thread.

use std::cell::RefCell;
use std::ffi::{CString, c_char};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr::null_mut;

use hearth_client::TlsError;
use hearth_ffi::JobError;
use hearth_proto::IdError;

thread_local! {
    static LAST_ERROR: RefCell<CString> = RefCell::default();
}

/// Invalid input, which the caller must fix.
pub(crate) enum InputError {
    /// A required pointer is NULL.
    Null(&'static str),
    /// A string is not UTF-8.
    Text(&'static str),
    /// A block is invalid.
    Block(usize, &'static str),
    /// The message of an error of another crate.
    Other(String),
}

impl From<JobError> for InputError {
    fn from(error: JobError) -> Self {
        Self::Other(error.to_string())
    }
}

impl From<IdError> for InputError {
    fn from(error: IdError) -> Self {
        Self::Other(error.to_string())
    }
}

impl From<TlsError> for InputError {
    fn from(error: TlsError) -> Self {
        Self::Other(error.to_string())
    }
}

impl std::fmt::Display for InputError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Null(what) => write!(f, "{what} is NULL"),
            Self::Text(what) => write!(f, "{what} is not UTF-8"),
            Self::Block(index, why) => write!(f, "block {index}: {why}"),
            Self::Other(why) => f.write_str(why),
        }
    }
}

/// Moves the result of `make` to the heap and returns its pointer, or NULL and sets the last error.
pub(crate) fn into_pointer<T>(make: impl FnOnce() -> Result<T, InputError>) -> *mut T {
    record_error(make).map_or(null_mut(), |made| Box::into_raw(Box::new(made)))
}

/// Returns the result of `make`, or `None` and sets the last error. A panic becomes an error too.
pub(crate) fn record_error<T>(make: impl FnOnce() -> Result<T, InputError>) -> Option<T> {
    // No state that a panic leaves inconsistent remains reachable: it is dropped with the closure.
    let made = catch_unwind(AssertUnwindSafe(make));
    let made = made.unwrap_or_else(|_| {
        Err(InputError::Other("internal error in libhearth; see the panic message on stderr".into()))
    });
    let (made, why) = match made {
        Ok(made) => (Some(made), String::new()),
        Err(refusal) => (None, refusal.to_string().replace('\0', " ")),
    };
    LAST_ERROR.set(CString::new(why).unwrap_or_default());
    made
}

/// Returns the error of this thread's last call.
pub(crate) fn last_error() -> *const c_char {
    LAST_ERROR.with_borrow(|last| last.as_ptr())
}
