//! Connections of subscribers: they receive each batch as it is published, and can request missed ones.
//!
//! One port serves both sockets of vLLM's protocol. Subscribers share the batch log and need no buffer of
//! their own. One that falls out of the log is disconnected.

use std::time::Duration;

use bytes::Bytes;
use hearth_fabric::{AcceptGuard, ConnectionOwner, ConnectionSlot, ConnectionSlots};
use hearth_server_common::zmtp::{PeerRole, ZmtpError, ZmtpSocket};
use metrics::counter;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::EventPublisher;
use super::batch_log::BatchLookup;
use super::publisher::{PublisherCommand, StoredSnapshot};

/// Largest number of connections.
const FOLLOWERS_MAX: usize = 256;
/// Largest message that a subscriber may send.
const FOLLOWER_MESSAGE_BYTES_MAX: usize = 1_024;
/// Largest number of topics of one subscriber.
const FOLLOWER_TOPICS_MAX: usize = 64;
/// Longest time for a subscriber to read one batch.
const FOLLOWER_STALL_MS_MAX: u64 = 10_000;
/// Longest time for a snapshot, including the wait for other snapshots. The subscriber can request it again.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// Sequence number -1, which marks the end of a replay.
const REPLAY_END_SEQ: [u8; 8] = [0xff; 8];

/// Reason why a connection to a subscriber ended.
#[derive(Debug, thiserror::Error)]
enum SubscriberError {
    #[error(transparent)]
    Zmtp(#[from] ZmtpError),
    #[error("the subscriber reads too slowly and missed batches")]
    Behind,
    #[error("the subscriber sent an invalid request")]
    Malformed,
    #[error("another subscriber needs the connection")]
    Evicted,
    #[error("this node is stopping")]
    Stopping,
}

/// Serves subscribers until `stop` is cancelled.
pub(super) async fn serve(events: EventPublisher, listener: TcpListener, stop: CancellationToken) {
    let mut subscribers = JoinSet::new();
    let guard = AcceptGuard::new("KV events");
    let slots = ConnectionSlots::new(FOLLOWERS_MAX, usize::MAX);
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            Some(_) = subscribers.join_next(), if !subscribers.is_empty() => {}
            accepted = listener.accept() => {
                let Some((stream, address)) = guard.admit(accepted).await else { continue };
                // Evicted connections need a moment to end.
                let slot = (subscribers.len() < 2 * FOLLOWERS_MAX)
                    .then(|| slots.take(ConnectionOwner::Address(address.ip())));
                if let Some(slot) = slot.flatten() {
                    let events = events.clone();
                    subscribers.spawn(async move {
                        let error = tokio::select! {
                            error = events.serve_connection(stream, &slot) => error,
                            () = slot.evicted() => SubscriberError::Evicted,
                        };
                        counter!("hearth_kv_events_closed_connections_total", "reason" => error.as_str()).increment(1);
                        tracing::debug!(%error, "closed the connection to a subscriber of KV events");
                    });
                } else {
                    counter!("hearth_kv_events_closed_connections_total", "reason" => "refused").increment(1);
                }
            }
        }
    }
    subscribers.shutdown().await;
}

impl EventPublisher {
    async fn serve_connection(&self, stream: TcpStream, slot: &ConnectionSlot) -> SubscriberError {
        let ended = match ZmtpSocket::accept(stream, FOLLOWER_MESSAGE_BYTES_MAX).await {
            Ok((socket, PeerRole::Subscriber)) => self.send_live(socket, slot).await,
            Ok((socket, PeerRole::Dealer)) => self.serve_replays(socket, slot).await,
            Err(error) => Err(error.into()),
        };
        ended.err().unwrap_or(SubscriberError::Stopping)
    }

    /// Sends each batch, starting with the latest one. Its number shows a subscriber that reconnects whether
    /// it missed batches.
    async fn send_live(&self, mut socket: ZmtpSocket, slot: &ConnectionSlot) -> Result<(), SubscriberError> {
        let (mut newest_seq, mut topics, mut next) = (self.log.watch(), Vec::new(), None);
        loop {
            while let Some(seq) = next {
                match self.log.find(seq) {
                    BatchLookup::Batch(batch) => {
                        if topics.iter().any(|topic: &Bytes| batch.topic.starts_with(topic)) {
                            send(&mut socket, slot, &[&batch.topic, &seq.to_be_bytes(), &batch.payload])
                                .await?;
                        }
                        next = Some(seq + 1);
                    }
                    BatchLookup::NotYet => break,
                    BatchLookup::Expired => return Err(SubscriberError::Behind),
                }
            }
            tokio::select! {
                message = socket.recv() => {
                    update_topics(&mut topics, &message?)?;
                    slot.confirm();
                    if !topics.is_empty() {
                        next = next.or_else(|| Some(self.log.newest_seq()));
                    }
                }
                changed = newest_seq.changed(), if next.is_some() => {
                    changed.map_err(|_| SubscriberError::Stopping)?;
                }
            }
        }
    }

