//! Reads frames: headers and bodies through a small buffer, payloads through memory that stays in the nearest CPU caches.

use std::io::{self, IoSliceMut};
use std::iter;
use std::ops::Range;
use std::time::{Duration, Instant};

use hearth_proto::frame::{Body, Header};
use hearth_proto::limits::{FRAME_HEADER_BYTES, YIELD_BYTES};

use super::error::ConnectionError;
use super::io::ReadHalf;
use super::timeouts::transfer_time_max;
use crate::copy_crc32::{self, COPY_BUFFER, COPY_BUFFER_BYTES};
use crate::session::IncomingBlock;

/// Bytes that a connection reads ahead of the current frame.
const READ_AHEAD_BYTES: usize = 16 << 10;

const _: () = assert!(FRAME_HEADER_BYTES < READ_AHEAD_BYTES);

/// The reading half of a connection.
pub(super) struct FrameReader<I> {
    socket: I,
    /// Bytes `start..end` are read but not yet consumed. The buffer grows only for the current frame's body, whose length is
    /// limited by the frame kind.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    /// Payload bytes of the current frame that were not yet read.
    payload_left: usize,
    /// When the whole payload must have arrived. It is set when the reader first has to wait for the payload.
    payload_deadline: Option<Instant>,
    /// Payload bytes read since the task last yielded.
    bytes_since_yield: usize,
    /// How long a frame may make no progress.
    stall: Duration,
}

/// The part of a payload that one system call has read.
struct CopiedPiece {
    len: usize,
    /// Payload checksum through the end of this piece; `None` if the destination was revoked.
    crc32: Option<u32>,
}

/// A payload destination with exactly the payload's length.
pub(super) trait PayloadBuffer {
    /// Calls `write` with the slices of the destination that follow its first `filled` bytes, and returns its result.
    /// Returns `None` if the engine has revoked the destination.
    fn write<R>(
        &mut self,
        filled: usize,
        write: impl FnOnce(&mut dyn Iterator<Item = &mut [u8]>) -> R,
    ) -> Option<R>;
}

impl PayloadBuffer for [u8] {
    fn write<R>(
        &mut self,
        filled: usize,
        write: impl FnOnce(&mut dyn Iterator<Item = &mut [u8]>) -> R,
    ) -> Option<R> {
        Some(write(&mut iter::once(&mut self[filled..])))
    }
}

impl PayloadBuffer for IncomingBlock {
    fn write<R>(
        &mut self,
        filled: usize,
        write: impl FnOnce(&mut dyn Iterator<Item = &mut [u8]>) -> R,
    ) -> Option<R> {
        self.write(filled, write)
    }
}

/// Copies `bytes` into `target` at the offset `filled`. `crc32` is the checksum of the bytes before that offset, and the
/// result is that checksum extended by `bytes`. Returns `None` if the engine has revoked the destination.
fn copy_to(
    mut crc32: u32,
    target: &mut (impl PayloadBuffer + ?Sized),
    filled: usize,
    mut bytes: &[u8],
) -> Option<u32> {
    target.write(filled, |pieces| {
        while !bytes.is_empty()
            && let Some(piece) = pieces.next()
        {
            let len = piece.len().min(bytes.len());
            crc32 = copy_crc32::copy(crc32, &mut piece[..len], &bytes[..len]);
            bytes = &bytes[len..];
        }
        crc32
    })
}

impl<I: ReadHalf> FrameReader<I> {
    pub(super) fn new(socket: I, stall: Duration) -> Self {
        Self {
            socket,
            buffer: vec![0; READ_AHEAD_BYTES],
            start: 0,
            end: 0,
            payload_left: 0,
            payload_deadline: None,
            bytes_since_yield: 0,
            stall,
        }
    }

    /// Reads and decodes the next frame's header and body. The caller must read or skip the frame's payload before the next
    /// call. `idle` limits the wait for the frame's first byte; `None` sets no limit.
    ///
    /// *Cancel safety*: bytes that were read stay in the buffer.
    pub(super) async fn read_frame(
        &mut self,
        idle: Option<Duration>,
    ) -> Result<(Header, Body), ConnectionError> {
        assert_eq!(self.payload_left, 0, "the payload of one frame is read before the next frame");
        // A socket that always has data must not delay the other tasks of this thread.
        tokio::task::coop::consume_budget().await;

        self.fill_buffer(FRAME_HEADER_BYTES, idle).await?;
        let (head, _) = self.buffer[self.start..].split_first_chunk().expect("a header is in the buffer");
        let header = Header::decode(head)?;

        let body_len = header.body_len as usize;
        self.fill_buffer(FRAME_HEADER_BYTES + body_len, idle).await?;
        let body_start = self.start + FRAME_HEADER_BYTES;
        let body = Body::decode(&header, &self.buffer[body_start..body_start + body_len])?;
        self.start = body_start + body_len;

        if self.buffered_bytes() == 0 && self.buffer.len() > READ_AHEAD_BYTES {
            // A thousand connections must not each keep the memory of one long body.
            self.buffer.truncate(READ_AHEAD_BYTES);
            self.buffer.shrink_to_fit();
            self.clear_buffer();
        }

        self.payload_left = header.payload_len as usize;
        self.payload_deadline = None;
        Ok((header, body))
    }

