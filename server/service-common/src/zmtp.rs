//! The parts of ZMTP 3.0, ZeroMQ's wire protocol, that KV events need: SUB and DEALER sockets as a client.
//!
//! The peer is not trusted: memory is only allocated for bytes that have arrived, and messages have a
//! size limit. This control over memory is the reason not to use a ZeroMQ library. One socket is one
//! connection and does not reconnect.
//!
//! *Source*: <https://rfc.zeromq.org/spec/23/>.

use std::io;
use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use hearth_proto::limits::{EVENT_BATCH_BYTES_MAX, STALL_TIMEOUT, TRANSFER_BYTES_PER_SECOND_MIN};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};

use crate::{BudgetPermit, MemoryBudget};

/// Timeout for connecting to a publisher, including the handshake. A stopped process keeps its port open, but never completes
/// the handshake.
pub const PUBLISHER_CONNECT_MS: u64 = 2_000;
/// Time after which a silent publisher's port is probed, and after which an unreachable one counts as restarted.
pub const PUBLISHER_IDLE_MS: u64 = 10_000;
/// Largest number of parts in a message. Engines send up to three, and replays add an empty one.
const PARTS_MAX: usize = 8;
/// Largest message from an engine: a batch with its topic and sequence number.
const MESSAGE_BYTES_MAX: usize = EVENT_BATCH_BYTES_MAX + 4096;

/// Size up to which a message needs no budget, and the largest command. Thousands of publishers may each send one.
const SMALL_MESSAGE_BYTES: usize = 32 << 10;
/// Size above which a message uses another budget, so that a few large ones cannot displace the usual ones.
const LARGE_MESSAGE_BYTES: usize = 1 << 20;
/// Limits on the messages being received or applied, across all publishers.
const USUAL_MESSAGES_BYTES_MAX: usize = 128 << 20;
const LARGE_MESSAGES_BYTES_MAX: usize = 256 << 20;
/// Buffer space for one read.
const READ_BYTES: usize = 16 << 10;

const GREETING_BYTES: usize = 64;
/// Offsets of the signature's first and last bytes in a greeting. The bytes between them are padding.
const SIGNATURE_START: usize = 0;
const SIGNATURE_END: usize = 9;
/// Position of the major version in a greeting.
const MAJOR_VERSION: usize = 10;
/// The place of the security mechanism's name in a greeting. Zeros follow a shorter name.
const MECHANISM: Range<usize> = 12..32;

/// Flag for a frame that is not the last part in its message.
const MORE: u8 = 1;
/// Flag for a frame whose length has eight bytes instead of one.
const LONG: u8 = 2;
/// Flag for a frame that is a command rather than a message part.
const COMMAND: u8 = 4;
/// Size of a frame's flags and length field without the [`LONG`] flag.
const SHORT_HEAD_BYTES: usize = 2;
/// Size of a frame's flags and length field with the [`LONG`] flag.
const LONG_HEAD_BYTES: usize = 9;

static USUAL_MESSAGES: LazyLock<MemoryBudget> = LazyLock::new(|| MemoryBudget::new(USUAL_MESSAGES_BYTES_MAX));
static LARGE_MESSAGES: LazyLock<MemoryBudget> = LazyLock::new(|| MemoryBudget::new(LARGE_MESSAGES_BYTES_MAX));

/// Why a connection failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum ZmtpError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the peer closed the connection")]
    Closed,
    #[error("the peer did not respond in time")]
    Timeout,
    #[error("the peer does not support ZMTP 3 without authentication")]
    Greeting,
    #[error("the peer refused the connection: {0}")]
    Refused(String),
    #[error("the peer sent a message that is too long or has too many parts")]
    TooLong,
    #[error("too many large messages arrive at the same time")]
    Overloaded,
    #[error("the peer sent an invalid frame")]
    InvalidFrame,
}

/// A ZMTP connection.
pub struct ZmtpSocket {
    stream: TcpStream,
    received: BytesMut,
    /// Parts of an incomplete message.
    parts: Vec<Bytes>,
    /// Memory for the current message, unless it is small.
    memory: Option<BudgetPermit>,
    /// Size of the current message so far, including the whole part that is arriving.
    announced_bytes: usize,
    /// When the socket first waited for the rest of the current message or command. [`Self::message_deadline`] counts
    /// from this time.
    waiting_since: Option<Instant>,
    /// Replies to commands that were not sent yet.
    replies: BytesMut,
}

