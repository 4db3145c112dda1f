//! Receives a snapshot from the leader. If the transfer breaks, the received part is kept, and the next transfer resumes from
//! there.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::{Stream, TryStreamExt};
use hearth_proto::v1;
use tonic::Status;

use super::{SNAPSHOT_CHUNK_BYTES, SNAPSHOT_SEND_MS, SnapshotFile};
use crate::environment::spawn_blocking;

/// Longest wait for a chunk. The connection of a sender behind a partition stays open, and the next leader cannot send
/// its snapshot until this transfer has ended (INV-RECOVER).
const CHUNK_TIMEOUT: Duration = Duration::from_secs(5);

const _: () = assert!(
    CHUNK_TIMEOUT.as_millis() < SNAPSHOT_SEND_MS as u128,
    "a stalled sender must be detected before the whole transfer times out"
);

/// The file for the chunks, and the snapshot that it belongs to. Each group receives one snapshot at a time
/// (INV-BOUND).
#[derive(Debug)]
pub(in crate::raft) struct SnapshotReceiver {
    path: PathBuf,
    partial: Option<PartialSnapshot>,
    /// Number of snapshots that were received completely.
    received_count: u64,
}

/// A snapshot of which a part is in the file. Its size and its checksum identify it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PartialSnapshot {
    size_bytes: u64,
    checksum: u32,
    received_bytes: u64,
}

impl SnapshotReceiver {
    pub(in crate::raft) fn new(path: PathBuf) -> Self {
        Self { path, partial: None, received_count: 0 }
    }

    /// How many bytes of the snapshot that `header` describes were received already. Zero if the kept part belongs to
    /// another snapshot, which its size and checksum show.
    pub(in crate::raft) fn offset(&self, header: &v1::SnapshotHeader) -> u64 {
        match self.partial {
            Some(partial)
                if partial.size_bytes == header.size_bytes && partial.checksum == header.checksum =>
            {
                partial.received_bytes
            }
            _ => 0,
        }
    }

    /// Writes `chunks` to the file from `header.offset` on, syncs it, and returns the complete snapshot. That offset must
    /// not be beyond [`Self::offset`].
    ///
    /// The file is deleted with the returned [`ReceivedSnapshot`], unless it has become the group's snapshot by then.
    ///
    /// # Errors
    /// The error of the stream or the disk. The received part is kept for the next transfer, unless the error shows that
    /// it is wrong.
    pub(in crate::raft) async fn receive(
        &mut self,
        header: &v1::SnapshotHeader,
        mut chunks: impl Stream<Item = Result<v1::SnapshotChunk, Status>> + Unpin,
    ) -> Result<ReceivedSnapshot, Status> {
        let kept_bytes = self.offset(header);
        let offset = header.offset;
        if offset > kept_bytes {
            return Err(Status::out_of_range(format!(
                "only {kept_bytes} bytes of this snapshot were received"
            )));
        }

        let path = self.path.clone();
        let mut file = run_blocking(move || open_at(&path, offset)).await?;
        let mut partial = PartialSnapshot {
            size_bytes: header.size_bytes,
            checksum: header.checksum,
            received_bytes: offset,
        };
        self.partial = Some(partial);

        while let Some(chunk) = next_chunk(&mut chunks).await? {
            partial.received_bytes += chunk.data.len() as u64;
            if partial.received_bytes > partial.size_bytes || chunk.data.len() > SNAPSHOT_CHUNK_BYTES {
                self.partial = None;
                return Err(Status::invalid_argument("the snapshot is larger than its header states"));
            }
            // A chunk counts as received only after it is written, so that a later transfer never continues behind a
            // gap.
            file = run_blocking(move || {
                file.write_all(&chunk.data)?;
                Ok(file)
            })
            .await?;
            self.partial = Some(partial);
        }
        if partial.received_bytes != partial.size_bytes {
            return Err(Status::data_loss("the snapshot ended early"));
        }

        run_blocking(move || file.sync_all()).await?;
        self.take_complete_file(header.checksum)
    }

    /// Takes the completely received file out of the receiver, and checks that it ends with the checksum given in its header.
    fn take_complete_file(&mut self, expected_checksum: u32) -> Result<ReceivedSnapshot, Status> {
        // If the transfer fails from here on, the next one starts at the beginning.
        self.partial = None;

        // The file gets its own name, because it may still be in use when the next snapshot arrives.
        self.received_count += 1;
        let complete_path = self.path.with_extension(format!("{}.tmp", self.received_count));
        std::fs::rename(&self.path, &complete_path).map_err(storage_error)?;
        let file = SnapshotFile::open(complete_path).map_err(storage_error)?;

        // The file is wrapped first, so that it is deleted if the check fails.
        let snapshot = ReceivedSnapshot { file };
        let stored_checksum = snapshot.file.checksum().map_err(storage_error)?;
        if stored_checksum != expected_checksum {
            return Err(Status::data_loss("the snapshot's checksum does not match its header"));
        }
        Ok(snapshot)
    }
}

/// A snapshot that was received completely.
#[derive(Debug)]
pub(in crate::raft) struct ReceivedSnapshot {
    pub(in crate::raft) file: SnapshotFile,
}

impl Drop for ReceivedSnapshot {
    /// Deletes the file. If the snapshot was installed, the file has another name now.
    fn drop(&mut self) {
        let Err(error) = std::fs::remove_file(&self.file.path) else { return };
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(%error, path = %self.file.path.display(), "a received snapshot cannot be deleted");
        }
    }
}

