//! Clients that send block reports on behalf of nodes that do not exist.
//!
//! The outcome of each report shows whether the previous one was applied exactly once.

use std::time::Duration;

use hearth_cluster::pack_runs;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockDelta, BlockId, GroupId, NodeId, Tier, v1};

use super::caller::Caller;
use super::{Clients, command};
use crate::world::block_source::{BLOCK_BYTES, BLOCKS, block};
use crate::world::world;

/// Number of reporters.
pub(crate) const REPORTERS: u64 = 2;
/// Node id of the first reporter, far above the ids of admitted nodes.
const FIRST_REPORTER_ID: u64 = 1 << 40;

/// Returns the node id of a reporter.
pub(crate) fn reporter_id(number: u64) -> NodeId {
    NodeId(FIRST_REPORTER_ID + number)
}

/// Returns the block that only the report `sequence` of `reporter` adds. The next report removes it, so the directory shows
/// which report it has applied last.
pub(crate) fn marker_block(reporter: u64, sequence: u64) -> BlockId {
    block(1_000_000 * (reporter + 1) + sequence)
}

/// Sends the reports of one node in order until the simulation ends. In between, it sometimes repeats an old report or sends
/// one too early, as a network can, or starts a new incarnation.
pub(super) async fn run(clients: Clients, number: u64) {
    let mut reporter = Reporter { clients, caller: Caller::new(), number, incarnation: 1 };
    for sequence in 1.. {
        reporter.send_next(sequence).await;

        let repeats_previous = world().rng().chance(30);
        let sends_early = world().rng().chance(10);
        let restarts = world().rng().chance(5);
        let pause_ms_max = if world().is_healing() { 400 } else { 150 };
        let pause_ms = world().rng().between(5, pause_ms_max);

        if repeats_previous && sequence > 1 {
            let previous = reporter.build_report(sequence - 1);
            reporter.propose(previous).await;
        }
        if sends_early {
            reporter.send_early(sequence).await;
        }
        if restarts {
            reporter.restart(sequence).await;
        }
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
}

/// A client that reports for one node.
struct Reporter {
    clients: Clients,
    caller: Caller,
    number: u64,
    incarnation: u64,
}

impl Reporter {
    /// Sends the report `sequence`, which follows the acknowledged ones, and reports a violation unless the directory
    /// applies it. Records the number for the check of the recovery.
    async fn send_next(&mut self, sequence: u64) {
        let number = self.number;
        let report = v1::BlockReport { reset: sequence == 1, ..self.build_report(sequence) };
        let outcome = self.propose(report).await;

        let is_applied =
            matches!(&outcome, Kind::ReportApplied(applied) if applied.next_sequence == sequence + 1);
        if !is_applied {
            // The directory has lost or skipped reports, since no other client reports for this node.
            self.clients.report_violation(format!(
                "INV-ACK: report {sequence} of reporter {number} follows acknowledged ones and got {outcome:?}"
            ));
        }
        self.clients.ledger().last_reports.insert(number, sequence);
    }

    /// Sends a report that skips one number after `last_sequence`. Reports a violation unless the directory refuses it as a
    /// gap.
    async fn send_early(&mut self, last_sequence: u64) {
        let early_report = self.build_report(last_sequence + 2);
        let outcome = self.propose(early_report).await;

        let is_gap = matches!(&outcome, Kind::ReportGap(gap) if gap.next_sequence == last_sequence + 1);
        if !is_gap {
            self.clients.report_violation(format!(
                "INV-IDEMPOTENT: a report ahead of {last_sequence} got {outcome:?}"
            ));
        }
    }

    /// Starts a new incarnation with a report that resets the node's blocks, and then sends a late report of the previous
    /// incarnation. Reports a violation unless the directory refuses the late report.
    async fn restart(&mut self, last_sequence: u64) {
        let late_report = self.build_report(last_sequence + 1);
        self.incarnation += 1;
        let first_report = v1::BlockReport { reset: true, ..self.build_report(last_sequence) };
        self.propose(first_report).await;

        let outcome = self.propose(late_report).await;
        if !matches!(outcome, Kind::Superseded(_)) {
            self.clients
                .report_violation(format!("INV-FENCE: a report of an earlier incarnation got {outcome:?}"));
        }
    }

    /// Proposes a report to the directory group until it is acknowledged, and returns its outcome.
    async fn propose(&mut self, report: v1::BlockReport) -> Kind {
        self.clients.write(&mut self.caller, GroupId::DIRECTORY, command(Body::BlockReport(report))).await
    }

    /// Builds a report that adds its marker block, removes the previous one, and changes one of a few shared blocks.
    ///
    /// The report contains nothing random, so that a repeated one is identical.
    fn build_report(&self, sequence: u64) -> v1::BlockReport {
        let id = marker_block(self.number, sequence);
        let marker = BlockDelta { id, tier: Tier::Nvme, added: true, payload_len: BLOCK_BYTES };
        let mut deltas = vec![marker];
        if sequence > 1 {
            deltas.push(BlockDelta { id: marker_block(self.number, sequence - 1), added: false, ..marker });
        }
        deltas.push(BlockDelta {
            id: block(sequence.wrapping_mul(7) % BLOCKS),
            tier: Tier::Host,
            added: !sequence.is_multiple_of(3),
            payload_len: BLOCK_BYTES,
        });

        v1::BlockReport {
            node_id: reporter_id(self.number).0,
            incarnation: self.incarnation,
            sequence,
            reset: false,
            runs: pack_runs(deltas.into_iter()),
            is_directory_full: false,
            is_inventory: false,
        }
    }
}
