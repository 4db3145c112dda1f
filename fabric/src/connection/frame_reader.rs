//! Reads frames: headers and bodies through a small buffer, payloads through memory that stays in the near caches.

use std::cell::RefCell;
use std::io::{self, IoSliceMut};
use std::iter;
use std::time::{Duration, Instant};

use hearth_proto::frame::{Body, Header};
use hearth_proto::limits::{FRAME_HEADER_BYTES, YIELD_BYTES};

use super::error::ConnectionError;
use super::io::ReadHalf;
use super::timeouts::transfer_time_max;
use crate::copy_crc32;
use crate::session::IncomingBlock;

/// Bytes that a connection reads ahead of the current frame.
const READ_AHEAD_BYTES: usize = 16 << 10;

const _: () = assert!(FRAME_HEADER_BYTES < READ_AHEAD_BYTES);

/// Payload bytes that one system call reads.
const COPY_BUFFER_BYTES: usize = 256 << 10;

thread_local! {
    /// Payloads are read into this buffer and copied from there while their checksum is computed. Reading them into the
    /// caller's buffer and computing the checksum there takes longer, because no cache holds that memory
    /// (`bench/results/fabric.md`).
    static COPY_BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; COPY_BUFFER_BYTES].into());
}

/// The reading half of a connection.
pub(super) struct FrameReader<I> {
    socket: I,
    /// Bytes `start..end` were read and not yet used. It grows only for the body of the current frame, whose length the
    /// kind of the frame limits.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    /// Payload bytes of the current frame that were not yet read.
    payload_left: usize,
    /// When the whole payload must have arrived, once the reader has waited for it.
    payload_deadline: Option<Instant>,
    /// Payload bytes read since the task last yielded.
    bytes_since_yield: usize,
    stall: Duration,
}