/// A received frame.
struct Frame {
    flags: u8,
    body: Bytes,
}

/// The fields that precede the body of a frame.
#[derive(Clone, Copy)]
struct FrameHead {
    flags: u8,
    head_bytes: usize,
    body_bytes: usize,
}

impl ZmtpSocket {
    /// Connects to a publisher at `host:port` and subscribes to all topics.
    ///
    /// # Errors
    /// [`ZmtpError`], within `PUBLISHER_CONNECT_MS`.
    pub async fn connect_subscriber(authority: &str) -> Result<Self, ZmtpError> {
        let mut socket = Self::connect(authority, "SUB").await?;
        // Before version 3.1, a subscription is a message that consists of a 1 and the topic.
        socket.send(&[&[1]]).await?;
        Ok(socket)
    }

    /// Connects to a ROUTER socket at `host:port`, to send requests.
    ///
    /// # Errors
    /// As for [`Self::connect_subscriber`].
    pub async fn connect_dealer(authority: &str) -> Result<Self, ZmtpError> {
        Self::connect(authority, "DEALER").await
    }

    async fn connect(authority: &str, socket_type: &str) -> Result<Self, ZmtpError> {
        let handshake = async {
            let stream = TcpStream::connect(authority).await?;
            let mut socket = Self::new(stream)?;
            socket.greet().await?;
            socket.send_ready(socket_type).await?;
            socket.receive_ready().await?;
            Ok(socket)
        };
        match timeout(Duration::from_millis(PUBLISHER_CONNECT_MS), handshake).await {
            Ok(result) => result,
            Err(_) => Err(ZmtpError::Timeout),
        }
    }

    fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        // A subscriber only reads, so without keep-alive it would not notice that the publisher is gone.
        let idle_timeout = Duration::from_millis(PUBLISHER_IDLE_MS);
        SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(idle_timeout))?;
        Ok(Self {
            stream,
            received: BytesMut::new(),
            parts: Vec::new(),
            memory: None,
            announced_bytes: 0,
            waiting_since: None,
            replies: BytesMut::new(),
        })
    }

    /// Exchanges greetings, and checks that the peer supports version 3 without authentication.
    async fn greet(&mut self) -> Result<(), ZmtpError> {
        let mut greeting = [0; GREETING_BYTES];
        greeting[SIGNATURE_START] = 0xff;
        greeting[SIGNATURE_END] = 0x7f;
        greeting[MAJOR_VERSION] = 3;
        greeting[MECHANISM][..4].copy_from_slice(b"NULL");
        self.stream.write_all(&greeting).await?;

        while self.received.len() < GREETING_BYTES {
            self.read().await?;
        }
        let peer_greeting = self.received.split_to(GREETING_BYTES);
        let has_signature = peer_greeting[SIGNATURE_START] == 0xff && peer_greeting[SIGNATURE_END] & 1 == 1;
        let supports_version = peer_greeting[MAJOR_VERSION] >= greeting[MAJOR_VERSION];
        let has_same_mechanism = peer_greeting[MECHANISM] == greeting[MECHANISM];
        if !(has_signature && supports_version && has_same_mechanism) {
            return Err(ZmtpError::Greeting);
        }
        Ok(())
    }

    /// Sends the READY command, which states the type of this socket.
    async fn send_ready(&mut self, socket_type: &str) -> Result<(), ZmtpError> {
        let mut ready = BytesMut::new();
        put_name(&mut ready, "READY");
        put_name(&mut ready, "Socket-Type");
        ready.put_u32(socket_type.len() as u32);
        ready.put_slice(socket_type.as_bytes());
        Ok(self.stream.write_all(&encode_frame(COMMAND, &ready)).await?)
    }

    /// Waits for the peer's READY command, which completes the handshake. Fails if the peer sends ERROR or a message instead,
    /// and skips other commands.
    async fn receive_ready(&mut self) -> Result<(), ZmtpError> {
        loop {
            let Frame { flags, body } = self.read_frame().await?;
            if flags & COMMAND == 0 {
                return Err(ZmtpError::InvalidFrame);
            }
            match split_command(&body) {
                Some((b"READY", _)) => {
                    // The wait for this command must not count towards the deadline of the first message.
                    self.waiting_since = None;
                    return Ok(());
                }
                Some((b"ERROR", data)) => {
                    // The reason follows one byte with its length, as the name of a command does, so the same function
                    // splits it off.
                    let (reason, _) = split_command(data).unwrap_or_default();
                    return Err(ZmtpError::Refused(String::from_utf8_lossy(reason).into_owned()));
                }
                _ => {}
            }
        }
    }

    /// Sends a message.
    pub async fn send(&mut self, parts: &[&[u8]]) -> Result<(), ZmtpError> {
        let mut message = BytesMut::new();
        for (index, part) in parts.iter().enumerate() {
            let more = if index + 1 < parts.len() { MORE } else { 0 };
            message.put_slice(&encode_frame(more, part));
        }
        self.flush_replies().await?;
        Ok(self.stream.write_all(&message).await?)
    }

    /// Receives the parts of the next message.
    ///
    /// *Cancel safety*: received parts are kept for the next call.
    pub async fn recv(&mut self) -> Result<Vec<Bytes>, ZmtpError> {
        loop {
            self.flush_replies().await?;
            let Frame { flags, body } = self.read_frame().await?;
            if flags & COMMAND != 0 {
                self.answer_ping(&body);
                // A command between message parts does not extend the message's deadline.
                if self.parts.is_empty() {
                    self.waiting_since = None;
                }
                continue;
            }

            self.parts.push(body);
            if flags & MORE == 0 {
                // The message is complete. The next one has its own size and its own deadline.
                self.announced_bytes = 0;
                self.waiting_since = None;
                return Ok(std::mem::take(&mut self.parts));
            }
        }
    }

    /// Prepares a PONG if the command is a PING. Other commands need no reply.
    fn answer_ping(&mut self, command: &[u8]) {
        let Some((b"PING", ping)) = split_command(command) else { return };
        // The data has a TTL of two bytes and a context, which the PONG repeats.
        let context = ping.get(2..).unwrap_or_default();
        let mut pong = BytesMut::new();
        put_name(&mut pong, "PONG");
        pong.put_slice(context);
        self.replies = encode_frame(COMMAND, &pong);
    }

    /// Takes the memory permit for the message that [`Self::recv`] returned last; `None` for a small message. The caller
    /// keeps the permit as long as the message, so that the message counts against its budget.
    pub fn take_memory(&mut self) -> Option<BudgetPermit> {
        self.memory.take()
    }

    /// Sends the replies to commands. What a cancelled call has not written stays in `replies`.
    async fn flush_replies(&mut self) -> io::Result<()> {
        while self.replies.has_remaining() {
            self.stream.write_buf(&mut self.replies).await?;
        }
        Ok(())
    }

    /// Reads the next complete frame.
    async fn read_frame(&mut self) -> Result<Frame, ZmtpError> {
        loop {
            if let Some(head) = parse_head(&self.received)? {
                // The limits are checked before the body arrives, so that it takes no memory beyond them.
                if head.flags & COMMAND == 0 {
                    self.admit_part(head.body_bytes)?;
                } else if head.body_bytes > SMALL_MESSAGE_BYTES {
                    return Err(ZmtpError::TooLong);
                }
                if self.received.len() >= head.head_bytes + head.body_bytes {
                    return Ok(Frame { flags: head.flags, body: self.take_body(head) });
                }
            }
            self.read().await?;
        }
    }

    /// Checks the limits for the next part of a message, and takes memory for all its parts. The call is repeated while
    /// the part arrives, and takes the memory only the first time.
    fn admit_part(&mut self, part_bytes: usize) -> Result<(), ZmtpError> {
        let earlier_bytes: usize = self.parts.iter().map(Bytes::len).sum();
        debug_assert!(earlier_bytes <= MESSAGE_BYTES_MAX, "each earlier part was admitted (INV-BOUND)");
        if part_bytes > MESSAGE_BYTES_MAX - earlier_bytes || self.parts.len() >= PARTS_MAX {
            return Err(ZmtpError::TooLong);
        }

        let message_bytes = earlier_bytes + part_bytes;
        let has_grown = message_bytes > self.announced_bytes;
        if has_grown && message_bytes > SMALL_MESSAGE_BYTES {
            let budget = if message_bytes > LARGE_MESSAGE_BYTES { &LARGE_MESSAGES } else { &USUAL_MESSAGES };
            let permit = budget.try_acquire(message_bytes).ok_or(ZmtpError::Overloaded)?;
            self.memory = Some(permit);
        }
        self.announced_bytes = message_bytes;
        Ok(())
    }

    /// Removes the first frame from the buffer, and returns its body.
    fn take_body(&mut self, head: FrameHead) -> Bytes {
        let start = head.head_bytes;
        let end = start + head.body_bytes;
        if head.body_bytes > SMALL_MESSAGE_BYTES {
            // A large body takes the buffer with it, so that the socket does not keep that memory.
            let rest = BytesMut::from(&self.received[end..]);
            let buffer = std::mem::replace(&mut self.received, rest);
            return buffer.freeze().slice(start..end);
        }
        // A small body is copied, so that it does not keep the whole buffer in memory.
        let body = Bytes::copy_from_slice(&self.received[start..end]);
        self.received.advance(end);
        body
    }

    /// Appends the next bytes from the peer to the buffer. Only the wait for the rest of a message has a deadline.
    async fn read(&mut self) -> Result<(), ZmtpError> {
        if self.received.is_empty() && self.received.capacity() > 2 * READ_BYTES {
            // Free a large buffer after use. There may be a thousand idle engines.
            self.received = BytesMut::new();
        }
        self.received.reserve(READ_BYTES);

        let deadline = self.message_deadline();
        // The read is limited, because it may include the start of the next frame, for which no budget has granted
        // memory yet.
        let mut space = (&mut self.received).limit(READ_BYTES);
        let reading = self.stream.read_buf(&mut space);
        let read_result = match deadline {
            Some(deadline) => timeout_at(deadline, reading).await.map_err(|_| ZmtpError::Timeout)?,
            None => reading.await,
        };
        let read_bytes = read_result?;
        if read_bytes == 0 {
            return Err(ZmtpError::Closed);
        }
        Ok(())
    }

    /// Returns the time by which the current message must be complete, counted from the first call for this message.
    /// `None` between messages.
    fn message_deadline(&mut self) -> Option<Instant> {
        if self.received.is_empty() && self.parts.is_empty() {
            return None;
        }
        let transfer_ms = self.announced_bytes as u64 * 1_000 / TRANSFER_BYTES_PER_SECOND_MIN;
        let waiting_since = *self.waiting_since.get_or_insert_with(Instant::now);
        Some(waiting_since + STALL_TIMEOUT + Duration::from_millis(transfer_ms))
    }
}

