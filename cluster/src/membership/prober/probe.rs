//! A single probe of one port on another node: a new connection, a small message, and messages that need large packets.
//!
//! *Source*: Ceph's OSDs pad their heartbeats for the same reason (`osd_heartbeat_min_size`).

use std::io::ErrorKind;
use std::pin::pin;
use std::time::{Duration, Instant};

use hearth_proto::v1::ProbeResult;
use hearth_proto::{planted_bug, v1};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout, timeout_at};

/// Sizes of the large messages, in bytes. The first one exceeds a jumbo frame. All of them together take longer than the
/// default timeout on a link below 1.5 Mbit/s.
pub(super) const MESSAGE_BYTES: [usize; 4] = [10 << 10, 20 << 10, 40 << 10, 80 << 10];
/// A message that takes less time than this shows that a link is not congested, so no larger one follows.
const FAST_MESSAGE: Duration = Duration::from_millis(25);

/// The protocol spoken on a probed port. The caller enforces all timeouts by dropping the futures.
pub trait PortProtocol: Send + Sync {
    /// A connection that one probe uses.
    type Connection: Send;

    /// Opens a new connection to `node`, and verifies with a small message that this node responds there.
    fn connect(&self, node: &v1::NodeRecord)
    -> impl Future<Output = ProbeHandshake<Self::Connection>> + Send;

    /// Sends a message of about `size_bytes`, and returns whether the node has responded.
    fn send(&self, connection: &mut Self::Connection, size_bytes: usize)
    -> impl Future<Output = bool> + Send;

    /// Repeats what [`Self::connect`] has exchanged with the node, and returns whether the node has responded.
    fn refresh(&self, _connection: &mut Self::Connection) -> impl Future<Output = bool> + Send {
        async { true }
    }

    /// Whether `node` responds on a connection that this node has opened earlier.
    fn responds_on_old_connection(&self, _node: &v1::NodeRecord) -> impl Future<Output = bool> + Send {
        async { false }
    }
}

/// The result of [`PortProtocol::connect`].
#[derive(Debug)]
pub enum ProbeHandshake<C> {
    /// The node has responded.
    Connected(C),
    /// The connection has failed, or another process has responded.
    Failed,
    /// The node runs a version that knows no probes.
    Unsupported,
}

/// The settings of one probe.
pub(super) struct Probe<'a, P> {
    pub(super) protocol: &'a P,
    pub(super) node: &'a v1::NodeRecord,
    pub(super) address: &'a str,
    /// For the handshake, and again for the large messages.
    pub(super) timeout: Duration,
    /// Whether all large messages are sent, even if one is fast. A link with a rate limit passes short bursts.
    pub(super) is_thorough: bool,
}

impl<P: PortProtocol> Probe<'_, P> {
    /// Returns whether a link that has worked still does, without a handshake: the node accepts a bare TCP connection, and a
    /// large message on `connection` is fast. After `false`, only [`Self::run`] shows whether the link has failed.
    pub(super) async fn confirm(&self, connection: &mut P::Connection) -> bool {
        let deadline = Instant::now() + self.timeout / 4;
        if check_listener(self.address, deadline).await.is_some() {
            return false;
        }
        if timeout_at(deadline.into(), self.protocol.refresh(connection)).await != Ok(true) {
            return false;
        }
        timeout(FAST_MESSAGE, self.protocol.send(connection, MESSAGE_BYTES[0])).await == Ok(true)
    }

    /// Runs the probe, which takes at most two timeouts. Returns `None` if the node cannot be probed. Otherwise returns the
    /// result, and the connection if one has opened.
    pub(super) async fn run(&self) -> Option<(ProbeResult, Option<P::Connection>)> {
        let mut attempt = pin!(timeout(self.timeout, self.protocol.connect(self.node)));
        // The diagnosis runs concurrently with a late attempt, so that a failed probe completes within one interval.
        let (handshake, symptom) = tokio::select! {
            biased;
            handshake = &mut attempt => (handshake, None),
            () = sleep(self.timeout / 2) => {
                let (handshake, symptom) = tokio::join!(attempt, self.find_symptom());
                (handshake, Some(symptom))
            }
        };

        let is_timeout = match handshake {
            Ok(ProbeHandshake::Connected(mut connection)) => {
                return Some((self.send_large_messages(&mut connection).await, Some(connection)));
            }
            Ok(ProbeHandshake::Unsupported) => return None,
            Ok(ProbeHandshake::Failed) => false,
            Err(_elapsed) => true,
        };
        let symptom = match symptom {
            Some(symptom) => symptom,
            None => self.find_symptom().await,
        };
        // Small packets pass and the process runs, so a handshake that hangs has lost a large packet, as TLS sends them.
        let handshake_failure = if is_timeout { ProbeResult::LargePacketsLost } else { ProbeResult::Refused };
        Some((symptom.unwrap_or(handshake_failure), None))
    }

    async fn send_large_messages(&self, connection: &mut P::Connection) -> ProbeResult {
        planted_bug!(ProbesAreSmall => return ProbeResult::Working);
        let deadline = Instant::now() + self.timeout;
        let mut failure = ProbeResult::LargePacketsLost;
        for size_bytes in MESSAGE_BYTES {
            let sent_at = Instant::now();
            match timeout_at(deadline.into(), self.protocol.send(connection, size_bytes)).await {
                Ok(true) => {}
                Ok(false) => return ProbeResult::Refused,
                Err(_elapsed) => return failure,
            }
            if !self.is_thorough && sent_at.elapsed() < FAST_MESSAGE {
                break;
            }
            failure = ProbeResult::Slow;
        }
        ProbeResult::Working
    }

    /// Returns why a new connection fails before its handshake, or `None` if it gets that far. Takes half a timeout.
    async fn find_symptom(&self) -> Option<ProbeResult> {
        let deadline = Instant::now() + self.timeout / 2;
        let old_connection = timeout_at(deadline.into(), self.protocol.responds_on_old_connection(self.node));
        let (symptom, responds) = tokio::join!(check_listener(self.address, deadline), old_connection);
        if symptom.is_some() && responds == Ok(true) {
            planted_bug!(OldConnectionTrusted => return Some(ProbeResult::Working));
            return Some(ProbeResult::NoNewConnection);
        }
        symptom
    }
}

/// Opens a TCP connection and closes it without sending a byte. A running process closes its end too, whereas the kernel
/// accepts connections also for a paused one. Returns `None` if the process runs.
async fn check_listener(address: &str, deadline: Instant) -> Option<ProbeResult> {
    #[cfg(feature = "sim")]
    if crate::environment::sim_hooks::is_installed() {
        return Some(ProbeResult::Unreachable);
    }
    let mut stream = match timeout_at(deadline.into(), TcpStream::connect(address)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return Some(ProbeResult::Refused),
        Ok(Err(_)) | Err(_) => return Some(ProbeResult::Unreachable),
    };
    // Any bytes, the end of the stream, and an error all show that the process has reacted.
    let reaction = async {
        stream.shutdown().await?;
        stream.read_u8().await
    };
    match timeout_at(deadline.into(), reaction).await {
        Ok(_) => None,
        Err(_elapsed) => Some(ProbeResult::Silent),
    }
}
