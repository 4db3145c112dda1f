//! Threads that wait for a GPU, so that no thread of an engine or of an async runtime does.

use std::sync::mpsc::{Sender, channel};
use std::thread;

use super::planted_bugs::PlantedBug;
use crate::drivers::cuda::{CudaEvent, GpuError, Stream};

/// Takes the result of some work on the GPU. It owns all memory that the work uses.
type OnComplete = Box<dyn FnOnce(Result<(), GpuError>) + Send>;

/// Completes work in the order of its submission. The thread ends after this was dropped and all work is complete.
///
/// The queue is bounded by the memory for launches, of which each entry holds a part.
pub(super) struct Waiter(Sender<(Result<CudaEvent, GpuError>, OnComplete)>);

impl Waiter {
    /// Starts the thread. `bug` makes it skip its waits.
    pub(super) fn start(name: String, bug: PlantedBug) -> Result<Self, GpuError> {
        let (waiter, submitted) = channel::<(Result<CudaEvent, GpuError>, OnComplete)>();
        spawn(name, move || {
            for (event, on_complete) in submitted {
                on_complete(event.and_then(|event| if bug.is_on() { Ok(()) } else { event.wait() }));
            }
        })?;
        Ok(Self(waiter))
    }

    /// Calls `on_complete` when the last of the streams has finished its work so far, which must be ordered after that of
    /// the others. That order is unknown if `submitted` is an error, so the call then waits for all streams itself. The
    /// context must be current.
    pub(super) fn complete_after(
        &self,
        streams: &[&Stream],
        submitted: Result<(), GpuError>,
        on_complete: impl FnOnce(Result<(), GpuError>) + Send + 'static,
    ) {
        let event = submitted.and_then(|()| streams[streams.len() - 1].record_event());
        if event.is_err() {
            streams.iter().for_each(|stream| drop(stream.synchronize()));
        }
        if let Err(refused) = self.0.send((event, Box::new(on_complete))) {
            // Only a panic ends the thread early. The device may still use the memory.
            std::mem::forget(refused);
        }
    }
}

pub(super) fn spawn(name: String, run: impl FnOnce() + Send + 'static) -> Result<(), GpuError> {
    let spawned = thread::Builder::new().name(name).spawn(run);
    spawned.map(drop).map_err(|error| GpuError::Call { call: "pthread_create", code: error.to_string() })
}