/// Parses the head of the first frame. `None` if it is incomplete.
fn parse_head(received: &[u8]) -> Result<Option<FrameHead>, ZmtpError> {
    let Some((&flags, rest)) = received.split_first() else { return Ok(None) };
    if flags & !(MORE | LONG | COMMAND) != 0 {
        return Err(ZmtpError::InvalidFrame);
    }
    if flags & LONG == 0 {
        let Some(&len) = rest.first() else { return Ok(None) };
        return Ok(Some(FrameHead { flags, head_bytes: SHORT_HEAD_BYTES, body_bytes: usize::from(len) }));
    }
    let Some(len) = rest.first_chunk() else { return Ok(None) };
    let body_bytes = usize::try_from(u64::from_be_bytes(*len)).map_err(|_| ZmtpError::TooLong)?;
    Ok(Some(FrameHead { flags, head_bytes: LONG_HEAD_BYTES, body_bytes }))
}

fn encode_frame(flags: u8, body: &[u8]) -> BytesMut {
    let mut frame = BytesMut::with_capacity(LONG_HEAD_BYTES + body.len());
    match u8::try_from(body.len()) {
        Ok(len) => frame.put_slice(&[flags, len]),
        Err(_) => {
            frame.put_u8(flags | LONG);
            frame.put_u64(body.len() as u64);
        }
    }
    frame.put_slice(body);
    frame
}

/// Appends the name of a command or a property, after one byte with its length.
fn put_name(command: &mut BytesMut, name: &str) {
    command.put_u8(name.len() as u8);
    command.put_slice(name.as_bytes());
}

