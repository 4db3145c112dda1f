//! The attacks: a table, and what each of them sends.

use std::convert::Infallible;
use std::io::Write;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use hearth_proto::frame::{Body, Get, GetEntry, Hello, PutBlock, VERSION, VERSION_MIN};
use hearth_proto::limits::{BLOCK_BYTES_MAX, CALL_DEADLINE_MS_MAX, CHAIN_BLOCKS_MAX};
use hearth_proto::{AckLevel, BlockKey, ClusterId, Incarnation, Retention, Urgency};
use hearth_tests::blocks::chain;
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use super::connection::{AttackScript, HostileConnection};
use super::target::TargetPort::{self, Blocks, Gateway, Grpc, Http, Unix};
use super::target::{COUNT_PATH, count_request, post_head};
use TlsUse::{Certified, Off, Unfinished};

const MIB: usize = 1 << 20;
/// Content of bodies and payloads.
static FILLER: [u8; MIB] = [b'{'; MIB];
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The call with the largest messages.
const ENTRIES: &str = "hearth.v1.Raft/StreamEntries";
const REPORT: &str = "hearth.router.v1.Router/ReportMeasurements";

/// One way to exhaust a node or a gateway.
pub(super) struct Attack {
    pub(super) port: TargetPort,
    pub(super) tls: TlsUse,
    pub(super) name: &'static str,
    /// Connections at a time.
    pub(super) connections: usize,
    pub(super) script: AttackScript,
}

/// Whether the node uses TLS, and what the attacker does about it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TlsUse {
    /// Without TLS, the attacker has all permissions.
    Off,
    /// The attacker completes no handshake.
    Unfinished,
    /// The attacker has the certificate of a reader.
    Certified,
}

const fn attack(port: TargetPort, tls: TlsUse, name: &'static str, n: usize, script: AttackScript) -> Attack {
    Attack { port, tls, name, connections: n, script }
}

pub(super) const ATTACKS: &[Attack] = &[
    attack(Http, Off, "idle connections", 6_000, |c| c.idle().boxed()),
    attack(Http, Off, "slow headers", 1_500, |c| c.trickle("GET /readyz HTTP/1.1\r\nx: ", b"y").boxed()),
    attack(Http, Off, "unfinished long headers", 2_000, |c| long_headers(c).boxed()),
    attack(Http, Off, "stalled bodies", 200, |c| stalled_body(c).boxed()),
    attack(Http, Off, "large JSON", 8, |c| c.stall_after(&*LARGE_JSON).boxed()),
    attack(Http, Off, "unread answers", 200, |c| c.flood("GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n").boxed()),
    attack(Http, Off, "HTTP/2 window of 1 byte", 200, |c| metrics_streams(c, false).boxed()),
    attack(Http, Off, "HTTP/2 streams that are reset", 16, |c| metrics_streams(c, true).boxed()),
    attack(Http, Off, "stalled publishers", 40, |c| publish(c, &[31]).boxed()),
    attack(Http, Off, "multipart messages of publishers", 200, |c| publish(c, &[1, 1, 1, 2, 26]).boxed()),
    attack(Http, Unfinished, "silent connections", 3_000, |c| c.idle().boxed()),
    attack(Http, Unfinished, "handshake flood", 256, |c| repeat_handshake(c).boxed()),
    attack(Grpc, Off, "idle connections", 6_000, |c| c.idle().boxed()),
    attack(Grpc, Off, "stalled messages", 4, |c| call(c, ENTRIES, stalled_message).boxed()),
    attack(Grpc, Off, "32 MiB, then an empty message", 1, |c| call(c, ENTRIES, two_messages).boxed()),
    attack(Grpc, Off, "empty measures", 1, |c| call(c, REPORT, || empty_elements(6, 30)).boxed()),
    attack(Grpc, Off, "unfinished HTTP/2 frames", 4_000, |c| unfinished_frame(c).boxed()),
    attack(Grpc, Certified, "unfinished HTTP/2 frames", 4_000, |c| unfinished_frame(c).boxed()),
    attack(Grpc, Unfinished, "unfinished long handshakes", 6_000, |c| long_handshake(c).boxed()),
    attack(Grpc, Unfinished, "handshake flood", 256, |c| repeat_handshake(c).boxed()),
    attack(Blocks, Off, "idle connections", 6_000, |c| c.stall_after(hello()).boxed()),
    attack(Blocks, Off, "puts of 64 MiB without payload", 200, |c| c.stall_after(large_put()).boxed()),
    attack(Blocks, Off, "slow puts of 64 MiB", 20, |c| c.trickle(large_put(), &FILLER[..1_024]).boxed()),
    attack(Blocks, Off, "unread gets", 200, |c| unread_gets(c).boxed()),
    attack(Blocks, Unfinished, "silent connections", 6_000, |c| c.idle().boxed()),
    attack(Blocks, Unfinished, "handshake flood", 256, |c| repeat_handshake(c).boxed()),
    attack(Unix, Off, "idle connections", 6_000, |c| c.stall_after(hello()).boxed()),
    attack(Unix, Off, "unread gets", 200, |c| unread_gets(c).boxed()),
    attack(Gateway, Off, "unfinished long headers", 12_000, |c| long_headers(c).boxed()),
    attack(Gateway, Off, "unfinished HTTP/2 frames", 12_000, |c| unfinished_frame(c).boxed()),
    attack(Gateway, Off, "unfinished gzip bodies", 200, |c| c.stall_after(&*UNFINISHED_GZIP).boxed()),
    attack(Gateway, Off, "long prompts", 8, |c| c.stall_after(&*LONG_PROMPT).boxed()),
];

