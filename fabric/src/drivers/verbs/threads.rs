//! Keeps the libraries' slow calls off the threads that transfer blocks.
//!
//! Opening a device, or creating, modifying or destroying a queue pair, sends commands to the NIC's firmware. These take
//! milliseconds, or up to a minute on a failing NIC.

use std::io;
use std::ops::Deref;

use tokio::runtime::Handle;

use super::VerbsError;

/// Runs calls of the libraries on a thread that may block.
///
/// *Cancel safety*: the calls continue, and their result is dropped.
pub(crate) async fn blocking<T: Send + 'static>(
    calls: impl FnOnce() -> Result<T, VerbsError> + Send + 'static,
) -> Result<T, VerbsError> {
    let joined = tokio::task::spawn_blocking(calls).await;
    joined.map_err(|error| VerbsError::Call { call: "spawn_blocking", source: io::Error::other(error) })?
}

/// A value that is dropped on a thread that may block, soon after this wrapper.
///
/// The closure passed to [`blocking`] must not own one: a runtime that is shutting down drops the closure under the lock that
/// the wrapper needs.
pub(crate) struct DropOnBlockingThread<T: Send + 'static>(Option<T>);

impl<T: Send> DropOnBlockingThread<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(Some(value))
    }
}

impl<T: Send> Deref for DropOnBlockingThread<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("the value exists until the drop")
    }
}

impl<T: Send> Drop for DropOnBlockingThread<T> {
    fn drop(&mut self) {
        if let Ok(runtime) = Handle::try_current() {
            let value = self.0.take();
            runtime.spawn_blocking(move || drop(value));
        }
    }
}
