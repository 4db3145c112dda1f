//! HTTP bodies whose memory is charged to their connection.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::BoxError;
use axum::body::{Body, Bytes};
use hearth_fabric::{ConnectionSlot, HeldBytes};
use hearth_proto::limits::{GRPC_MESSAGE_BYTES_MAX, STALL_TIMEOUT};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Sleep, sleep};
use tonic::Status;

use super::message_limits::MessageLimits;

/// Memory that is charged for each request in addition to its body.
const REQUEST_BYTES: usize = 16 << 10;
/// Factor by which the memory charged for a body exceeds its length, because decoded values are larger than their
/// encoding.
const BODY_FACTOR: usize = 4;
/// Memory charged per decoded message field, even an empty one.
const FIELD_BYTES: usize = 64;
/// Bytes before each message of a gRPC call: a flag, and the length.
const PREFIX_BYTES: usize = 5;
/// The gRPC calls whose callers send a stream of messages.
const STREAMING_CALLS: [&str; 3] = [
    "/hearth.v1.Cluster/ProposeCommandsInOrder",
    "/hearth.v1.Raft/StreamEntries",
    "/hearth.v1.Raft/InstallSnapshot",
];

/// How the application reads a body. The caller cannot choose this with a header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyKind {
    /// The application keeps the body until it has responded.
    Plain,
    /// The application limits the bodies that it has read, so the body counts only while it arrives.
    HandedOver,
    /// A gRPC message. tonic keeps it until the body ends, whatever follows it.
    Message,
    /// gRPC messages, which the application processes one by one. The caller may pause between two of them.
    MessageStream,
}

impl BodyKind {
    /// Returns the body kind for a gRPC call.
    pub(super) fn of_call(path: &str) -> Self {
        if STREAMING_CALLS.contains(&path) { Self::MessageStream } else { Self::Message }
    }
}

/// One request's memory, which is charged to its connection until the last response chunk is sent.
pub(super) struct RequestMemory {
    slot: Arc<ConnectionSlot>,
    _request: HeldBytes,
    body: Mutex<HeldBytes>,
}

impl RequestMemory {
    /// Charges the fixed memory of one request to the connection `slot`, until the last reference to the result is
    /// dropped.
    pub(super) fn new(slot: Arc<ConnectionSlot>) -> Arc<Self> {
        Arc::new(Self { _request: slot.hold(REQUEST_BYTES), body: Mutex::new(slot.hold(0)), slot })
    }

    fn body(&self) -> MutexGuard<'_, HeldBytes> {
        self.body.lock()
    }
}

/// The body of a request. It fails if the peer stalls within it.
pub(super) struct MeteredBody<B> {
    inner: B,
    kind: BodyKind,
    memory: Arc<RequestMemory>,
    message: MessageMeter,
    /// The buffer of tonic, which grows when a message is announced and does not shrink.
    buffer: HeldBytes,
    buffer_bytes: usize,
    /// The [`STALL_TIMEOUT`] timer. It runs while the application waits for the rest of a body or message.
    stall: Option<Pin<Box<Sleep>>>,
}

/// Finds the messages in the body of a gRPC call.
#[derive(Default)]
struct MessageMeter {
    /// The part of the next message's prefix that has arrived.
    prefix: Vec<u8>,
    /// Bytes of the current message that have not arrived yet.
    missing_bytes: usize,
    limits: Option<MessageLimits>,
    /// Fields that have arrived and whose memory does not count yet.
    new_fields: usize,
}

impl<B> MeteredBody<B> {
    pub(super) fn new(
        inner: B,
        kind: BodyKind,
        limits: Option<MessageLimits>,
        memory: Arc<RequestMemory>,
    ) -> Self {
        let message = MessageMeter { limits, ..MessageMeter::default() };
        let buffer = memory.slot.hold(0);
        Self { inner, kind, memory, message, buffer, buffer_bytes: 0, stall: None }
    }