/// A request with many small values, which need much more memory than their text.
static LARGE_JSON: LazyLock<String> = LazyLock::new(|| {
    let body = format!("{{\"prefills\":[{}{{}}]}}", "{},".repeat(7 * MIB / 3));
    post_head("/v1/report", "", body.len()) + &body
});

/// 60 MiB in about 60 KiB, without the last byte.
static UNFINISHED_GZIP: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    (0..60).for_each(|_| encoder.write_all(&FILLER).expect("a vector accepts all bytes"));
    let body = encoder.finish().expect("a vector accepts all bytes");
    let head = post_head(COUNT_PATH, "x-api-key: greedy\r\nContent-Encoding: gzip\r\n", body.len());
    [head.as_bytes(), &body[..body.len() - 1]].concat()
});

static LONG_PROMPT: LazyLock<String> = LazyLock::new(|| count_request("greedy", 2 * MIB));

/// Sends between 15 and 240 KiB of headers, so that some are just below any usual limit.
async fn long_headers(mut connection: HostileConnection) -> Option<()> {
    connection.send("GET /metrics HTTP/1.1\r\nx: ").await?;
    let length = (15 << 10) << (connection.number % 5);
    connection.stall_after(&FILLER[..length]).await
}

async fn stalled_body(mut connection: HostileConnection) -> Option<()> {
    connection.request(post_head("/v1/lookup", "", 8 * MIB)).await?;
    for _ in 0..7 {
        connection.send(&FILLER).await?;
    }
    connection.idle().await
}

async fn repeat_handshake(mut connection: HostileConnection) -> Option<()> {
    let attacker = Arc::clone(&connection.attacker);
    connection.request(attacker.client_hello().await?).await?;
    connection.stream.read_u8().await.ok().map(drop)
}

/// Sends three records of 16 KiB, of a ClientHello that announces nearly 64 KiB.
async fn long_handshake(connection: HostileConnection) -> Option<()> {
    let record = [&[22, 3, 1, 0x40, 0, 1, 0, 0xff, 0][..], &FILLER[..(16 << 10) - 4]].concat();
    connection.stall_after(record.repeat(3)).await
}

/// *Source*: RFC 9113, section 4.1.
fn http2_frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Begins HTTP/2 with a window of one byte for each stream, and returns the server's value of a setting.
async fn http2_setting(connection: &mut HostileConnection, id: u16) -> Option<u32> {
    connection.send([HTTP2_PREFACE, &http2_frame(4, 0, 0, &[0, 4, 0, 0, 0, 1])].concat()).await?;
    let (mut head, mut value) = ([0; 9], None);
    connection.stream.read_exact(&mut head).await.ok()?;
    for _ in 0..head[2] / 6 {
        let setting = (connection.stream.read_u16().await.ok()?, connection.stream.read_u32().await.ok()?);
        value = value.or((setting.0 == id).then_some(setting.1));
    }
    value
}

/// Requests the metrics on all streams that the server allows.
async fn metrics_streams(mut connection: HostileConnection, resets: bool) -> Option<()> {
    let streams = http2_setting(&mut connection, 3).await?;
    for stream in (1..2 * streams).step_by(2) {
        connection.request(http2_frame(1, 5, stream, b"\x82\x86\x04\x08/metrics\x01\x01a")).await?;
        if resets {
            connection.send(http2_frame(3, 0, stream, &[0, 0, 0, 8])).await?;
        }
    }
    if resets { Some(()) } else { connection.idle().await }
}

/// Sends all but one byte of the largest frame that the server allows.
async fn unfinished_frame(mut connection: HostileConnection) -> Option<()> {
    let length = http2_setting(&mut connection, 5).await?.min(MIB as u32);
    connection.send([&length.to_be_bytes()[1..], &[0, 0, 0, 0, 0, 1]].concat()).await?;
    connection.stall_after(&FILLER[1..length as usize]).await
}

/// The start of a gRPC message whose field 1 has 31 MiB.
const LARGE_MESSAGE: &[u8] = &[0, 1, 0xf0, 0, 5, 0x0a, 0x80, 0x80, 0xc0, 0x0f];

fn stalled_message() -> (Vec<Bytes>, bool) {
    (vec![LARGE_MESSAGE.into(), Bytes::from_static(&FILLER)], false)
}

/// The server keeps the first message while it waits for the end of the stream.
fn two_messages() -> (Vec<Bytes>, bool) {
    let field = vec![Bytes::from_static(&FILLER); 31];
    ([vec![LARGE_MESSAGE.into()], field, vec![Bytes::from_static(&[0; 5])]].concat(), false)
}

