//! Clients that send block reports in the name of nodes that do not exist.
//!
//! The outcome of each report shows whether the previous one was applied exactly once.

use std::time::Duration;

use hearth_cluster::pack_runs;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockDelta, BlockId, GroupId, NodeId, Tier, v1};

use super::caller::Caller;
use super::{Clients, command};
use crate::world::block_source::{BLOCKS, block};
use crate::world::world;

/// Number of reporters.
pub(crate) const REPORTERS: u64 = 2;
/// Node id of the first reporter, far above the ids of admitted nodes.
const FIRST_REPORTER_ID: u64 = 1 << 40;

/// Returns the node id of a reporter.
pub(crate) fn reporter_id(number: u64) -> NodeId {
    NodeId(FIRST_REPORTER_ID + number)
}

/// Returns the block that marks a reporter's last report. Each report adds its own and removes the previous one.
pub(crate) fn marker_block(reporter: u64, sequence: u64) -> BlockId {
    block(1_000_000 * (reporter + 1) + sequence)
}

/// Sends one report after the other, and repeats some of them later, as a network can.
pub(super) async fn run(clients: Clients, number: u64) {
    let mut caller = Caller::new();
    let (mut incarnation, mut reset) = (1, true);
    for sequence in 1.. {
        let outcome =
            propose_report(&clients, &mut caller, build_report(number, incarnation, sequence, reset)).await;
        match &outcome {
            Kind::ReportApplied(applied) if applied.next_sequence == sequence + 1 => {}
            // The directory has lost or skipped reports, since no other client reports for this node.
            other => clients.report_violation(format!(
                "INV-ACK: report {sequence} of reporter {number} follows acknowledged ones and got {other:?}"
            )),
        }
        clients.ledger().last_reports.insert(number, sequence);
        reset = false;
        let (again, ahead, renew, pause) = {
            let mut rng = world().rng();
            let longest = if world().is_healing() { 400 } else { 150 };
            (rng.chance(30), rng.chance(10), rng.chance(5), rng.between(5, longest))
        };
        if again && sequence > 1 {
            propose_report(&clients, &mut caller, build_report(number, incarnation, sequence - 1, false))
                .await;
        }
        if ahead {
            // A report that arrives before its predecessor must be refused as a gap.
            let early = build_report(number, incarnation, sequence + 2, false);
            let outcome = propose_report(&clients, &mut caller, early).await;
            if !matches!(&outcome, Kind::ReportGap(gap) if gap.next_sequence == sequence + 1) {
                clients.report_violation(format!(
                    "INV-IDEMPOTENT: a report ahead of {sequence} got {outcome:?}"
                ));
            }
        }
        if renew {
            let late = build_report(number, incarnation, sequence + 1, false);
            incarnation += 1;
            propose_report(&clients, &mut caller, build_report(number, incarnation, sequence, true)).await;
            // A report of the previous incarnation that is still in flight must be refused.
            let outcome = propose_report(&clients, &mut caller, late).await;
            if !matches!(outcome, Kind::Superseded(_)) {
                clients.report_violation(format!(
                    "INV-FENCE: a report of an earlier incarnation got {outcome:?}"
                ));
            }
        }
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
}

async fn propose_report(clients: &Clients, caller: &mut Caller, report: v1::Command) -> Kind {
    clients.write(caller, GroupId::DIRECTORY, report).await
}

/// Builds a report that adds its marker block, removes the previous one, and changes one of a few shared blocks.
///
/// It depends only on the arguments, so that a repeated report is identical.
fn build_report(reporter_number: u64, incarnation: u64, sequence: u64, reset: bool) -> v1::Command {
    let delta = |id, tier, added| BlockDelta { id, tier, added, payload_len: 4_096 };
    let mut deltas = vec![delta(marker_block(reporter_number, sequence), Tier::Nvme, true)];
    if sequence > 1 {
        deltas.push(delta(marker_block(reporter_number, sequence - 1), Tier::Nvme, false));
    }
    let number = sequence.wrapping_mul(7) % BLOCKS;
    deltas.push(delta(block(number), Tier::Host, !sequence.is_multiple_of(3)));
    let (node_id, runs) = (reporter_id(reporter_number).0, pack_runs(deltas.into_iter()));
    command(Body::BlockReport(v1::BlockReport {
        node_id,
        incarnation,
        sequence,
        reset,
        runs,
        is_directory_full: false,
        is_inventory: false,
    }))
}