    /// Charges the connection for the memory that a received part of the body will occupy, also after decoding. For gRPC
    /// that includes the buffer that tonic reserves as soon as a message's length has arrived. Fails if a gRPC message
    /// exceeds its limits.
    fn charge(&mut self, data: &[u8]) -> Result<(), Status> {
        self.memory.slot.record_activity();
        let mut body = self.memory.body();
        let announced_bytes = match self.kind {
            BodyKind::Message | BodyKind::MessageStream => self.message.read_part(data)?,
            BodyKind::Plain | BodyKind::HandedOver => None,
        };
        if let Some(announced_bytes) = announced_bytes {
            if self.kind == BodyKind::MessageStream {
                // The application has processed the previous message.
                body.clear();
            }
            self.buffer.grow(announced_bytes.saturating_sub(self.buffer_bytes));
            self.buffer_bytes = self.buffer_bytes.max(announced_bytes);
        }

        let new_fields = std::mem::take(&mut self.message.new_fields);
        // An application that takes the body over accounts for the decoded values itself.
        let factor = if self.kind == BodyKind::HandedOver { 1 } else { BODY_FACTOR };
        body.grow(data.len() * factor + new_fields * FIELD_BYTES);
        Ok(())
    }

    /// Runs the stall timer while the body has no data, and returns an error once the peer has sent nothing for
    /// [`STALL_TIMEOUT`]. A stream may pause indefinitely between messages, and the charge for its previous message is then
    /// released.
    fn poll_stall(&mut self, context: &mut Context<'_>) -> Poll<BoxError> {
        let is_between_messages = self.kind == BodyKind::MessageStream && !self.message.is_incomplete();
        if is_between_messages {
            // The application waits for the next message, so it has processed the previous one.
            self.memory.body().clear();
            return Poll::Pending;
        }

        let stall = self.stall.get_or_insert_with(|| Box::pin(sleep(STALL_TIMEOUT)));
        ready!(stall.as_mut().poll(context));
        let seconds = STALL_TIMEOUT.as_secs();
        Poll::Ready(format!("the client sent nothing for {seconds} s during a request").into())
    }
}

impl<B> Drop for MeteredBody<B> {
    fn drop(&mut self) {
        if self.kind == BodyKind::HandedOver {
            self.memory.body().clear();
        }
    }
}

impl MessageMeter {
    /// Tracks gRPC message boundaries through the next body chunk. Fails if a message exceeds the limits.
    ///
    /// If messages start in this chunk, returns the last one's length, because tonic reserves memory for a whole message as
    /// soon as it starts.
    fn read_part(&mut self, mut data: &[u8]) -> Result<Option<usize>, Status> {
        let mut announced_bytes = None;
        while !data.is_empty() {
            if self.missing_bytes > 0 {
                data = self.read_message(data)?;
                continue;
            }

            data = self.read_prefix(data);
            if self.prefix.len() == PREFIX_BYTES {
                let message_bytes = self.begin_message()?;
                // tonic refuses a longer message without reserving memory for it.
                let reserved_bytes = if message_bytes > GRPC_MESSAGE_BYTES_MAX { 0 } else { message_bytes };
                announced_bytes = Some(reserved_bytes);
            }
        }
        Ok(announced_bytes)
    }

    /// Consumes the missing bytes of the next message's prefix (a flag and the length) from the front of `data`, and returns
    /// the remainder.
    fn read_prefix<'a>(&mut self, data: &'a [u8]) -> &'a [u8] {
        let missing_bytes = PREFIX_BYTES - self.prefix.len();
        let (part, rest) = data.split_at(missing_bytes.min(data.len()));
        self.prefix.extend_from_slice(part);
        rest
    }

    /// Takes the length of the next message from its complete prefix, and returns it. Fails if the length exceeds the
    /// limit.
    fn begin_message(&mut self) -> Result<usize, Status> {
        let length =
            self.prefix[1..].try_into().expect("a complete prefix has a flag and four bytes of length");
        self.missing_bytes = u32::from_be_bytes(length) as usize;
        self.prefix.clear();
        if let Some(limits) = &mut self.limits {
            limits.begin(self.missing_bytes)?;
        }
        Ok(self.missing_bytes)
    }

    /// Consumes the bytes at the front of `data` that belong to the current message, counts their fields, and returns the
    /// remainder. Fails if the message has too many fields or is invalid.
    fn read_message<'a>(&mut self, data: &'a [u8]) -> Result<&'a [u8], Status> {
        let (part, rest) = data.split_at(self.missing_bytes.min(data.len()));
        if let Some(limits) = &mut self.limits {
            self.new_fields += limits.read(part)?;
        }
        self.missing_bytes -= part.len();
        Ok(rest)
    }

    /// Whether only a part of a message has arrived.
    fn is_incomplete(&self) -> bool {
        self.missing_bytes > 0 || !self.prefix.is_empty()
    }
}

