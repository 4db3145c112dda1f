//! A client that performs one operation at a time and records each of them.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::limits::{CLAIM_TTL_MS_MIN, PIN_TTL_MS_MIN};
use hearth_proto::{GroupId, v1};
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Status};
use v1::directory_client::DirectoryClient;
use v1::propose_command_response::Result as Answer;

use super::command::{
    Reporter, SEQUENCE_MAX, build_command, decode_lookup, interpret_outcome, lookup_request,
};
use crate::driver::channels::NodeChannels;
use crate::linearizability::{Operation, Outcome, Record, Recorder, Reply, report_holds_block};

/// Timeout of an operation, including its retries. After it, the outcome is unknown.
const OPERATION_TIMEOUT: Duration = Duration::from_millis(2_000);
/// Pause before a retry on another node, so that a client does not spin while no node leads.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
const _: () =
    assert!(RETRY_PAUSE.as_millis() < OPERATION_TIMEOUT.as_millis(), "a retry must fit into an operation");
/// Longest pause between two operations. Random pauses vary which operations overlap.
const PAUSE_MS_MAX: u64 = 20;
/// Lifetimes of claims. Nearly all of them expire within a history.
const CLAIM_TTLS_MS: [u64; 8] = [300, 300, 500, 500, 900, 1_500, 3_000, 600_000];
/// Lifetimes of pins. Most are close to the shortest one that the cluster allows, and expire within a history.
const PIN_TTLS_MS: [u64; 5] = [1_000, 1_200, 1_700, 3_000, 600_000];
const _: () = assert!(PIN_TTL_MS_MIN <= PIN_TTLS_MS[0], "the cluster refuses shorter pins");
const _: () = assert!(CLAIM_TTL_MS_MIN <= CLAIM_TTLS_MS[0], "the cluster refuses shorter claims");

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
    /// The number of the next report; zero if it is unknown, or if the directory requires a reset.
    next_sequence: u64,
    /// Token of this client's last claim, which may have expired; zero before the first one.
    token: u64,
    /// Whether the claimed block was present.
    is_present: bool,
}

impl ObjectView {
    /// Updates the view with what `reply` reveals about the object, so that the client's next operations are likely to
    /// succeed.
    fn update(&mut self, reply: &Reply) {
        match *reply {
            Reply::Applied { next } | Reply::Gap { next } => {
                self.next_sequence = next;
                // The next report changes the presence of the block, so it adds the block if that is absent.
                self.is_present = !report_holds_block(next);
            }
            Reply::Granted { token, .. } => {
                self.token = token;
                self.is_present = false;
            }
            Reply::Held { .. } => self.is_present = false,
            Reply::Present => self.is_present = true,
            _ => {}
        }
    }
}

/// The result of sending an operation to one node.
enum Attempt {
    Replied(Reply),
    /// The operation was certainly not applied, so another node can be tried.
    NotApplied {
        /// Position of the node that the response names as the leader.
        leader: Option<usize>,
    },
    Unknown,
}

impl RecordingClient {
    /// Performs random operations on random objects until `stop` is cancelled.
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

