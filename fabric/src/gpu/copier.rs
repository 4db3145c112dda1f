//! Threads that submit copies to a GPU: for each stream, one submits them and another one waits for them.
//!
//! A driver function may take long, because it compiles, pins pages, or waits for a lock that the engine holds.
//! Therefore no thread of an async runtime calls the driver for a copy.

use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread;

use hearth_proto::limits::CHAIN_BLOCKS_MAX;

use crate::drivers::cuda::{CopyJob, CudaEvent, GpuError, Stream};

/// Maximum number of queued copies for one GPU and direction. It allows all blocks of two chains of maximum length.
const GPU_COPIES_MAX: usize = 2 * CHAIN_BLOCKS_MAX;
/// Maximum number of copies that are submitted to the GPU as one batch.
const GPU_BATCH_COPIES_MAX: usize = 256;
/// Batches that a GPU may have in flight, for one direction.
const GPU_BATCHES_MAX: usize = 16;

/// Executes jobs on one stream, in their order. Its threads end after it was dropped and all jobs are done.
pub(super) struct Copier {
    queue: SyncSender<Box<dyn CopyJob>>,
}

/// Copies in flight.
struct CopyBatch {
    /// Declared first, because dropping it waits for the copies, and only then may their memory be released.
    event: CudaEvent,
    jobs: Vec<(Box<dyn CopyJob>, Result<(), GpuError>)>,
}

impl Copier {
    pub(super) fn start(name: &str, stream: Stream) -> Result<Self, GpuError> {
        let (queue, queued) = sync_channel(GPU_COPIES_MAX);
        let (submitted, in_flight) = sync_channel(GPU_BATCHES_MAX);
        let context = stream.context().clone();
        let spawn = |name: String, run: Box<dyn FnOnce() + Send>| {
            let spawned = thread::Builder::new().name(name).spawn(run);
            spawned.map_err(|error| GpuError::Call { call: "pthread_create", code: error.to_string() })
        };
        spawn(
            format!("{name}-done"),
            Box::new(move || {
                // The context must be current to wait for events and to destroy them. It may have been destroyed.
                let _entered = context.enter();
                in_flight.into_iter().for_each(CopyBatch::finish);
            }),
        )?;
        spawn(name.to_owned(), Box::new(move || submit(stream, &queued, &submitted)))?;
        Ok(Self { queue })
    }

    /// Queues a job behind all earlier ones. Its `complete` is called when it is done.
    ///
    /// # Errors
    /// The job, if too many are waiting.
    pub(super) fn enqueue(&self, job: Box<dyn CopyJob>) -> Result<(), Box<dyn CopyJob>> {
        self.queue.try_send(job).map_err(|refused| match refused {
            TrySendError::Full(job) | TrySendError::Disconnected(job) => job,
        })
    }
}

/// Submits jobs as they arrive, as many at a time as there are.
fn submit(mut stream: Stream, queued: &Receiver<Box<dyn CopyJob>>, submitted: &SyncSender<CopyBatch>) {
    let context = stream.context().clone();
    let entered = context.enter();
    while let Ok(first) = queued.recv() {
        let mut jobs = vec![first];
        jobs.extend(queued.try_iter().take(GPU_BATCH_COPIES_MAX - 1));
        if let Err(error) = &entered {
            jobs.into_iter().for_each(|job| job.complete(Err(error.clone())));
            continue;
        }
        let submit = |mut job: Box<dyn CopyJob>| {
            let submitted = stream.submit(&mut *job);
            (job, submitted)
        };
        let jobs = jobs.into_iter().map(submit).collect();
        let batch = CopyBatch { event: stream.record_event(), jobs };
        if let Err(refused) = submitted.send(batch) {
            // The other thread has ended, which only a panic can cause.
            refused.0.finish();
        }
    }
}

impl CopyBatch {
    /// Waits for the device and completes the jobs, which returns their memory.
    fn finish(self) {
        let Self { event, jobs } = self;
        let reached = event.wait();
        drop(event);
        for (job, submitted) in jobs {
            job.complete(submitted.and(reached.clone()));
        }
    }
}