impl<B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin> HttpBody for MeteredBody<B> {
    type Data = Bytes;
    type Error = BoxError;

    /// Returns the next frame of the request, and charges its memory to the connection. Fails if the peer stalls, a
    /// message exceeds its limits, or the connection is evicted.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        let Poll::Ready(next) = Pin::new(&mut this.inner).poll_frame(context) else {
            let error = ready!(this.poll_stall(context));
            return Poll::Ready(Some(Err(error)));
        };
        this.stall = None;
        let frame = match next {
            Some(Ok(frame)) => frame,
            Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
            None => return Poll::Ready(None),
        };

        if let Some(data) = frame.data_ref() {
            this.charge(data)?;
            // tonic must not reserve memory for messages on a closing connection.
            if this.memory.slot.is_evicted() {
                return Poll::Ready(Some(Err("the requests of this peer need too much memory".into())));
            }
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// A response body, which occupies memory until the peer has read it.
pub(super) struct HeldBody {
    inner: Body,
    memory: Arc<RequestMemory>,
    /// A response with a known length is in memory before hyper reads it.
    unread: HeldBytes,
}

/// A response chunk. Each chunk is charged to the connection separately, because hyper drops the body while the chunk is
/// still waiting for the peer.
struct HeldChunk {
    data: Bytes,
    _held: HeldBytes,
    _request: Arc<RequestMemory>,
}

impl HeldBody {
    /// Wraps a response body, so that its bytes are charged to the connection until the peer has read them. A response with a
    /// known length is charged in full immediately, and the request body's charge is released.
    pub(super) fn new(inner: Body, memory: Arc<RequestMemory>) -> Self {
        let exact_bytes = inner.size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok());
        if exact_bytes.is_some() {
            // The response is complete, so the application has dropped the request. A streamed response may still use it.
            memory.body().clear();
        }
        let unread = memory.slot.hold(exact_bytes.unwrap_or(0));
        Self { inner, memory, unread }
    }

    /// Returns a response chunk as bytes that are charged to the connection until they are dropped.
    fn hold(&mut self, data: Bytes) -> Bytes {
        self.memory.slot.record_activity();
        // From here on each chunk is charged separately, so the charge for the whole response is released.
        self.unread.clear();
        let held = self.memory.slot.hold(data.len());
        Bytes::from_owner(HeldChunk { data, _held: held, _request: Arc::clone(&self.memory) })
    }
}