            let pause_ms = self.rng.random_range(0..PAUSE_MS_MAX);
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
        Ok(())
    }

    /// Chooses a random operation for the object `key`. The key decides its kind: one third of the objects is reported and
    /// looked up, one third is mostly claimed, and one third is pinned.
    fn choose(&mut self, key: usize) -> Operation {
        let percentile = self.rng.random_range(0..100);
        match key % 3 {
            0 => self.choose_report_or_read(key, percentile),
            1 => self.choose_claim_operation(key, percentile),
            _ => self.choose_pin_operation(percentile),
        }
    }

    /// Chooses a report or a read, equally often. `percentile` is a random number below 100.
    fn choose_report_or_read(&mut self, key: usize, percentile: i32) -> Operation {
        match percentile {
            0..50 => self.choose_report(key),
            _ => Operation::Read,
        }
    }

    /// Chooses an operation for an object that is mostly claimed: a claim, a renewal or release with the client's last
    /// token, or sometimes a report or a read. `percentile` is a random number below 100.
    fn choose_claim_operation(&mut self, key: usize, percentile: i32) -> Operation {
        let ObjectView { token, is_present, .. } = self.views[key];
        let has_claimed = token != 0;
        match percentile {
            0..8 => self.choose_report(key),
            // A block that is present cannot be claimed, so report its removal.
            8..70 if is_present => self.choose_report(key),
            8..14 => Operation::Read,
            14..40 if has_claimed => Operation::Renew { token, ttl_ms: self.choose_ttl_ms(&CLAIM_TTLS_MS) },
            40..52 if has_claimed => Operation::Release { token },
            _ => Operation::Claim { claimant: self.id, ttl_ms: self.choose_ttl_ms(&CLAIM_TTLS_MS) },
        }
    }

    /// Chooses whether to create, renew or remove a pin. `percentile` is a random number below 100.
    fn choose_pin_operation(&mut self, percentile: i32) -> Operation {
        match percentile {
            0..30 => Operation::Pin { ttl_ms: self.choose_ttl_ms(&PIN_TTLS_MS) },
            30..70 => Operation::Repin { ttl_ms: self.choose_ttl_ms(&PIN_TTLS_MS) },
            _ => Operation::Unpin,
        }
    }

    /// Chooses a report for the object `key`. It is a reset with the number 1 if the client does not know which number the
    /// directory expects.
    fn choose_report(&mut self, key: usize) -> Operation {
        let next_sequence = self.views[key].next_sequence;
        let incarnation = self.reporters[key].incarnation;
        if next_sequence == 0 {
            return Operation::Report { incarnation, sequence: 1, reset: true };
        }

        // Mostly the next number, sometimes a repeated or a skipped one.
        let sequence = match self.rng.random_range(0..10) {
            0 => (next_sequence - 1).max(1),
            1 => next_sequence + 1,
            _ => next_sequence,
        };
        Operation::Report { incarnation, sequence: sequence.min(SEQUENCE_MAX), reset: false }
    }

    fn choose_node(&mut self) -> usize {
        self.rng.random_range(0..self.nodes.channels.len())
    }

    fn choose_ttl_ms(&mut self, ttls_ms: &[u64]) -> u64 {
        ttls_ms[self.rng.random_range(0..ttls_ms.len())]
    }

    /// Performs an operation on the object `key`, and adds it to the history with its start, its end and its reply. Without
    /// a reply, its outcome is recorded as unknown.
    async fn perform(&mut self, key: usize, operation: Operation) {
        let began_ns = self.recorder.now_ns();
        let outcome = match self.send_with_retries(key, &operation).await {
            Some(reply) => {
                self.views[key].update(&reply);
                Outcome::Replied { at_ns: self.recorder.now_ns(), reply }
            }
            None => Outcome::Unknown,
        };
        self.recorder.record(Record { client: self.id, key: key as u64, operation, began_ns, outcome });
    }

    /// Sends an operation to one node after the other, for as long as each attempt has certainly not applied it. Returns
    /// the reply, or `None` if the outcome of an attempt is unknown or [`OPERATION_TIMEOUT`] has passed.
    async fn send_with_retries(&mut self, key: usize, operation: &Operation) -> Option<Reply> {
        let mut node = self.choose_node();
        let deadline = Instant::now() + OPERATION_TIMEOUT;
        while Instant::now() < deadline {
            match self.attempt(node, key, operation, deadline).await {
                Attempt::Replied(reply) => return Some(reply),
                // A retry could apply the operation twice, which the checker does not model.
                Attempt::Unknown => return None,
                Attempt::NotApplied { leader: Some(leader) } if leader != node => node = leader,
                Attempt::NotApplied { .. } => node = self.choose_node(),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        None
    }

    /// Sends an operation to one node: a read as a lookup, and any other operation as a command. The outcome is unknown if
    /// there is no response by `deadline`.
    async fn attempt(&self, node: usize, key: usize, operation: &Operation, deadline: Instant) -> Attempt {
        let reporter = &self.reporters[key];
        let attempt = async {
            match build_command(key as u64, reporter, operation) {
                Some((group, command)) => self.propose(node, group, command).await,
                None => self.look_up(node, key, deadline).await,
            }
        };
        tokio::time::timeout_at(deadline, attempt).await.unwrap_or(Attempt::Unknown)
    }

    /// Proposes a command to one node, and classifies the response. The command is certainly not applied only if the node is
    /// not the leader or does not have the group, as a cold node does, or if the request was never sent.
    async fn propose(&self, node: usize, group: GroupId, command: v1::Command) -> Attempt {
        match self.nodes.propose(node, group, command).await {
            Ok(Some(Answer::Applied(applied))) => {
                let Some(kind) = applied.outcome.and_then(|outcome| outcome.kind) else {
                    return Attempt::Unknown;
                };
                match interpret_outcome(&kind) {
                    Some(reply) => Attempt::Replied(reply),
                    None => Attempt::Unknown,
                }
            }
            Ok(Some(Answer::NotLeader(hint))) => {
                Attempt::NotApplied { leader: self.nodes.position_of(&hint.leader_address) }
            }
            Ok(Some(Answer::Unknown(_)) | None) => Attempt::Unknown,
            Err(status) if status.code() == Code::NotFound || was_never_sent(&status) => {
                Attempt::NotApplied { leader: None }
            }
            Err(_) => Attempt::Unknown,
        }
    }

    /// Reads the number of the last report of the object `key` by a linearizable lookup on one node. A failed read counts
    /// as not applied, because it changes nothing and may be repeated on another node.
    async fn look_up(&self, node: usize, key: usize, deadline: Instant) -> Attempt {
        let mut request = Request::new(lookup_request(key as u64));
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        let mut client = DirectoryClient::new(self.nodes.channels[node].clone());
        match client.lookup_blocks(request).await {
            Ok(response) => Attempt::Replied(decode_lookup(&self.reporters[key], response.get_ref())),
            Err(_) => Attempt::NotApplied { leader: None },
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
