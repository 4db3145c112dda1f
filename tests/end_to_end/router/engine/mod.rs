//! A simulated engine that publishes KV events and replays missed batches.

mod events;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use hearth_harness::TIMEOUT;
use parking_lot::Mutex;
use rmp::encode::{write_array_len, write_bool, write_f64, write_map_len, write_nil, write_sint, write_str};
use serde_json::Value;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use zeromq::{Endpoint, PubSocket, RouterSocket, Socket, SocketRecv, SocketSend, ZmqMessage};

use self::events::numbers;
pub(crate) use self::events::{batch, stored};

/// The sequence number with which vLLM ends a replay.
const END: [u8; 8] = [0xff; 8];

/// A proxy in front of an engine, which can stop forwarding.
pub(crate) struct Proxy {
    stall: watch::Sender<bool>,
    connections: Arc<AtomicUsize>,
    open_connections: Arc<AtomicUsize>,
}

impl Proxy {
    pub(crate) fn stall(&self) {
        self.stall.send(true).expect("the proxy runs");
    }

    /// Returns the number of accepted connections.
    pub(crate) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// Returns the number of connections that have not ended. The router's checks of a silent engine end at once.
    pub(crate) fn open_connections(&self) -> usize {
        self.open_connections.load(Ordering::Relaxed)
    }
}

/// A simulated engine. Dropping it closes its sockets.
pub(crate) struct Engine {
    live: PubSocket,
    pub(crate) endpoint: String,
    pub(crate) replay_endpoint: String,
    batches: Arc<Mutex<Vec<Bytes>>>,
    replay: JoinHandle<()>,
}

impl Engine {
    pub(crate) async fn start() -> Self {
        let mut live = PubSocket::new();
        let endpoint = address(&live.bind("tcp://127.0.0.1:0").await.expect("a free port"));
        let mut replay = RouterSocket::new();
        let replay_endpoint = address(&replay.bind("tcp://127.0.0.1:0").await.expect("a free port"));
        let batches = Arc::<Mutex<Vec<Bytes>>>::default();
        let published = Arc::clone(&batches);
        let replay = tokio::spawn(async move {
            while let Ok(request) = replay.recv().await {
                let parts = request.into_vec();
                let [client, _, from] = parts.as_slice() else {
                    panic!("an invalid replay request: {parts:?}")
                };
                let from = u64::from_be_bytes(from[..].try_into().expect("a number of eight bytes"));
                let skipped: Vec<(usize, Bytes)> =
                    published.lock().iter().cloned().enumerate().skip(from as usize).collect();
                // A router may be killed while it waits for the replay.
                for (seq, batch) in skipped {
                    let _ = replay.send(answer(client, (seq as u64).to_be_bytes(), batch)).await;
                }
                let _ = replay.send(answer(client, END, Bytes::new())).await;
            }
        });
        Self { live, endpoint, replay_endpoint, batches, replay }
    }

    /// Inserts a proxy in front of the engine. After [`Proxy::stall`] it accepts connections but forwards nothing,
    /// like a stopped process.
    pub(crate) async fn insert_proxy(&mut self) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = format!("tcp://{}", listener.local_addr().expect("the listener is bound"));
        let own = std::mem::replace(&mut self.endpoint, address);
        let (stall, is_stalled) = watch::channel(false);
        let connections = Arc::<AtomicUsize>::default();
        let open_connections = Arc::<AtomicUsize>::default();
        let proxy = Proxy {
            stall,
            connections: Arc::clone(&connections),
            open_connections: Arc::clone(&open_connections),
        };
        tokio::spawn(async move {
            while let Ok((mut outside, _)) = listener.accept().await {
                connections.fetch_add(1, Ordering::Relaxed);
                open_connections.fetch_add(1, Ordering::Relaxed);
                let own = own.clone();
                let mut is_stalled = is_stalled.clone();
                let open_connections = Arc::clone(&open_connections);
                tokio::spawn(async move {
                    let address = own.trim_start_matches("tcp://");
                    let mut inside = TcpStream::connect(address).await.expect("the engine listens");
                    let stalled = async { drop(is_stalled.wait_for(|is_stalled| *is_stalled).await) };
                    tokio::select! {
                        biased;
                        // Keep open connections.
                        () = stalled => std::future::pending().await,
                        _ = copy_bidirectional(&mut outside, &mut inside) => {}
                    }
                    open_connections.fetch_sub(1, Ordering::Relaxed);
                });
            }
        });
        proxy
    }

    /// Publishes that blocks were stored.
    pub(crate) async fn stored(&mut self, hashes: &[u64], parent: Option<u64>, tokens: &[u32], medium: &str) {
        let batch = batch(&[stored(hashes, parent, tokens, medium)]);
        self.publish(batch).await;
    }

    /// Publishes that blocks were removed.
    pub(crate) async fn removed(&mut self, hashes: &[u64], medium: &str) {
        let mut event = Vec::new();
        write_array_len(&mut event, 3).expect("memory");
        write_str(&mut event, "BlockRemoved").expect("memory");
        numbers(&mut event, hashes.iter().copied());
        write_str(&mut event, medium).expect("memory");
        self.publish(batch(&[event])).await;
    }

    /// Publishes a batch, which may be malformed.
    pub(crate) async fn publish(&mut self, batch: Vec<u8>) {
        let seq = self.skip_batch(batch);
        let payload = self.batches.lock()[seq].clone();
        let message = events::message("kv-events", seq as u64, payload);
        let sent = tokio::time::timeout(TIMEOUT, self.live.send(message)).await;
        sent.expect("the subscribers read").expect("the socket is open");
    }

    /// Adds a batch that is not published, only replayed on request.
    pub(crate) fn skip_batch(&mut self, batch: Vec<u8>) -> usize {
        let mut batches = self.batches.lock();
        batches.push(batch.into());
        batches.len() - 1
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.replay.abort();
    }
}

fn address(endpoint: &Endpoint) -> String {
    endpoint.to_string()
}

fn answer(client: &Bytes, seq: [u8; 8], batch: Bytes) -> ZmqMessage {
    let mut message = ZmqMessage::from(client.clone());
    message.push_back(Bytes::new());
    message.push_back(Bytes::copy_from_slice(&seq));
    message.push_back(batch);
    message
}

/// Encodes JSON as MessagePack, for events in other formats than vLLM's.
pub(crate) fn message_pack(value: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    match value {
        Value::Null => write_nil(&mut bytes).expect("memory"),
        Value::Bool(flag) => write_bool(&mut bytes, *flag).expect("memory"),
        Value::String(text) => write_str(&mut bytes, text).expect("memory"),
        Value::Number(number) if number.is_f64() => {
            write_f64(&mut bytes, number.as_f64().expect("a float")).expect("memory");
        }
        Value::Number(number) => {
            write_sint(&mut bytes, number.as_i64().expect("a signed 64-bit number")).expect("memory");
        }
        Value::Array(items) => {
            write_array_len(&mut bytes, items.len() as u32).expect("memory");
            for item in items {
                bytes.extend(message_pack(item));
            }
        }
        Value::Object(fields) => {
            write_map_len(&mut bytes, fields.len() as u32).expect("memory");
            for (name, field) in fields {
                write_str(&mut bytes, name).expect("memory");
                bytes.extend(message_pack(field));
            }
        }
    }
    bytes
}
