//! Threads that wait for a GPU, so that engine and async runtime threads do not have to.

use std::sync::mpsc::{Sender, channel};
use std::thread;

use crate::drivers::cuda::{CudaEvent, GpuError, Stream};

/// The event after some work on the GPU, or the error with which that work has already failed.
pub(super) type EndEvent = Result<CudaEvent, GpuError>;

/// Work that was submitted to the GPU.
struct SubmittedWork {
    end_event: EndEvent,
    /// Waits for the event, and reports the result. It owns all memory that the work uses.
    finish: Box<dyn FnOnce(EndEvent) + Send>,
}

/// Finishes work in submission order. The thread exits after the waiter is dropped and all work is complete.
pub(super) struct Waiter {
    /// Bounded by the memory for launches, of which each entry holds a part.
    queue: Sender<SubmittedWork>,
}

impl Waiter {
    /// Starts the thread, with this name.
    pub(super) fn start(name: String) -> Result<Self, GpuError> {
        let (queue, queued) = channel::<SubmittedWork>();
        spawn(name, move || {
            for work in queued {
                (work.finish)(work.end_event);
            }
        })?;
        Ok(Self { queue })
    }

    /// Passes work that was just submitted to `streams` to the waiter's thread. That thread calls `finish` with an event that
    /// marks the end of the work. `finish` must wait for the event before it releases the work's memory.
    ///
    /// `submitted` is the result of submitting the work. After a success, the last stream must wait for the others,
    /// because the event is recorded there. After an error, this call blocks until all streams are idle, and `finish`
    /// receives the error. The context must be current.
    pub(super) fn push(
        &self,
        streams: &[&Stream],
        submitted: Result<(), GpuError>,
        finish: impl FnOnce(EndEvent) + Send + 'static,
    ) {
        let last_stream = streams.last().expect("work has a stream");
        let end_event = match submitted {
            Ok(()) => last_stream.record_event(),
            Err(error) => Err(error),
        };
        if end_event.is_err() {
            // No event marks the end of the work that was submitted before the error, so this thread waits for it.
            for stream in streams {
                let _context_failed = stream.synchronize();
            }
        }

        let work = SubmittedWork { end_event, finish: Box::new(finish) };
        if let Err(refused) = self.queue.send(work) {
            // Only a panic terminates the thread early. The work's memory is leaked, because the GPU may still use it.
            std::mem::forget(refused);
        }
    }
}

/// Starts a detached thread with a name.
pub(super) fn spawn(name: String, run: impl FnOnce() + Send + 'static) -> Result<(), GpuError> {
    match thread::Builder::new().name(name).spawn(run) {
        Ok(_detached) => Ok(()),
        Err(error) => Err(GpuError::Call { call: "pthread_create", code: error.to_string() }),
    }
}
