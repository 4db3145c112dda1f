//! One end of a connection that sends exactly what a test specifies.

use std::time::Duration;

use hearth_proto::frame::{Body, Header, Hello, HelloAck, VERSION, VERSION_MIN};
use hearth_proto::limits::{BLOCK_BYTES_MAX, FRAME_HEADER_BYTES};
use hearth_proto::{ClusterId, NodeId};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::support::{CLUSTER, INCARNATION, in_time};

/// How often a trickling peer sends a byte; much more often than any stall timeout.
pub(crate) const TRICKLE: Duration = Duration::from_millis(30);

/// A frame and its payload, as bytes.
pub(crate) fn frame(request_id: u64, body: &Body, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    body.encode(request_id, payload.len() as u32, &mut bytes);
    bytes.extend_from_slice(payload);
    bytes
}

/// A frame whose header states another version.
pub(crate) fn frame_of_version(version: u16, body: &Body) -> Vec<u8> {
    let mut bytes = frame(0, body, &[]);
    bytes[4..6].copy_from_slice(&version.to_le_bytes());
    reseal_header(&mut bytes);
    bytes
}

fn reseal_header(frame: &mut [u8]) {
    let crc = crc32fast::hash(&frame[..28]);
    frame[28..32].copy_from_slice(&crc.to_le_bytes());
}

/// A version of the protocol that exists only in tests. It has all frames of this build, and one more kind.
pub(crate) mod next_version {
    use hearth_proto::frame::{self, Body, FrameKind, Hello};

    use crate::support::CLUSTER;

    pub(crate) const VERSION: u16 = frame::VERSION + 1;

    /// The hello of a client that supports the next version and the version of this build.
    pub(crate) fn hello() -> Body {
        Body::Hello(Hello { version_min: frame::VERSION, version_max: VERSION, cluster_id: CLUSTER })
    }

    /// A frame of the kind that the next version adds.
    pub(crate) fn new_frame() -> Vec<u8> {
        let mut bytes = super::frame_of_version(VERSION, &Body::Cancel);
        bytes[6] = FrameKind::ALL.len() as u8 + 1;
        super::reseal_header(&mut bytes);
        bytes
    }
}

pub(crate) fn hello(cluster_id: ClusterId) -> Body {
    Body::Hello(Hello { version_min: VERSION_MIN, version_max: VERSION, cluster_id })
}

pub(crate) fn hello_ack(cluster_id: ClusterId) -> Body {
    hello_ack_of(VERSION, cluster_id)
}

pub(crate) fn hello_ack_of(version: u16, cluster_id: ClusterId) -> Body {
    Body::HelloAck(HelloAck {
        rdma_ends: None,
        version,
        block_bytes_max: BLOCK_BYTES_MAX as u32,
        node_id: NodeId(1),
        incarnation: INCARNATION,
        cluster_id,
    })
}

/// The byte stream that carries the frames.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream for S {}

pub(crate) struct RawPeer<S = TcpStream>(pub(crate) S);

impl RawPeer {
    pub(crate) async fn connect(addr: &str) -> Self {
        Self(in_time(TcpStream::connect(addr)).await.expect("the server listens"))
    }

    /// Connects and performs the handshake.
    pub(crate) async fn connect_and_handshake(addr: &str) -> Self {
        let mut raw = Self::connect(addr).await;
        raw.perform_handshake().await;
        raw
    }

    /// Accepts a client and performs the handshake.
    pub(crate) async fn accept(listener: &TcpListener) -> Self {
        let mut raw = Self(in_time(listener.accept()).await.expect("a client connects").0);
        raw.accept_handshake().await;
        raw
    }
}

impl<S: Stream> RawPeer<S> {
    /// Performs the handshake with a server.
    pub(crate) async fn perform_handshake(&mut self) {
        self.send(&frame(0, &hello(CLUSTER), &[])).await;
        let (_, body) = self.receive().await.expect("an answer to hello");
        assert!(matches!(body, Body::HelloAck(_)), "{body:?}");
    }

    /// Answers the handshake of a client.
    pub(crate) async fn accept_handshake(&mut self) {
        let (_, body) = self.receive().await.expect("a hello");
        assert!(matches!(body, Body::Hello(_)), "{body:?}");
        self.send(&frame(0, &hello_ack(CLUSTER), &[])).await;
    }

    pub(crate) async fn send(&mut self, bytes: &[u8]) {
        in_time(self.0.write_all(bytes)).await.expect("the peer reads what is sent");
    }

    /// Sends one byte at a time until the peer closes. The peer receives bytes all the time, but would need hours for
    /// everything.
    pub(crate) async fn trickle_until_closed(&mut self, bytes: &[u8]) {
        let mut pace = tokio::time::interval(TRICKLE);
        let trickled = async {
            for byte in bytes {
                pace.tick().await;
                if self.0.write_all(std::slice::from_ref(byte)).await.is_err() {
                    return;
                }
            }
            panic!("the peer read everything");
        };
        in_time(trickled).await;
    }

    /// Reads the next frame without its payload; `None` if the peer has closed.
    pub(crate) async fn receive(&mut self) -> Option<(Header, Body)> {
        let mut head = [0; FRAME_HEADER_BYTES];
        in_time(self.0.read_exact(&mut head)).await.ok()?;
        let header = Header::decode(&head).expect("the peer sends a valid frame");
        let mut body = vec![0; header.body_len as usize];
        in_time(self.0.read_exact(&mut body)).await.ok()?;
        Some((header, Body::decode(&header, &body).expect("the peer sends a valid frame")))
    }

    pub(crate) async fn receive_payload(&mut self, header: &Header) -> Vec<u8> {
        let mut payload = vec![0; header.payload_len as usize];
        in_time(self.0.read_exact(&mut payload)).await.expect("the payload follows its head");
        payload
    }

    /// Waits until the peer closes, and discards what it sends before.
    pub(crate) async fn closed(&mut self) {
        let mut sink = vec![0; 65_536];
        in_time(async { while matches!(self.0.read(&mut sink).await, Ok(count) if count > 0) {} }).await;
    }
}
