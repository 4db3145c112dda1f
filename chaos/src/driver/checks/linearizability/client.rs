//! A client that performs one operation at a time and records each of them.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::{GroupId, v1};
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};
use v1::directory_client::DirectoryClient;
use v1::propose_command_response::Result as Answer;

use super::command::{
    Reporter, SEQUENCE_MAX, build_command, decode_lookup, interpret_outcome, lookup_request,
};
use crate::driver::channels::NodeChannels;
use crate::linearizability::{Operation, Outcome, Record, Recorder, Reply};

/// Timeout of an operation. After it, the outcome is unknown.
const OPERATION_TIMEOUT: Duration = Duration::from_millis(2_000);
/// Pause before a retry on another node.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// Longest pause between two operations.
const PAUSE_MS_MAX: u64 = 20;
/// Lifetimes of claims. Nearly all of them expire within a history.
const CLAIM_TTLS_MS: [u64; 8] = [300, 300, 500, 500, 900, 1_500, 3_000, 600_000];
/// Lifetimes of pins. The minimum is one second.
const PIN_TTLS_MS: [u64; 5] = [1_000, 1_200, 1_700, 3_000, 600_000];

/// A client with its random numbers and its last view of each object.
pub(super) struct RecordingClient {
    pub(super) id: u32,
    pub(super) nodes: NodeChannels,
    /// The reporter of each object.
    pub(super) reporters: Arc<Vec<Reporter>>,
    pub(super) recorder: Arc<Recorder>,
    pub(super) rng: ChaCha8Rng,
    /// The state of each object according to the last replies.
    pub(super) views: Vec<ObjectView>,
}

/// The state of an object according to the last replies.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ObjectView {
    /// The number of the next report.
    next_sequence: u64,
    /// Token of this client's last claim, which may have expired.
    token: u64,
    /// Whether the claimed block was present.
    is_present: bool,
}

/// The result of an attempt.
enum Attempt {
    Replied(Reply),
    /// The operation was certainly not applied, so another node can be tried.
    NotApplied(String),
    Unknown,
}