    /// Whether the header and the body of the next frame are in the buffer, so that [`Self::read_frame`] needs no input.
    pub(super) fn has_frame(&self) -> bool {
        let buffered = &self.buffer[self.start..self.end];
        let Some((head, _)) = buffered.split_first_chunk() else { return false };
        match Header::decode(head) {
            Ok(header) => buffered.len() >= FRAME_HEADER_BYTES + header.body_len as usize,
            // `read_frame` reports the error without waiting.
            Err(_) => true,
        }
    }

    /// Returns the number of bytes that were read and not yet used.
    fn buffered_bytes(&self) -> usize {
        self.end - self.start
    }

    /// Resets the buffer, so that the next socket read starts at its front. All buffered bytes must have been consumed.
    fn clear_buffer(&mut self) {
        debug_assert_eq!(self.buffered_bytes(), 0, "no byte of the stream is lost");
        self.start = 0;
        self.end = 0;
    }

    /// Reads from the socket until the buffer has at least `len` unused bytes. `idle` limits the wait for the first byte
    /// of a frame, and the stall timeout limits the wait for the rest.
    async fn fill_buffer(&mut self, len: usize, idle: Option<Duration>) -> Result<(), ConnectionError> {
        if self.buffered_bytes() == 0 {
            self.clear_buffer();
        }
        // A frame is decoded from one slice, so a partial frame moves to the front if the rest would not fit.
        if self.start + len > self.buffer.len() {
            self.buffer.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }

        let mut stall_deadline = None;
        while self.buffered_bytes() < len {
            // The buffer grows only when it is full, and at most fourfold, so that a peer cannot occupy much memory by
            // sending only a header that announces a long body.
            if self.end == self.buffer.len() {
                self.buffer.resize(len.min(4 * self.end), 0);
            }

            let is_between_frames = self.buffered_bytes() == 0;
            match self.socket.try_read(&mut self.buffer[self.end..]) {
                Ok(0) if is_between_frames => return Err(ConnectionError::Closed),
                Ok(0) => return Err(closed_within_frame()),
                Ok(count) => self.end += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if is_between_frames {
                        self.wait_for_next_frame(idle).await?;
                    } else {
                        // All bytes must arrive within one timeout, not each within its own.
                        let until = *stall_deadline.get_or_insert_with(|| Instant::now() + self.stall);
                        self.readable_by(until).await?;
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Waits until the first byte of a frame may have arrived, for at most `idle`.
    async fn wait_for_next_frame(&self, idle: Option<Duration>) -> Result<(), ConnectionError> {
        let Some(idle) = idle else {
            self.socket.readable().await?;
            return Ok(());
        };
        match tokio::time::timeout(idle, self.socket.readable()).await {
            Ok(ready) => Ok(ready?),
            Err(_) => Err(ConnectionError::Idle),
        }
    }

    /// Reads the current frame's payload into `target`, and returns its crc32. `on_progress` receives the payload byte count
    /// for each socket read.
    ///
    /// Returns `None` if `deadline` passes during a wait, or if the engine has revoked the target. The caller must then
    /// discard the rest of the payload with [`FrameReader::skip_payload`].
    ///
    /// Bytes after the payload that arrive with the same system call go to the buffer, so that the next header needs no extra
    /// call.
    pub(super) async fn read_payload(
        &mut self,
        target: &mut (impl PayloadBuffer + ?Sized),
        deadline: Instant,
        mut on_progress: impl FnMut(usize),
    ) -> Result<Option<u32>, ConnectionError> {
        let payload_len = self.payload_left;
        let buffered = self.take_buffered_payload();
        let Some(mut crc32) = copy_to(0, target, 0, &self.buffer[buffered]) else { return Ok(None) };

        while self.payload_left > 0 {
            let filled = payload_len - self.payload_left;
            match self.copy_available(crc32, target, filled) {
                Ok(piece) if piece.len == 0 => return Err(closed_within_frame()),
                Ok(piece) => {
                    on_progress(piece.len);
                    self.yield_if_due(piece.len).await;
                    let Some(extended_crc32) = piece.crc32 else { return Ok(None) };
                    crc32 = extended_crc32;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let stall_deadline = self.next_payload_deadline();
                    match self.readable_by(stall_deadline.min(deadline)).await {
                        Ok(()) => {}
                        // Only the request has run out of time. The connection remains usable.
                        Err(ConnectionError::Stalled) if deadline <= stall_deadline => return Ok(None),
                        Err(error) => return Err(error),
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Some(crc32))
    }

    /// Marks the buffered bytes of the current payload as used, and returns their range in the buffer.
    fn take_buffered_payload(&mut self) -> Range<usize> {
        let len = self.payload_left.min(self.buffered_bytes());
        let range = self.start..self.start + len;
        self.start += len;
        self.payload_left -= len;
        range
    }

    /// Reads more payload bytes from the socket without waiting, and copies it into `target` at the offset `filled`. `crc32`
    /// is the checksum of the bytes before that offset. Bytes that follow the payload are kept in the buffer for the next
    /// frame.
    fn copy_available(
        &mut self,
        crc32: u32,
        target: &mut (impl PayloadBuffer + ?Sized),
        filled: usize,
    ) -> io::Result<CopiedPiece> {
        debug_assert_eq!(self.buffered_bytes(), 0, "the read overwrites the buffer");
        let wanted_bytes = self.payload_left.min(COPY_BUFFER_BYTES);
        // Only bytes after the payload belong in the frame buffer.
        let is_last_piece = wanted_bytes == self.payload_left;
        let read_ahead_bytes = if is_last_piece { READ_AHEAD_BYTES } else { 0 };

        COPY_BUFFER.with_borrow_mut(|copy_buffer| {
            let for_payload = IoSliceMut::new(&mut copy_buffer[..wanted_bytes]);
            let for_next_frames = IoSliceMut::new(&mut self.buffer[..read_ahead_bytes]);
            let read_bytes = self.socket.try_read_vectored(&mut [for_payload, for_next_frames])?;

            let len = read_bytes.min(wanted_bytes);
            self.payload_left -= len;
            self.start = 0;
            self.end = read_bytes - len;

            let crc32 = copy_to(crc32, target, filled, &copy_buffer[..len]);
            Ok(CopiedPiece { len, crc32 })
        })
    }

    /// Reads the rest of the current payload and discards it.
    pub(super) async fn skip_payload(&mut self) -> Result<(), ConnectionError> {
        loop {
            self.take_buffered_payload();
            if self.payload_left == 0 {
                return Ok(());
            }

            self.clear_buffer();
            match self.socket.try_read(&mut self.buffer) {
                Ok(0) => return Err(closed_within_frame()),
                Ok(count) => {
                    self.end = count;
                    self.yield_if_due(count).await;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let stall_deadline = self.next_payload_deadline();
                    self.readable_by(stall_deadline).await?;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Counts `read_bytes`, and yields to the other tasks on this thread after every [`YIELD_BYTES`]. A fast peer's socket
    /// always has data, so this task would otherwise delay callers whose deadline has passed.
    async fn yield_if_due(&mut self, read_bytes: usize) {
        self.bytes_since_yield += read_bytes;
        if self.bytes_since_yield >= YIELD_BYTES {
            self.bytes_since_yield = 0;
            tokio::task::yield_now().await;
        }
    }

    /// Returns the time by which the peer must send more of the current payload. It is whichever comes first: the stall
    /// timeout from now, or the deadline for the whole payload, which the first call for a payload sets.
    fn next_payload_deadline(&mut self) -> Instant {
        let now = Instant::now();
        let payload_time_max = transfer_time_max(self.stall, self.payload_left);
        let payload_deadline = *self.payload_deadline.get_or_insert(now + payload_time_max);
        payload_deadline.min(now + self.stall)
    }

    /// Waits until the socket is readable, and fails with `Stalled` at `until`. Once `until` has passed, the call fails
    /// even if there is data, because a peer that sends a few bytes at a time would otherwise never time out.
    async fn readable_by(&self, until: Instant) -> Result<(), ConnectionError> {
        if until <= Instant::now() {
            return Err(ConnectionError::Stalled);
        }
        match tokio::time::timeout_at(until.into(), self.socket.readable()).await {
            Ok(ready) => Ok(ready?),
            Err(_) => Err(ConnectionError::Stalled),
        }
    }

    /// Reads and discards data until the peer closes the connection, and returns false if that takes longer than
    /// `timeout`. A server does this after its last frame, because closing a socket with unread data could discard that
    /// frame before the peer has read it.
    pub(super) async fn linger(&mut self, timeout: Duration) -> bool {
        tokio::time::timeout(timeout, self.discard_until_closed()).await.is_ok()
    }

    /// Reads and discards data until the stream ends or fails.
    async fn discard_until_closed(&mut self) {
        loop {
            match self.socket.try_read(&mut self.buffer) {
                Ok(0) => return,
                Ok(_) => tokio::task::coop::consume_budget().await,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if self.socket.readable().await.is_err() {
                        return;
                    }
                }
                Err(_) => return,
            }
        }
    }
}

/// Returns the error for a peer that closes the connection in the middle of a frame.
fn closed_within_frame() -> ConnectionError {
    io::Error::from(io::ErrorKind::UnexpectedEof).into()
}
