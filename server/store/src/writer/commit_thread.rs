//! The thread that commits index changes, one batch at a time. A synced write to RocksDB is too slow for the durability
//! thread.

use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use crate::nvme::device::CompletionCallback;
use crate::nvme::disk_index::{DiskIndex, DiskIndexChanges};

/// Makes changes of the index durable, in the order in which they were submitted.
pub(crate) trait CommitQueue: Send {
    /// Queues changes. `done` is called when all of them are durable, or when they were refused; they may
    /// then be durable or not. The caller waits for that before it queues more.
    fn submit(&mut self, changes: DiskIndexChanges, done: CompletionCallback);

    /// Makes changes durable before it returns.
    fn commit_now(&mut self, changes: DiskIndexChanges) -> io::Result<()>;
}

/// The thread that owns the index in RocksDB while the store is open.
pub(crate) struct CommitThread {
    queue: Option<SyncSender<QueuedCommit>>,
    thread: Option<JoinHandle<()>>,
}

struct QueuedCommit {
    changes: DiskIndexChanges,
    callback: CommitCallback,
}

impl CommitThread {
    /// Starts the thread.
    ///
    /// # Errors
    /// The system cannot start a thread.
    pub(crate) fn spawn(disk_index: Box<dyn DiskIndex>) -> io::Result<Self> {
        let (queue, commits) = sync_channel(1);
        let builder = std::thread::Builder::new().name("hearth-index".into());
        let thread = builder.spawn(move || run(disk_index, &commits))?;
        Ok(Self { queue: Some(queue), thread: Some(thread) })
    }
}

/// Commits the queued changes one batch after the other, and passes each result to its callback. Returns when the sender
/// of `commits` is dropped.
fn run(mut disk_index: Box<dyn DiskIndex>, commits: &Receiver<QueuedCommit>) {
    while let Ok(QueuedCommit { changes, callback }) = commits.recv() {
        let result = disk_index.commit(&changes);
        callback.complete(result);
    }
}

/// The callback of a commit, which is called even if the thread panics.
struct CommitCallback(Option<CompletionCallback>);

impl CommitCallback {
    fn complete(mut self, result: io::Result<()>) {
        if let Some(done) = self.0.take() {
            done(result);
        }
    }
}

impl Drop for CommitCallback {
    fn drop(&mut self) {
        if let Some(done) = self.0.take() {
            done(Err(io::Error::other("the index thread has exited")));
        }
    }
}

impl CommitQueue for CommitThread {
    fn submit(&mut self, changes: DiskIndexChanges, done: CompletionCallback) {
        let queue = self.queue.as_ref().expect("the queue exists until the thread is dropped");
        // If the thread has exited, the dropped callback reports that.
        let _ = queue.send(QueuedCommit { changes, callback: CommitCallback(Some(done)) });
    }

    fn commit_now(&mut self, changes: DiskIndexChanges) -> io::Result<()> {
        let (sender, receiver) = sync_channel(1);
        self.submit(changes, Box::new(move |result| drop(sender.send(result))));
        receiver.recv().map_err(io::Error::other)?
    }
}

impl Drop for CommitThread {
    fn drop(&mut self) {
        // The thread exits when its queue is closed.
        self.queue = None;
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the index thread panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::OpenError;
    use crate::nvme::disk_index::DiskIndexMetadata;
    use crate::nvme::format::BlockEntry;

    struct PanickingDiskIndex;

    impl DiskIndex for PanickingDiskIndex {
        fn metadata(&self) -> Result<DiskIndexMetadata, OpenError> {
            unreachable!("the test does not open it")
        }

        fn blocks(&self, _visit: &mut dyn FnMut(BlockEntry)) -> Result<u64, OpenError> {
            unreachable!("the test does not open it")
        }

        fn commit(&mut self, _changes: &DiskIndexChanges) -> io::Result<()> {
            panic!("a bug in the index")
        }
    }

    #[test]
    fn a_commit_fails_when_its_thread_panics() {
        let mut commits = CommitThread::spawn(Box::new(PanickingDiskIndex)).unwrap();
        assert!(commits.commit_now(DiskIndexChanges::default()).is_err());
        assert!(commits.commit_now(DiskIndexChanges::default()).is_err());
    }
}
