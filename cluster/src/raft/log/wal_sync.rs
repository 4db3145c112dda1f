//! Group commit: one thread syncs the write-ahead log. All writes made before a sync starts share that sync, across all
//! groups.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tokio::sync::mpsc::error::SendError;
use tokio::sync::{mpsc, oneshot};

use super::database::Database;
use super::sync_times::SyncTimes;
use crate::raft::types::TypeConfig;

/// Writes that may wait for the sync that they share.
const SYNC_QUEUE_MAX: usize = 4_096;

/// A caller whose write must be on disk before it continues.
enum SyncWaiter {
    Append(IOFlushed<TypeConfig>),
    Write(oneshot::Sender<io::Result<()>>),
}

/// A handle to the sync thread. Dropping the last handle waits until the thread has exited. No thread then uses the database
/// after its last owner has dropped it, which matters because a process that exits while RocksDB is open aborts.
#[derive(Clone, Debug)]
pub(crate) struct WalSync(Arc<SyncThread>);

#[derive(Debug)]
struct SyncThread {
    /// `None` only during the drop.
    waiters: Option<mpsc::Sender<SyncWaiter>>,
    thread: Option<JoinHandle<()>>,
    times: Arc<Mutex<SyncTimes>>,
}

impl WalSync {
    /// Starts the thread.
    ///
    /// # Errors
    /// The operating system's error if it cannot start a thread.
    pub(crate) fn start(database: Arc<Database>) -> io::Result<Self> {
        let (waiters, queue) = mpsc::channel(SYNC_QUEUE_MAX);
        let times = Arc::<Mutex<SyncTimes>>::default();
        #[cfg(feature = "sim")]
        if let Some(disk) = database.simulated().cloned() {
            tokio::spawn(run_simulated(disk, queue));
            return Ok(Self(Arc::new(SyncThread { waiters: Some(waiters), thread: None, times })));
        }

        let builder = std::thread::Builder::new().name("hearth-raft-sync".into());
        let thread_times = times.clone();
        let thread = builder.spawn(move || run(&database, queue, &thread_times))?;
        Ok(Self(Arc::new(SyncThread { waiters: Some(waiters), thread: Some(thread), times })))
    }

    /// Returns the duration of the longest recent sync, if syncs keep taking longer than `limit`.
    pub(crate) fn slow_duration(&self, limit: Duration) -> Option<Duration> {
        self.0.times.lock().slow_duration(limit, Instant::now())
    }

    /// Requests a sync, and returns without waiting for it. The sync thread completes `flushed` once everything that was
    /// written before this call is on disk (INV-ACK), or with the error of the sync.
    pub(crate) async fn notify(&self, flushed: IOFlushed<TypeConfig>) {
        if let Err(SendError(waiter)) = self.waiters().send(SyncWaiter::Append(flushed)).await {
            complete(waiter, Err(stopped()));
        }
    }

    /// Returns once everything that was written before this call is on disk.
    ///
    /// # Errors
    /// The error of the disk. After one error, every later sync fails too.
    pub(crate) async fn wait(&self) -> io::Result<()> {
        let (done, result) = oneshot::channel();
        self.waiters().send(SyncWaiter::Write(done)).await.map_err(|_| stopped())?;
        result.await.map_err(|_| stopped())?
    }

    fn waiters(&self) -> &mpsc::Sender<SyncWaiter> {
        self.0.waiters.as_ref().expect("the queue exists as long as a handle")
    }
}

impl Drop for SyncThread {
    /// Waits for the thread, which blocks for at most one sync. This happens only when the database is closed.
    fn drop(&mut self) {
        // The thread ends when its queue is closed.
        self.waiters = None;
        let Some(thread) = self.thread.take() else { return };
        if thread.join().is_err() {
            tracing::error!("the sync thread panicked");
        }
    }
}

/// The sync thread's loop: takes all waiters from the queue, syncs the write-ahead log once, and reports the result to each
/// of them. After a failed sync, every later waiter receives that error. Ends when the queue is closed.
fn run(database: &Database, mut queue: mpsc::Receiver<SyncWaiter>, times: &Mutex<SyncTimes>) {
    let mut batch = Vec::new();
    let mut failure: Option<String> = None;
    while let Some(first) = queue.blocking_recv() {
        batch.push(first);
        while batch.len() < SYNC_QUEUE_MAX {
            let Ok(waiter) = queue.try_recv() else { break };
            batch.push(waiter);
        }

        times.lock().start(Instant::now());
        // A failed sync may have dropped the dirty pages, so a later success proves nothing (INV-EIO).
        if failure.is_none()
            && let Err(error) = database.sync_log()
        {
            tracing::error!(%error, "the metadata log cannot be synced; this node stops writing it");
            failure = Some(error.to_string());
        }
        times.lock().end(Instant::now());

        for waiter in batch.drain(..) {
            match &failure {
                None => complete(waiter, Ok(())),
                Some(message) => complete(waiter, Err(io::Error::other(message.clone()))),
            }
        }
    }
}

/// Runs the group commit on a simulated disk, as a task. Each sync takes simulated time.
#[cfg(feature = "sim")]
async fn run_simulated(disk: crate::environment::SimDisk, mut queue: mpsc::Receiver<SyncWaiter>) {
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, SYNC_QUEUE_MAX).await > 0 {
        let written = disk.written();
        tokio::time::sleep(crate::environment::sim_hooks::sync_duration()).await;
        disk.sync_to(written);
        for waiter in batch.drain(..) {
            complete(waiter, Ok(()));
        }
    }
}

/// Reports the result of a sync to a caller that waits for it.
fn complete(waiter: SyncWaiter, result: io::Result<()>) {
    match waiter {
        SyncWaiter::Append(flushed) => flushed.io_completed(result),
        // A caller that no longer waits needs no result.
        SyncWaiter::Write(done) => drop(done.send(result)),
    }
}

fn stopped() -> io::Error {
    io::Error::other("the sync thread has stopped")
}