impl RecordingClient {
    pub(super) async fn run(
        mut self,
        nodes: watch::Receiver<NodeChannels>,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        while !stop.is_cancelled() {
            self.nodes = nodes.borrow().clone();
            let key = self.rng.random_range(0..self.reporters.len());
            let operation = self.choose(key);
            self.perform(key, operation).await;
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..PAUSE_MS_MAX))).await;
        }
        Ok(())
    }

    /// Chooses an operation. One third of the objects is reported and looked up, one third is mostly claimed, and one
    /// third is pinned.
    fn choose(&mut self, key: usize) -> Operation {
        let ObjectView { token, is_present, .. } = self.views[key];
        let chance = self.rng.random_range(0..100);
        match key % 3 {
            0 => match chance {
                0..50 => self.report(key),
                _ => Operation::Read,
            },
            1 => match chance {
                0..8 => self.report(key),
                // A block that is present cannot be claimed, so report its removal.
                8..70 if is_present => self.report(key),
                8..14 => Operation::Read,
                14..40 if token != 0 => {
                    Operation::Renew { token, ttl_ms: self.choose_ttl_ms(&CLAIM_TTLS_MS) }
                }
                40..52 if token != 0 => Operation::Release { token },
                _ => Operation::Claim { claimant: self.id, ttl_ms: self.choose_ttl_ms(&CLAIM_TTLS_MS) },
            },
            _ => match chance {
                0..30 => Operation::Pin { ttl_ms: self.choose_ttl_ms(&PIN_TTLS_MS) },
                30..70 => Operation::Repin { ttl_ms: self.choose_ttl_ms(&PIN_TTLS_MS) },
                _ => Operation::Unpin,
            },
        }
    }

    fn report(&mut self, key: usize) -> Operation {
        let (known, incarnation) = (self.views[key].next_sequence, self.reporters[key].incarnation);
        if known == 0 {
            return Operation::Report { incarnation, sequence: 1, reset: true };
        }
        // Mostly the next number, sometimes a repeated or a skipped one.
        let sequence = match self.rng.random_range(0..10) {
            0 => known.saturating_sub(1).max(1),
            1 => known + 1,
            _ => known,
        };
        Operation::Report { incarnation, sequence: sequence.min(SEQUENCE_MAX), reset: false }
    }

    fn choose_ttl_ms(&mut self, ttls_ms: &[u64]) -> u64 {
        ttls_ms[self.rng.random_range(0..ttls_ms.len())]
    }

    async fn perform(&mut self, key: usize, operation: Operation) {
        let began_ns = self.recorder.now_ns();
        let mut reply = None;
        let mut node = self.rng.random_range(0..self.nodes.channels.len());
        let until = Instant::now() + OPERATION_TIMEOUT;
        while reply.is_none() && Instant::now() < until {
            match self.attempt(node, key, &operation, until).await {
                Attempt::Replied(answer) => reply = Some(answer),
                Attempt::NotApplied(leader) => {
                    let hinted = self.nodes.addresses.iter().position(|address| *address == leader);
                    node = match hinted {
                        Some(leader) if leader != node => leader,
                        _ => self.rng.random_range(0..self.nodes.channels.len()),
                    };
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                // A retry could apply the operation twice, which the checker does not model.
                Attempt::Unknown => break,
            }
        }
        let view = &mut self.views[key];
        match &reply {
            Some(Reply::Applied { next } | Reply::Gap { next }) => {
                (view.next_sequence, view.is_present) = (*next, next.is_multiple_of(2));
            }
            Some(Reply::Granted { token, .. }) => (view.token, view.is_present) = (*token, false),
            Some(Reply::Held { .. }) => view.is_present = false,
            Some(Reply::Present) => view.is_present = true,
            _ => {}
        }
        let outcome = match reply {
            Some(reply) => Outcome::Replied { at_ns: self.recorder.now_ns(), reply },
            None => Outcome::Unknown,
        };
        self.recorder.record(Record { client: self.id, key: key as u64, operation, began_ns, outcome });
    }

    async fn attempt(&self, node: usize, key: usize, operation: &Operation, until: Instant) -> Attempt {
        let reporter = &self.reporters[key];
        let attempt = async {
            match build_command(key as u64, reporter, operation) {
                Some((group, command)) => self.propose(node, group, command).await,
                None => self.look_up(node, key, until).await,
            }
        };
        tokio::time::timeout_at(until, attempt).await.unwrap_or(Attempt::Unknown)
    }

    async fn propose(&self, node: usize, group: GroupId, command: v1::Command) -> Attempt {
        match self.nodes.propose(node, group, command).await {
            Ok(Some(Answer::Applied(applied))) => {
                let reply = applied.outcome.and_then(|outcome| interpret_outcome(&outcome.kind?));
                reply.map_or(Attempt::Unknown, Attempt::Replied)
            }
            Ok(Some(Answer::NotLeader(other))) => Attempt::NotApplied(other.leader_address),
            Ok(Some(Answer::Unknown(_)) | None) => Attempt::Unknown,
            Err(status) if was_never_sent(&status) => Attempt::NotApplied(String::new()),
            Err(_) => Attempt::Unknown,
        }
    }

    /// Looks up an object. A failed read changes nothing, so another node can be tried.
    async fn look_up(&self, node: usize, key: usize, until: Instant) -> Attempt {
        let mut request = Request::new(lookup_request(key as u64));
        request.set_timeout(until.saturating_duration_since(Instant::now()));
        let mut client = DirectoryClient::new(self.nodes.channels[node].clone());
        match client.lookup_blocks(request).await {
            Ok(found) => Attempt::Replied(decode_lookup(&self.reporters[key], found.get_ref())),
            Err(_) => Attempt::NotApplied(String::new()),
        }
    }
}

/// Whether the request was certainly not sent, because there was no connection.
fn was_never_sent(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}