/// Destination of a payload, of exactly its length.
pub(super) trait PayloadBuffer {
    /// Passes everything behind the first `filled` bytes to `write`, piece by piece. `None` if the destination was
    /// revoked.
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

/// Copies `bytes` behind the first `filled` bytes of `target`, whose checksum is `crc32`, and returns the checksum of
/// all of them. `None` if the destination was revoked.
fn copy_to(
    crc32: u32,
    target: &mut (impl PayloadBuffer + ?Sized),
    filled: usize,
    mut bytes: &[u8],
) -> Option<u32> {
    target.write(filled, |pieces| {
        let mut crc32 = crc32;
        while !bytes.is_empty()
            && let Some(piece) = pieces.next()
        {
            let (fitting, rest) = bytes.split_at(piece.len().min(bytes.len()));
            crc32 = copy_crc32::copy(crc32, &mut piece[..fitting.len()], fitting);
            bytes = rest;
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

    /// Reads the next header and body. The caller then reads the payload, if there is one. `idle` limits the wait for
    /// the first byte.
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
        if self.start == self.end && self.buffer.len() > READ_AHEAD_BYTES {
            // A thousand connections must not each keep the memory of one long body.
            self.buffer.truncate(READ_AHEAD_BYTES);
            self.buffer.shrink_to_fit();
            (self.start, self.end) = (0, 0);
        }
        (self.payload_left, self.payload_deadline) = (header.payload_len as usize, None);
        Ok((header, body))
    }

    /// Whether the next header and body are in the buffer.
    pub(super) fn has_frame(&self) -> bool {
        let read = &self.buffer[self.start..self.end];
        let header = read.split_first_chunk().map(|(head, _)| Header::decode(head));
        match header {
            Some(Ok(header)) => read.len() >= FRAME_HEADER_BYTES + header.body_len as usize,
            // `read_frame` reports the error.
            Some(Err(_)) => true,
            None => false,
        }
    }

    /// Waits until `len` bytes are in the buffer.
    async fn fill_buffer(&mut self, len: usize, idle: Option<Duration>) -> Result<(), ConnectionError> {
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
        }
        if self.start + len > self.buffer.len() {
            self.buffer.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        let mut until = None;
        while self.end - self.start < len {
            // The buffer grows with the bytes that arrive, so that a header alone occupies no memory.
            if self.end == self.buffer.len() {
                self.buffer.resize(len.min(4 * self.end), 0);
            }
            match self.socket.try_read(&mut self.buffer[self.end..]) {
                Ok(0) => return Err(self.closed()),
                Ok(count) => self.end += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && self.end > self.start => {
                    // All bytes must arrive within one timeout, not each within its own.
                    let until = *until.get_or_insert_with(|| Instant::now() + self.stall);
                    self.readable_by(until).await?;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => match idle {
                    None => self.socket.readable().await?,
                    Some(idle) => tokio::time::timeout(idle, self.socket.readable())
                        .await
                        .map_err(|_| ConnectionError::Idle)??,
                },
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Returns the error for a connection that was closed between two frames, or in the middle of one.
    fn closed(&self) -> ConnectionError {
        if self.end == self.start {
            ConnectionError::Closed
        } else {
            io::Error::from(io::ErrorKind::UnexpectedEof).into()
        }
    }

    /// Reads the payload of the current frame into `target` and returns its crc32. `None` if the deadline has passed or
    /// the target was revoked; [`FrameReader::skip_payload`] then reads the rest. `on_progress` receives the bytes of each
    /// system call.
    ///
    /// Bytes behind the payload that arrive with the same system call go to the buffer, so that the next header needs
    /// no call of its own.
    pub(super) async fn read_payload(
        &mut self,
        target: &mut (impl PayloadBuffer + ?Sized),
        deadline: Instant,
        mut on_progress: impl FnMut(usize),
    ) -> Result<Option<u32>, ConnectionError> {
        let len = self.payload_left;
        let buffered = len.min(self.end - self.start);
        let mut checksum = copy_to(0, target, 0, &self.buffer[self.start..self.start + buffered]);
        self.start += buffered;
        self.payload_left -= buffered;
        while let Some(crc32) = checksum
            && self.payload_left > 0
        {
            match self.copy_available(crc32, target, len - self.payload_left) {
                Ok((0, _)) => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
                Ok((count, new_checksum)) => {
                    checksum = new_checksum;
                    on_progress(count);
                    self.yield_if_due(count).await;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let until = self.next_payload_deadline();
                    if until < deadline {
                        self.readable_by(until).await?;
                    } else {
                        match self.readable_by(deadline).await {
                            Err(ConnectionError::Stalled) => return Ok(None),
                            ready => ready?,
                        }
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(checksum)
    }

    /// Copies the available part of a payload whose first `filled` bytes have the checksum `crc32`. Returns its length
    /// and the checksum including it.
    fn copy_available(
        &mut self,
        crc32: u32,
        target: &mut (impl PayloadBuffer + ?Sized),
        filled: usize,
    ) -> io::Result<(usize, Option<u32>)> {
        COPY_BUFFER.with_borrow_mut(|copy_buffer| {
            let copy_buffer = &mut copy_buffer[..self.payload_left.min(COPY_BUFFER_BYTES)];
            let ahead = if copy_buffer.len() == self.payload_left { READ_AHEAD_BYTES } else { 0 };
            let behind = &mut self.buffer[..ahead];
            let count = self
                .socket
                .try_read_vectored(&mut [IoSliceMut::new(copy_buffer), IoSliceMut::new(behind)])?;
            let taken = count.min(copy_buffer.len());
            self.payload_left -= taken;
            (self.start, self.end) = (0, count - taken);
            Ok((taken, copy_to(crc32, target, filled, &copy_buffer[..taken])))
        })
    }

    /// Reads the rest of the current payload and discards it.
    pub(super) async fn skip_payload(&mut self) -> Result<(), ConnectionError> {
        loop {
            let taken = self.payload_left.min(self.end - self.start);
            self.start += taken;
            self.payload_left -= taken;
            if self.payload_left == 0 {
                return Ok(());
            }
            (self.start, self.end) = (0, 0);
            match self.socket.try_read(&mut self.buffer) {
                Ok(0) => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
                Ok(count) => {
                    self.end = count;
                    self.yield_if_due(count).await;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let until = self.next_payload_deadline();
                    self.readable_by(until).await?;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Yields after every [`YIELD_BYTES`]. The socket of a fast peer always has data, so that callers whose deadline
    /// has passed would wait for this task.
    async fn yield_if_due(&mut self, taken: usize) {
        self.bytes_since_yield += taken;
        if self.bytes_since_yield >= YIELD_BYTES {
            self.bytes_since_yield = 0;
            tokio::task::yield_now().await;
        }
    }

    /// Returns until when the peer must have sent more of the payload: within the stall timeout, and within the time
    /// for the whole payload.
    fn next_payload_deadline(&mut self) -> Instant {
        let now = Instant::now();
        let all = transfer_time_max(self.stall, self.payload_left);
        (*self.payload_deadline.get_or_insert(now + all)).min(now + self.stall)
    }

    /// Waits until the socket is readable. After `until` it fails even if there is data, because a peer that sends few
    /// bytes at a time always has some.
    async fn readable_by(&self, until: Instant) -> Result<(), ConnectionError> {
        if until <= Instant::now() {
            return Err(ConnectionError::Stalled);
        }
        let ready = tokio::time::timeout_at(until.into(), self.socket.readable()).await;
        ready.map_err(|_| ConnectionError::Stalled)?.map_err(Into::into)
    }

    /// Reads and discards data until the peer closes. Closing this end with unread data could discard the last frame
    /// before the peer has read it. Returns false if the peer does not close in time.
    pub(super) async fn linger(&mut self, timeout: Duration) -> bool {
        let drained = async {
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
        };
        tokio::time::timeout(timeout, drained).await.is_ok()
    }
}
