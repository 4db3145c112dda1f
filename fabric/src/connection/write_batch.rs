//! A batch of outgoing frames, written with one system call: headers and bodies share one buffer, and payloads stay in their
//! own memory.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::time::{Duration, Instant};

use hearth_proto::frame::Body;
use hearth_proto::limits::FRAME_BODY_BYTES_MAX;

use super::error::ConnectionError;
use super::io::WriteHalf;
use super::timeouts::transfer_time_max;

/// Maximum number of buffers in one vectored write.
const WRITEV_BUFFERS_MAX: usize = 64;
/// Maximum number of parts in one vectored write. Each takes two buffers: its head and its payload.
const WRITEV_PARTS_MAX: usize = WRITEV_BUFFERS_MAX / 2;
/// Payload bytes after which a batch of frames is written out.
const WRITE_BATCH_BYTES: usize = 4 << 20;

/// Frames that are being written. A payload is dropped as soon as the kernel has all of it.
pub(super) struct WriteBatch<P> {
    /// The encoded headers and bodies of all frames.
    heads: Vec<u8>,
    /// The parts that the kernel has not yet taken completely.
    parts: VecDeque<Part<P>>,
    /// Where the next part's head starts in `heads`.
    head_end: usize,
    /// Length of all payloads since the batch was last empty.
    payload_bytes: usize,
    /// Bytes of the first part that the kernel has.
    sent_bytes: usize,
    /// When the whole batch must be written. It is set when the socket is first found full.
    deadline: Option<Instant>,
}

/// Consecutive frames, of which only the last one may have a payload.
struct Part<P> {
    /// The range in `heads` that holds these frames' headers and bodies.
    head: Range<usize>,
    payload: Option<P>,
}

impl<P: AsRef<[u8]>> Part<P> {
    fn payload(&self) -> &[u8] {
        match &self.payload {
            Some(payload) => payload.as_ref(),
            None => &[],
        }
    }
}

impl<P: AsRef<[u8]>> WriteBatch<P> {
    /// Creates an empty batch.
    pub(super) fn new() -> Self {
        Self {
            heads: Vec::new(),
            parts: VecDeque::new(),
            head_end: 0,
            payload_bytes: 0,
            sent_bytes: 0,
            deadline: None,
        }
    }

    /// Whether everything was written.
    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns the length of all payloads in the batch.
    pub(super) fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    /// Whether the batch has as much data as one write takes.
    pub(super) fn is_full(&self) -> bool {
        self.parts.len() >= WRITEV_PARTS_MAX
            || self.payload_bytes >= WRITE_BATCH_BYTES
            || self.heads.len() >= FRAME_BODY_BYTES_MAX
    }

    /// Appends a frame.
    pub(super) fn push(&mut self, request_id: u64, body: &Body, payload: Option<P>) {
        let payload_len = payload.as_ref().map_or(0, |payload| payload.as_ref().len());
        let wire_len = u32::try_from(payload_len).expect("a payload is at most BLOCK_BYTES_MAX");
        body.encode(request_id, wire_len, &mut self.heads);
        self.append(payload, payload_len);
    }

    /// Appends frames without payloads that are already encoded.
    pub(super) fn push_encoded(&mut self, frames: &[u8]) {
        self.heads.extend_from_slice(frames);
        self.append(None, 0);
    }

    /// Appends a frame whose payload of `payload_len` bytes is transferred through shared memory or by RDMA. The payload
    /// is not written, but its length counts for [`WriteBatch::is_full`].
    pub(super) fn push_out_of_band(&mut self, request_id: u64, body: &Body, payload_len: usize) {
        body.encode(request_id, 0, &mut self.heads);
        self.append(None, payload_len);
    }

    /// Adds the frames that were just encoded at the end of `heads` to the parts, with the last frame's payload.
    fn append(&mut self, payload: Option<P>, payload_len: usize) {
        let head = self.head_end..self.heads.len();
        self.head_end = head.end;
        self.payload_bytes += payload_len;

        match self.parts.back_mut() {
            // Consecutive frames without a payload are written as one piece.
            Some(last) if last.payload.is_none() => {
                last.head.end = head.end;
                last.payload = payload;
            }
            _ => self.parts.push_back(Part { head, payload }),
        }
    }

    /// Writes all frames of the batch to `socket`. `stall` limits the time without progress. The whole write must also
    /// reach the minimum transfer rate, so that a peer that reads a few bytes at a time cannot occupy the payloads for
    /// ever.
    ///
    /// # Errors
    /// [`ConnectionError::Stalled`] and [`ConnectionError::Io`]: the connection is unusable.
    ///
    /// *Cancel safety*: the batch records what the kernel has taken. Call this again to continue.
    pub(super) async fn write(
        &mut self,
        socket: &impl WriteHalf,
        stall: Duration,
    ) -> Result<(), ConnectionError> {
        while !self.parts.is_empty() {
            match self.write_once(socket) {
                Ok(0) => return Err(io::Error::from(io::ErrorKind::WriteZero).into()),
                Ok(count) => self.advance(count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let now = Instant::now();
                    let deadline = self.progress_deadline(stall, now);
                    if deadline <= now {
                        return Err(ConnectionError::Stalled);
                    }
                    let ready = tokio::time::timeout_at(deadline.into(), socket.writable()).await;
                    let Ok(ready) = ready else { return Err(ConnectionError::Stalled) };
                    ready?;
                }
                Err(error) => return Err(error.into()),
            }
        }

        // A socket that always accepts data must not delay the other tasks of this thread.
        tokio::task::coop::consume_budget().await;
        Ok(())
    }

    /// Returns the time by which the socket must accept more data. It is the earlier of two limits: `stall` from now, and
    /// the deadline for the whole batch, which the first call for a batch sets.
    fn progress_deadline(&mut self, stall: Duration, now: Instant) -> Instant {
        let batch_time_max = transfer_time_max(stall, self.heads.len() + self.payload_bytes);
        let batch_deadline = *self.deadline.get_or_insert(now + batch_time_max);
        batch_deadline.min(now + stall)
    }

    /// Offers the unsent bytes to the socket in one system call, and returns how many it took.
    fn write_once(&self, socket: &impl WriteHalf) -> io::Result<usize> {
        let mut slices = [IoSlice::new(&[]); WRITEV_BUFFERS_MAX];
        let mut slice_count = 0;
        // An earlier call may have partially written the first part.
        let mut bytes_to_skip = self.sent_bytes;
        for part in self.parts.iter().take(WRITEV_PARTS_MAX) {
            for piece in [&self.heads[part.head.clone()], part.payload()] {
                if bytes_to_skip >= piece.len() {
                    bytes_to_skip -= piece.len();
                    continue;
                }
                slices[slice_count] = IoSlice::new(&piece[bytes_to_skip..]);
                slice_count += 1;
                bytes_to_skip = 0;
            }
        }
        socket.try_write_vectored(&slices[..slice_count])
    }

    /// Records that the socket has accepted `written_bytes` more. Parts that are completely written are dropped, which
    /// releases their payloads.
    fn advance(&mut self, written_bytes: usize) {
        self.sent_bytes += written_bytes;
        while let Some(part) = self.parts.front() {
            let part_bytes = part.head.len() + part.payload().len();
            if self.sent_bytes < part_bytes {
                return;
            }
            self.sent_bytes -= part_bytes;
            self.parts.pop_front();
        }

        // Everything was written, so the batch is ready for new frames.
        assert_eq!(self.sent_bytes, 0, "the kernel takes no more than it is given");
        self.heads.clear();
        self.head_end = 0;
        self.payload_bytes = 0;
        self.deadline = None;
    }
}