/// Elements of the repeated field `field` that have two bytes each, and far more when they are decoded.
fn empty_elements(field: u8, mib: usize) -> (Vec<Bytes>, bool) {
    let prefix = [&[0][..], &((mib * MIB) as u32).to_be_bytes()].concat();
    let elements = vec![Bytes::from([(field << 3) | 2, 0].repeat(MIB / 2)); mib];
    ([vec![prefix.into()], elements].concat(), true)
}

/// Starts one gRPC call after the other. `body` returns the parts of a call, and whether its stream ends after them.
async fn call(connection: HostileConnection, path: &str, body: fn() -> (Vec<Bytes>, bool)) -> Option<()> {
    let handshake =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(connection.stream));
    let (mut sender, driver) = handshake.await.ok()?;
    tokio::spawn(driver);
    loop {
        let ((parts, ends), attacker) = (body(), Arc::clone(&connection.attacker));
        let (sending, sent) = tokio::sync::oneshot::channel::<()>();
        let parts = stream::iter(parts).map(move |part| {
            // `chain` drops this closure after the last part.
            let _sending = &sending;
            attacker.count(0, part.len());
            Ok::<_, Infallible>(Frame::data(part))
        });
        let request = hyper::Request::post(format!("http://localhost/{path}"))
            .header("content-type", "application/grpc")
            .body(StreamBody::new(parts.chain(stream::pending().take(usize::from(!ends)))));
        sender.ready().await.ok()?;
        connection.attacker.count(1, 0);
        tokio::spawn(sender.send_request(request.ok()?));
        let _dropped = sent.await;
    }
}

/// Registers a publisher whose message has parts of these sizes in MiB, and never a last part.
async fn publish(mut registration: HostileConnection, parts_mib: &[usize]) -> Option<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await.ok()?;
    let port = listener.local_addr().ok()?.port();
    let body = serde_json::json!({
        "endpoint": format!("tcp://127.0.0.1:{port}"), "type": "vLLM", "model_name": "m", "block_size": 16,
        "instance_id": port.to_string(), "dp_rank": 0,
    });
    let body = body.to_string();
    registration.request(post_head("/register", "", body.len()) + &body).await?;
    loop {
        let (stream, attacker) =
            (Box::new(listener.accept().await.ok()?.0), Arc::clone(&registration.attacker));
        let mut connection = HostileConnection { stream, attacker, number: 0 };
        let message = async {
            connection.request(publisher_handshake()).await?;
            for mib in parts_mib {
                connection.send([&[3][..], &((mib * MIB) as u64).to_be_bytes()].concat()).await?;
                for _ in 0..*mib {
                    connection.send(&FILLER).await?;
                }
            }
            connection.idle().await
        };
        message.await;
    }
}

/// Returns all that a ZeroMQ publisher sends before its first message.
///
/// *Source*: <https://rfc.zeromq.org/spec/23/>.
fn publisher_handshake() -> Vec<u8> {
    let mut bytes = b"\xff\0\0\0\0\0\0\0\0\x7f\x03\0NULL".to_vec();
    bytes.resize(64, 0);
    bytes.extend_from_slice(b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03PUB");
    bytes
}

fn frame(request_id: u64, body: &Body, payload_bytes: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    body.encode(request_id, payload_bytes as u32, &mut bytes);
    bytes
}

pub(super) fn hello() -> Vec<u8> {
    let hello = Hello { version_min: VERSION_MIN, version_max: VERSION, cluster_id: ClusterId([0; 16]) };
    frame(0, &Body::Hello(hello), 0)
}

fn put(key: BlockKey, crc32: u32) -> Body {
    let (ack, retention, deadline_ms) = (AckLevel::Host, Retention::default(), CALL_DEADLINE_MS_MAX as u32);
    Body::PutBlock(PutBlock { index: 0, ack, retention, depth: 0, deadline_ms, key, crc32 })
}

fn large_put() -> Vec<u8> {
    [hello(), frame(1, &put(BlockKey([1; 32]), 0), BLOCK_BYTES_MAX)].concat()
}

/// Puts eight blocks of its own and requests them again and again, so that the node cannot evict them.
async fn unread_gets(mut connection: HostileConnection) -> Option<()> {
    let (chain, crc32) = (chain(u64::MAX - connection.number, 8), crc32fast::hash(&FILLER));
    connection.send(hello()).await?;
    let mut entries = Vec::new();
    for (request_id, key) in (1..).step_by(2).zip(chain.keys()) {
        connection.request(frame(request_id, &put(*key, crc32), MIB)).await?;
        connection.send(&FILLER).await?;
        entries.push(GetEntry { key: *key, capacity: MIB as u32 });
        let get = Get {
            deadline_ms: CALL_DEADLINE_MS_MAX as u32,
            urgency: Urgency::Urgent,
            incarnation: Incarnation(0),
            entries: entries.repeat(CHAIN_BLOCKS_MAX / 8),
        };
        connection.request(frame(request_id + 1, &Body::Get(get), 0)).await?;
    }
    std::future::pending().await
}