/// Waits for the next chunk, at most for [`CHUNK_TIMEOUT`]. Returns `None` at the end of the stream.
async fn next_chunk(
    chunks: &mut (impl Stream<Item = Result<v1::SnapshotChunk, Status>> + Unpin),
) -> Result<Option<v1::SnapshotChunk>, Status> {
    match tokio::time::timeout(CHUNK_TIMEOUT, chunks.try_next()).await {
        Ok(chunk) => chunk,
        Err(_) => Err(Status::deadline_exceeded("the snapshot sender has stalled")),
    }
}

/// Opens or creates the file, so that writes continue at `offset`.
fn open_at(path: &Path, offset: u64) -> io::Result<File> {
    let file = OpenOptions::new().append(true).create(offset == 0).open(path)?;
    // Removes the rest of a chunk that was written partially. The leader sends that chunk again.
    file.set_len(offset)?;
    Ok(file)
}

/// Runs an operation on the file in a thread that may block.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    match spawn_blocking(work).await {
        Ok(result) => result.map_err(storage_error),
        Err(join_error) => Err(storage_error(io::Error::other(join_error))),
    }
}

fn storage_error(error: io::Error) -> Status {
    Status::internal(format!("the snapshot cannot be stored: {error}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use hearth_proto::GroupId;

    use super::super::{SnapshotRate, SnapshotWriter};
    use super::*;
    use crate::raft::types::SnapshotMeta;

    fn chunk(data: &[u8]) -> Result<v1::SnapshotChunk, Status> {
        Ok(v1::SnapshotChunk { header: None, data: data.to_vec().into() })
    }

    #[tokio::test]
    async fn a_broken_transfer_is_resumed() {
        let dir = tempfile::tempdir().unwrap();
        let written = dir.path().join("written");
        let rate = SnapshotRate::new(Arc::default(), Instant::now());
        let file = File::create(&written).unwrap();
        let mut writer = SnapshotWriter::create(file, GroupId(1), 0, &SnapshotMeta::default(), rate).unwrap();
        for number in 0..100_u32 {
            writer.write_record(&number.to_le_bytes(), &[7; 100]).unwrap();
        }
        writer.finish().unwrap();
        let bytes = std::fs::read(&written).unwrap();
        let checksum = SnapshotFile::open(written).unwrap().checksum().unwrap();
        let header = |offset| v1::SnapshotHeader {
            size_bytes: bytes.len() as u64,
            checksum,
            offset,
            ..Default::default()
        };
        let mut receiver = SnapshotReceiver::new(dir.path().join("arrival"));
        assert_eq!(receiver.offset(&header(0)), 0);
        let broken = [chunk(&bytes[..3_000]), Err(Status::unavailable("cut"))];
        receiver.receive(&header(0), futures::stream::iter(broken)).await.unwrap_err();
        assert_eq!(receiver.offset(&header(0)), 3_000);
        let other = v1::SnapshotHeader { checksum: checksum ^ 1, ..header(0) };
        assert_eq!(receiver.offset(&other), 0, "another snapshot of the same size");
        receiver.receive(&header(3_001), futures::stream::iter([])).await.unwrap_err();
        // The second transfer begins a little earlier than necessary.
        let short = [chunk(&bytes[2_000..5_000])];
        receiver.receive(&header(2_000), futures::stream::iter(short)).await.unwrap_err();
        assert_eq!(receiver.offset(&header(0)), 5_000);
        let rest = [chunk(&bytes[5_000..])];
        let complete = receiver.receive(&header(5_000), futures::stream::iter(rest)).await.unwrap();
        assert_eq!(std::fs::read(&complete.file.path).unwrap(), bytes);
        let next = receiver.receive(&header(0), futures::stream::iter([chunk(&bytes)])).await.unwrap();
        assert_ne!(next.file.path, complete.file.path, "the first may still be in use");
        assert_eq!(receiver.offset(&header(0)), 0);
        let large = [chunk(&bytes), chunk(&[0])];
        receiver.receive(&header(0), futures::stream::iter(large)).await.unwrap_err();
        assert_eq!(receiver.offset(&header(0)), 0, "data that must be wrong is not kept");
        let mut damaged = bytes.clone();
        *damaged.last_mut().unwrap() ^= 1;
        receiver.receive(&header(0), futures::stream::iter([chunk(&damaged)])).await.unwrap_err();
        // One snapshot is installed, the other is not needed: neither leaves a file behind.
        std::fs::rename(&complete.file.path, dir.path().join("installed")).unwrap();
        drop((complete, next));
        let mut left: Vec<_> =
            std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        left.sort_unstable();
        assert_eq!(left, ["installed", "written"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_sender_releases_the_receiver() {
        let dir = tempfile::tempdir().unwrap();
        let mut receiver = SnapshotReceiver::new(dir.path().join("arrival"));
        let header = v1::SnapshotHeader { size_bytes: 10, ..Default::default() };
        let chunks =
            futures::StreamExt::chain(futures::stream::iter([chunk(&[0; 4])]), futures::stream::pending());
        assert_eq!(
            receiver.receive(&header, chunks).await.unwrap_err().code(),
            tonic::Code::DeadlineExceeded
        );
        assert_eq!(receiver.offset(&header), 4);
    }
}