impl AsRef<[u8]> for HeldChunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl HttpBody for HeldBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let next = ready!(Pin::new(&mut self.inner).poll_frame(context));
        let Some(Ok(frame)) = next else { return Poll::Ready(next) };
        let held_frame = frame.map_data(|data| self.hold(data));
        Poll::Ready(Some(Ok(held_frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt, stream};
    use hearth_fabric::{ConnectionOwner, ConnectionSlots};

    use super::*;

    const MESSAGE_BYTES: usize = 1 << 20;

    /// Returns a connection that is evicted above `messages` times the length of a message.
    fn connection(messages: usize) -> Arc<ConnectionSlot> {
        let slots = ConnectionSlots::new(1, messages * MESSAGE_BYTES);
        Arc::new(slots.take(ConnectionOwner::Host).expect("a slot"))
    }

    /// Reads a long and an empty message from a caller that does not end the body.
    fn read_open_body(slot: &Arc<ConnectionSlot>, kind: BodyKind) -> (Arc<RequestMemory>, MeteredBody<Body>) {
        let long = [&[0][..], &(MESSAGE_BYTES as u32).to_be_bytes(), &vec![7; MESSAGE_BYTES]].concat();
        let parts = stream::iter([long, vec![0; PREFIX_BYTES]]).chain(stream::pending());
        let (sent, memory) =
            (Body::from_stream(parts.map(Ok::<_, BoxError>)), RequestMemory::new(Arc::clone(slot)));
        let mut body = MeteredBody::new(sent, kind, None, Arc::clone(&memory));
        while let Some(Some(Ok(_))) = next_frame(&mut body).now_or_never() {}
        (memory, body)
    }

    async fn next_frame<B: HttpBody + Unpin>(body: &mut B) -> Option<Result<Frame<B::Data>, B::Error>> {
        std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await
    }

    /// Returns how many such bodies one connection can have open.
    fn open_bodies_max(kind: BodyKind) -> usize {
        let (slot, mut open) = (connection(20), Vec::new());
        while !slot.is_evicted() && open.len() < 100 {
            open.push(read_open_body(&slot, kind));
        }
        open.len() - 1
    }

    #[tokio::test]
    async fn an_empty_message_does_not_reset_the_count() {
        // A body counts 4 times and a message 5 times. A stream that has processed its message keeps the buffer.
        assert_eq!(
            [BodyKind::Plain, BodyKind::Message, BodyKind::MessageStream].map(open_bodies_max),
            [4, 3, 15]
        );
    }

    #[tokio::test]
    async fn only_streams_may_pause_between_messages() {
        for (path, may_pause) in
            [("/hearth.router.v1.Router/PlacePrompt", false), ("/hearth.v1.Raft/StreamEntries", true)]
        {
            let (_memory, body) = read_open_body(&connection(20), BodyKind::of_call(path));
            assert_eq!(body.stall.is_none(), may_pause, "{path}");
        }
    }

    #[tokio::test]
    async fn a_message_beyond_the_limits_does_not_reach_the_decoder() {
        let elements = [&[0, 0, 0x10, 0, 0][..], &[0x1a, 0].repeat(MESSAGE_BYTES / 2)].concat();
        for (path, code) in [
            ("/hearth.router.v1.Router/LookupPrefix", tonic::Code::InvalidArgument),
            ("/hearth.router.v1.Router/ReportMeasurements", tonic::Code::OutOfRange),
        ] {
            let (limits, memory) =
                (Some(MessageLimits::of_call(path, false)), RequestMemory::new(connection(20)));
            let body = MeteredBody::new(Body::from(elements.clone()), BodyKind::Message, limits, memory);
            let error = next_frame(&mut Body::new(body)).await.expect("a frame").expect_err("a refusal");
            assert_eq!(Status::from_error(error.into()).code(), code);
        }
    }

    #[test]
    fn every_call_with_a_stream_of_requests_is_known() {
        let files = [
            include_str!("../../../../proto/proto/hearth/router/v1/router.proto"),
            include_str!("../../../../proto/proto/hearth/router/nodes/v1/nodes.proto"),
            include_str!("../../../../proto/proto/hearth/v1/cluster.proto"),
            include_str!("../../../../proto/proto/hearth/v1/raft.proto"),
        ];
        let lines = files.iter().flat_map(|file| file.lines());
        let calls = lines.filter_map(|line| line.trim().strip_prefix("rpc ")?.split_once('('));
        let streaming = calls.filter(|(_, request)| request.starts_with("stream ")).map(|(name, _)| name);
        assert!(streaming.eq(STREAMING_CALLS.iter().filter_map(|path| path.rsplit('/').next())));
    }

    #[tokio::test]
    async fn a_body_that_was_handed_over_no_longer_counts() {
        let slot = connection(5);
        let _waiting: Vec<_> = (0..10).map(|_| read_open_body(&slot, BodyKind::HandedOver).0).collect();
        assert!(!slot.is_evicted());
    }

    #[tokio::test]
    async fn an_answer_counts_until_its_last_part_is_dropped() {
        let slot = connection(2);
        let answer = async || {
            let memory = RequestMemory::new(Arc::clone(&slot));
            next_frame(&mut HeldBody::new(vec![0; MESSAGE_BYTES].into(), memory)).await
        };
        drop(answer().await);
        assert!(!slot.has_requests(), "INV-LEAK");
        let _unread = answer().await;
        assert!(!slot.is_evicted());
        let _second = answer().await;
        assert!(slot.is_evicted());
    }

    #[test]
    fn messages_are_found_however_they_are_split() {
        let body = [&[0, 0, 0, 0, 3][..], b"abc", &[0, 0, 0, 0, 0], &[0, 0, 0, 0, 2], b"de"].concat();
        for size in 1..=body.len() {
            let mut meter = MessageMeter::default();
            let begun = body.chunks(size).filter(|part| matches!(meter.read_part(part), Ok(Some(_)))).count();
            assert!((1..=3).contains(&begun), "{begun} of 3 messages in parts of {size} bytes");
            assert!(!meter.is_incomplete());
        }
        let mut meter = MessageMeter::default();
        assert!(matches!(meter.read_part(&body[..7]), Ok(Some(3))) && meter.is_incomplete());
    }
}