    /// Answers requests for batches from a given number. If some of them are no longer in the log, a
    /// snapshot replaces them.
    async fn serve_replays(
        &self,
        mut socket: ZmtpSocket,
        slot: &ConnectionSlot,
    ) -> Result<(), SubscriberError> {
        loop {
            let request = socket.recv().await?;
            let [_, from] = request.as_slice() else { return Err(SubscriberError::Malformed) };
            let from = <[u8; 8]>::try_from(&from[..]).map_err(|_| SubscriberError::Malformed)?;
            slot.confirm();
            let mut next = u64::from_be_bytes(from);
            if matches!(self.log.find(next), BatchLookup::Expired) {
                next = timeout(SNAPSHOT_TIMEOUT, self.send_snapshot(&mut socket, slot))
                    .await
                    .map_err(|_| SubscriberError::Behind)??;
            }
            loop {
                match self.log.find(next) {
                    BatchLookup::Batch(batch) => {
                        send(&mut socket, slot, &[&[], &next.to_be_bytes(), &batch.payload]).await?;
                        next += 1;
                    }
                    BatchLookup::NotYet => break,
                    BatchLookup::Expired => return Err(SubscriberError::Behind),
                }
            }
            send(&mut socket, slot, &[&[], &REPLAY_END_SEQ, &[]]).await?;
        }
    }

    /// Sends a snapshot of all stored blocks. Returns the number of the batch that follows it.
    async fn send_snapshot(
        &self,
        socket: &mut ZmtpSocket,
        slot: &ConnectionSlot,
    ) -> Result<u64, SubscriberError> {
        let _permit = self.snapshots.acquire().await.map_err(|_| SubscriberError::Stopping)?;
        let StoredSnapshot { first_seq, chunks } = self.request(PublisherCommand::Snapshot).await?;
        let mut next = first_seq;
        for ids in chunks {
            let is_first = next == first_seq;
            let batch = self.request(|reply| PublisherCommand::WriteChunk { ids, is_first, reply }).await?;
            send(socket, slot, &[&[], &next.to_be_bytes(), &batch]).await?;
            next += 1;
        }
        Ok(next)
    }

    async fn request<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> PublisherCommand,
    ) -> Result<T, SubscriberError> {
        let (reply, answer) = oneshot::channel();
        self.commands.send(command(reply)).await.map_err(|_| SubscriberError::Stopping)?;
        answer.await.map_err(|_| SubscriberError::Stopping)
    }
}

impl SubscriberError {
    /// The value of the metric's label.
    const fn as_str(&self) -> &'static str {
        match self {
            Self::Zmtp(ZmtpError::Io(_) | ZmtpError::Closed) => "disconnected",
            Self::Zmtp(ZmtpError::Timeout) | Self::Behind => "slow",
            Self::Zmtp(_) | Self::Malformed => "malformed",
            Self::Evicted => "evicted",
            Self::Stopping => "stopping",
        }
    }
}

/// Applies a subscription or its cancellation.
fn update_topics(topics: &mut Vec<Bytes>, message: &[Bytes]) -> Result<(), SubscriberError> {
    match message {
        [message] if message.first() == Some(&1) && topics.len() < FOLLOWER_TOPICS_MAX => {
            topics.push(message.slice(1..));
            Ok(())
        }
        [message] if message.first() == Some(&0) => {
            let position = topics.iter().position(|topic| **topic == message[1..]);
            position.into_iter().for_each(|at| drop(topics.swap_remove(at)));
            Ok(())
        }
        _ => Err(SubscriberError::Malformed),
    }
}

async fn send(socket: &mut ZmtpSocket, slot: &ConnectionSlot, parts: &[&[u8]]) -> Result<(), ZmtpError> {
    let stall_timeout = Duration::from_millis(FOLLOWER_STALL_MS_MAX);
    timeout(stall_timeout, socket.send(parts)).await.map_err(|_| ZmtpError::Timeout)??;
    slot.record_activity();
    Ok(())
}