/// Splits the body of a command into its name and its data.
fn split_command(body: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&len, rest) = body.split_first()?;
    rest.split_at_checked(usize::from(len))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a fake engine that sends the given bytes one at a time.
    async fn fake_engine(sent: Vec<u8>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the listener is bound").to_string();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("the socket connects");
            for byte in sent {
                stream.write_all(&[byte]).await.expect("the socket reads");
            }
            // Read until the socket under test disconnects.
            let _ = stream.read_to_end(&mut Vec::new()).await;
        });
        address
    }

    fn greeting() -> Vec<u8> {
        let mut greeting = [0; GREETING_BYTES];
        (greeting[0], greeting[9], greeting[10], greeting[11]) = (0xff, 0x7f, 3, 1);
        greeting[12..16].copy_from_slice(b"NULL");
        let mut ready = BytesMut::new();
        put_name(&mut ready, "READY");
        [&greeting[..], &encode_frame(COMMAND, &ready)].concat()
    }

    #[tokio::test]
    async fn messages_are_complete_in_any_split() {
        let long = vec![7; 300];
        let ping = encode_frame(COMMAND, b"\x04PING\0\0hi");
        let sent = [
            &greeting()[..],
            &encode_frame(MORE, b"topic"),
            &ping,
            &encode_frame(0, &long),
            &encode_frame(0, b""),
        ]
        .concat();
        let mut socket =
            ZmtpSocket::connect_subscriber(&fake_engine(sent).await).await.expect("the handshake succeeds");
        // A cancelled call loses no data.
        let first = loop {
            if let Ok(message) = timeout(Duration::from_micros(50), socket.recv()).await {
                break message.expect("a message");
            }
        };
        assert_eq!(first, [&b"topic"[..], &long]);
        assert_eq!(socket.recv().await.expect("a message"), [&b""[..]]);
    }

    #[tokio::test]
    async fn oversized_messages_are_refused_before_they_arrive() {
        let endless = [&[LONG][..], &(1_u64 << 62).to_be_bytes()].concat();
        let parts = encode_frame(MORE, b"").repeat(PARTS_MAX + 1);
        let longer: Vec<u8> = [&[LONG][..], &(MESSAGE_BYTES_MAX as u64 + 1).to_be_bytes()].concat();
        for sent in [endless, parts, longer] {
            let address = fake_engine([greeting(), sent].concat()).await;
            let mut socket = ZmtpSocket::connect_dealer(&address).await.expect("the handshake succeeds");
            assert!(matches!(socket.recv().await, Err(ZmtpError::TooLong)));
        }
    }

    /// Returns a socket that has received `sent`, and its peer.
    async fn socket_with(sent: &[u8]) -> (ZmtpSocket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let peer = TcpStream::connect(listener.local_addr().expect("bound")).await.expect("it connects");
        let (stream, _) = listener.accept().await.expect("the socket connects");
        let mut socket = ZmtpSocket::new(stream).expect("a socket");
        socket.received.put_slice(sent);
        (socket, peer)
    }

    #[tokio::test]
    async fn small_parts_count_together() {
        let part = |flags| encode_frame(flags, &vec![0; SMALL_MESSAGE_BYTES]);
        let (mut socket, _peer) = socket_with(&[part(MORE), part(0), part(0)].concat()).await;
        for needs_budget in [true, false] {
            socket.recv().await.expect("a message");
            assert_eq!(socket.take_memory().is_some(), needs_budget);
        }
    }

    #[tokio::test]
    async fn the_socket_does_not_keep_the_buffer_of_a_large_message() {
        let (mut socket, _peer) =
            socket_with(&[&encode_frame(0, &vec![0; LARGE_MESSAGE_BYTES])[..], &[0]].concat()).await;
        drop(socket.recv().await.expect("a message"));
        assert!(!socket.received.try_reclaim(SMALL_MESSAGE_BYTES));
    }

    #[tokio::test]
    async fn single_bytes_do_not_extend_the_deadline_of_a_message() {
        let (mut socket, mut peer) = socket_with(&[0, 200]).await;
        socket.waiting_since = Some(Instant::now() - 2 * STALL_TIMEOUT);
        peer.write_all(&[0]).await.expect("the socket is open");
        let received = timeout(STALL_TIMEOUT / 2, socket.recv()).await;
        assert!(matches!(received, Ok(Err(ZmtpError::Timeout))));
    }

    #[tokio::test]
    async fn the_reason_of_a_refusal_is_short() {
        let error = [&b"\x05ERROR\x02no"[..], &[b'x'; 1_000]].concat();
        let (mut socket, _peer) = socket_with(&encode_frame(COMMAND, &error)).await;
        assert!(matches!(socket.receive_ready().await, Err(ZmtpError::Refused(why)) if why == "no"));
    }

    #[tokio::test]
    async fn other_protocols_are_refused() {
        let web = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".to_vec();
        assert!(matches!(
            ZmtpSocket::connect_subscriber(&fake_engine(web).await).await,
            Err(ZmtpError::Greeting)
        ));
        let mut curve = greeting();
        curve[12..17].copy_from_slice(b"CURVE");
        assert!(matches!(
            ZmtpSocket::connect_subscriber(&fake_engine(curve).await).await,
            Err(ZmtpError::Greeting)
        ));
    }
}
