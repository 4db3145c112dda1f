//! Simulated clients, one module for each kind of operation, and the record of their requests and responses.

mod admitter;
mod caller;
mod claimant;
mod pinner;
mod reader;
mod reporter;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockKey, GroupId, v1};
use parking_lot::{Mutex, MutexGuard};

use self::caller::{Caller, CommittedCommand};
pub(crate) use self::reader::{ReadFreshness, ReadRecord, ReadResult};
pub(crate) use self::reporter::{REPORTERS, marker_block, reporter_id};
use crate::world::world;

/// Number of readers.
const READERS: u64 = 2;

/// The latest log index of each group that a client has received.
pub(crate) type LogIndexes = BTreeMap<GroupId, u64>;

/// A write that was acknowledged to a client.
#[derive(Clone, Debug)]
pub(crate) struct AcknowledgedWrite {
    pub(crate) group: GroupId,
    pub(crate) index: u64,
    /// `None` if the node created the command from the client's request.
    pub(crate) command: Option<v1::Command>,
    pub(crate) outcome: Kind,
}

/// A pin in a response that does not contain its log index.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ObservedPin {
    pub(crate) pin_id: Bytes,
    pub(crate) expires_at_ms: u64,
    pub(crate) pinned_bytes: u64,
}

/// Numbers of completed operations.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub(crate) struct WorkloadCounts {
    pub(crate) acknowledged: u64,
    pub(crate) claims_granted: u64,
    pub(crate) pins_made: u64,
    pub(crate) reads: u64,
}

/// The responses that all clients received.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// Acknowledged writes that no checker has taken yet.
    acknowledged: Vec<AcknowledgedWrite>,
    /// Reads that no checker has taken yet.
    reads: Vec<ReadRecord>,
    /// Pins that no checker has taken yet.
    pins: Vec<ObservedPin>,
    /// Responses that violate an invariant.
    violations: Vec<String>,
    /// The last acknowledged report of each reporter.
    pub(crate) last_reports: BTreeMap<u64, u64>,
    /// The latest log index of each group that any client has received.
    pub(crate) latest_indexes: LogIndexes,
    /// Linearizable reads that each machine has served.
    pub(crate) linearizable_reads: BTreeMap<usize, u64>,
    pub(crate) counts: WorkloadCounts,
}

/// The ledger that all clients share.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clients(Arc<Mutex<Ledger>>);

impl Clients {
    pub(crate) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock()
    }

    /// Returns the writes that were acknowledged since the last call.
    pub(crate) fn take_acknowledged(&self) -> Vec<AcknowledgedWrite> {
        std::mem::take(&mut self.ledger().acknowledged)
    }

    /// Returns the reads that were served since the last call.
    pub(crate) fn take_reads(&self) -> Vec<ReadRecord> {
        std::mem::take(&mut self.ledger().reads)
    }

    /// Returns the pins that the services of nodes have confirmed since the last call.
    pub(crate) fn take_pins(&self) -> Vec<ObservedPin> {
        std::mem::take(&mut self.ledger().pins)
    }

    /// Returns the first violation that a client has found in a response.
    pub(crate) fn violation(&self) -> Option<String> {
        self.ledger().violations.first().cloned()
    }

    /// Starts all clients as tasks of the calling host, and never returns.
    pub(crate) async fn run(self) -> turmoil::Result {
        for number in 0..REPORTERS {
            tokio::spawn(reporter::run(self.clone(), number));
        }
        for number in 0..claimant::CLAIMANTS {
            tokio::spawn(claimant::run(self.clone(), number));
        }
        for number in 0..pinner::PINNERS {
            tokio::spawn(pinner::run(self.clone(), number));
        }
        for _ in 0..READERS {
            tokio::spawn(reader::run(self.clone()));
        }
        tokio::spawn(pinner::change_namespaces(self.clone()));
        tokio::spawn(admitter::run(self.clone()));
        std::future::pending().await
    }

    /// Proposes a command until it is acknowledged, records the write for the checks of the invariants, and returns its
    /// outcome.
    async fn write(&self, caller: &mut Caller, group: GroupId, command: v1::Command) -> Kind {
        let CommittedCommand { index, outcome } = caller.propose(group, &command).await;
        self.record_write(AcknowledgedWrite {
            group,
            index,
            command: Some(command),
            outcome: outcome.clone(),
        });
        outcome
    }

    /// Traces and counts an acknowledged write, and keeps it for the next check of the invariants.
    fn record_write(&self, write: AcknowledgedWrite) {
        world()
            .record_event(&format!("acknowledged at {}/{}: {:?}", write.group, write.index, write.outcome));

        let mut ledger = self.ledger();
        ledger.counts.acknowledged += 1;
        match write.outcome {
            Kind::ClaimGranted(_) => ledger.counts.claims_granted += 1,
            Kind::Pinned(_) => ledger.counts.pins_made += 1,
            _ => {}
        }
        ledger.observe_index(write.group, write.index);
        ledger.acknowledged.push(write);
    }

    /// Traces and counts a pin that a node's service has confirmed, and keeps it for the next check of the invariants.
    fn record_pin(&self, pin: ObservedPin) {
        world().record_event(&format!("received {pin:?}"));
        let mut ledger = self.ledger();
        ledger.counts.pins_made += 1;
        ledger.pins.push(pin);
    }

    /// Traces and counts a completed read, and keeps it for the next invariant check.
    fn record_read(&self, read: ReadRecord) {
        world().record_event(&format!("{} answers {read:?}", world().machines[read.machine].name));
        let mut ledger = self.ledger();
        ledger.counts.reads += 1;
        if matches!(read.freshness, ReadFreshness::Linearizable(_)) {
            *ledger.linearizable_reads.entry(read.machine).or_default() += 1;
            // Later reads must not return an older state.
            if let ReadResult::Lookup(index) = read.result {
                ledger.observe_index(GroupId::DIRECTORY, index);
            }
        }
        ledger.reads.push(read);
    }

    /// Records a violation that a client has found in a response. The next check of the invariants ends the run.
    fn report_violation(&self, what: String) {
        self.ledger().violations.push(what);
    }
}

impl Ledger {
    /// Records that a client has received a log index, so that later linearizable reads must reflect it.
    fn observe_index(&mut self, group: GroupId, index: u64) {
        let latest = self.latest_indexes.entry(group).or_default();
        *latest = index.max(*latest);
    }
}

/// Returns a command without a timestamp, which the leader adds.
fn command(body: Body) -> v1::Command {
    v1::Command { version: 1, stamp_ms: 0, body: Some(body) }
}

fn key_to_wire(key: BlockKey) -> Bytes {
    key.0.to_vec().into()
}
