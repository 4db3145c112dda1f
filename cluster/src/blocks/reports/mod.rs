//! Block reports: keeps the directory up to date with this node's blocks.
//!
//! After each registration, and after changes were lost, the node compares its inventory with the directory and reports
//! the differences. Otherwise it reports changes.

mod group_reporter;
mod report_queue;
mod source;
mod surplus;

use std::ops::ControlFlow;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hearth_proto::limits::RAFT_ELECTION_MS_MAX;
use hearth_proto::{BlockDelta, DirectoryGroups, Incarnation};
use tokio::sync::Notify;

use self::group_reporter::{GroupReporter, ReportContent, ReportOutcome};
use self::report_queue::{NextReport, ReportQueue};
pub use self::source::{BlockSource, DeltaStatus};
use crate::environment::spawn_blocking;
use crate::error::MemberError;
use crate::membership::Registration;
use crate::node::{ControlState, Leaders, LocalGroups, NodeParts, Proposer};
use crate::state::InventoryDigests;
use crate::state::command::COMMAND_BYTES_MAX;

/// Largest number of changes in one report.
const REPORT_DELTAS_MAX: usize = 8_192;
/// Largest number of changes that wait to be reported. Beyond that number, no more are taken from the store.
const REPORT_QUEUE_MAX: usize = 1 << 18;
/// How long a directory group that accepts nothing may delay the others. Its queue is then dropped, and its inventory
/// is compared once it accepts reports again. Longer than an election.
const REPORT_STALL_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How often a node without changes checks that no other node has reported in its name. The check reads only the
/// local copy of the directory, so it is cheap.
const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const _: () = {
    assert!(REPORT_DELTAS_MAX * 64 <= COMMAND_BYTES_MAX, "a full report must fit into a command");
    assert!(
        RAFT_ELECTION_MS_MAX as u128 * 2 < REPORT_STALL_TIMEOUT.as_millis(),
        "an election must not cause a comparison of the inventory"
    );
};

/// Reports the blocks of this node to the directory groups.
#[derive(Debug)]
pub(crate) struct BlockReporter {
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    leaders: Arc<Leaders>,
    proposer: Arc<Proposer>,
    registration: Arc<Registration>,
    /// Sequence number of the last report to each directory group. It only grows, whatever the incarnation.
    sequences: OnceLock<Vec<AtomicU64>>,
}

/// The queues of one incarnation, one for each directory group.
struct ReportTarget {
    partitioning: DirectoryGroups,
    queues: Vec<ReportQueue>,
    /// Notified when a queue needs the inventory.
    inventory_missing: Notify,
}

impl ReportTarget {
    /// Creates an empty queue for each directory group.
    fn new(partitioning: DirectoryGroups) -> Self {
        let group_count = partitioning.count() as usize;
        // The queues share one limit, but each of them holds at least a full report.
        let deltas_max = (REPORT_QUEUE_MAX / group_count).max(REPORT_DELTAS_MAX);
        let queues = (0..group_count).map(|_| ReportQueue::new(deltas_max, REPORT_STALL_TIMEOUT)).collect();

        // Every new queue starts with the inventory.
        let inventory_missing = Notify::new();
        inventory_missing.notify_one();
        Self { partitioning, queues, inventory_missing }
    }

    /// Drops the changes in a queue, and wakes the task that reads the inventory (all blocks in the store). The queue's
    /// group then compares that inventory with its replicas, which makes up for the dropped changes.
    fn require_inventory(&self, queue: &ReportQueue) {
        queue.require_inventory();
        self.inventory_missing.notify_one();
    }

    /// Adds each change to the queue of its block's group.
    fn push(&self, deltas: &[BlockDelta]) {
        if let [only_queue] = &self.queues[..] {
            only_queue.push(deltas.iter().copied());
            return;
        }

        let mut deltas_by_group = vec![Vec::new(); self.queues.len()];
        for delta in deltas {
            let position = self.partitioning.position_of(&delta.id.key);
            deltas_by_group[position].push(*delta);
        }
        for (queue, group_deltas) in self.queues.iter().zip(deltas_by_group) {
            queue.push(group_deltas.into_iter());
        }
    }
}

impl BlockReporter {
    pub(crate) fn new(parts: &NodeParts, registration: Arc<Registration>) -> Self {
        Self {
            control: parts.control.clone(),
            groups: parts.groups.clone(),
            leaders: parts.leaders.clone(),
            proposer: parts.proposer.clone(),
            registration,
            sequences: OnceLock::new(),
        }
    }

    /// Reports this node's blocks to the directory, and starts again with the inventory whenever the node registers with
    /// a new incarnation. Returns only with the error that has ended the reports.
    pub(crate) async fn run(&self, source: &Arc<dyn BlockSource>) -> MemberError {
        let mut registered = self.registration.subscribe();
        loop {
            let incarnation = *registered.borrow_and_update();
            let report = async {
                match incarnation {
                    Some(incarnation) => self.report_incarnation(incarnation, source).await,
                    // A node reports nothing until it has registered.
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                // Changes in a dropped report are part of the next incarnation's inventory.
                changed = registered.changed() => if changed.is_err() {
                    return MemberError::Stopped { detail: "the member was dropped".into() };
                },
                error = report => return error,
            }
        }
    }

    /// Runs all tasks that report for one incarnation, until one of them fails.
    async fn report_incarnation(
        &self,
        incarnation: Incarnation,
        source: &Arc<dyn BlockSource>,
    ) -> MemberError {
        let partitioning = self.control.wait_for_partitioning().await;
        let target = ReportTarget::new(partitioning);
        let reporters = (0..target.queues.len())
            .map(|position| Box::pin(self.report_to_group(incarnation, position, &target, source)));
        tokio::select! {
            (error, ..) = futures::future::select_all(reporters) => error,
            error = self.distribute_inventory(source, &target) => error,
            error = self.distribute_changes(&**source, &target) => error,
        }
    }

    /// Waits until queues need the inventory, computes its digests, and hands them to those queues. One pass over the
    /// store serves all waiting queues. Repeats this, and returns only if the inventory cannot be read.
    async fn distribute_inventory(
        &self,
        source: &Arc<dyn BlockSource>,
        target: &ReportTarget,
    ) -> MemberError {
        let partitioning = target.partitioning;
        loop {
            target.inventory_missing.notified().await;
            let mut waiting_positions = Vec::new();
            for (position, queue) in target.queues.iter().enumerate() {
                let needs_inventory = queue.start_inventory();
                if needs_inventory {
                    waiting_positions.push(position);
                }
            }
            if waiting_positions.is_empty() {
                continue;
            }

            // The inventory is read on another thread, because the store may have millions of blocks and heartbeats
            // must continue meanwhile.
            let source = Arc::clone(source);
            let reading = spawn_blocking(move || digest_inventory(&*source, partitioning));
            let digests_by_group = match reading.await {
                Ok(digests_by_group) => digests_by_group,
                Err(error) => {
                    return MemberError::Stopped { detail: format!("the inventory cannot be read: {error}") };
                }
            };

            for (position, digests) in digests_by_group.into_iter().enumerate() {
                if waiting_positions.contains(&position) {
                    target.queues[position].set_inventory(digests);
                }
            }
        }
    }

    /// Moves changes from the store to the queues of their groups. If the store has lost changes, or a group does not
    /// empty its full queue in time, the affected groups receive the inventory instead. Never returns.
    async fn distribute_changes(&self, source: &dyn BlockSource, target: &ReportTarget) -> MemberError {
        let mut deltas = Vec::with_capacity(REPORT_DELTAS_MAX);
        loop {
            source.ready().await;
            for queue in &target.queues {
                let has_capacity = queue.wait_for_capacity().await;
                // A stalled group must not delay the others any longer.
                if !has_capacity {
                    target.require_inventory(queue);
                }
            }

            deltas.clear();
            let status = source.take_deltas(REPORT_DELTAS_MAX, &mut deltas);
            if status == DeltaStatus::Overflowed {
                for queue in &target.queues {
                    target.require_inventory(queue);
                }
            } else {
                target.push(&deltas);
            }

            // The task yields, because a store that always has changes would otherwise keep the reports from being
            // sent.
            tokio::task::yield_now().await;
        }
    }

    /// Sends the content of the queue at `position` to its directory group: the inventory's digests when they are due,
    /// and otherwise changes. Returns only with an error. Once the group has seen a later incarnation, this sends nothing
    /// more and never returns.
    async fn report_to_group(
        &self,
        incarnation: Incarnation,
        position: usize,
        target: &ReportTarget,
        source: &Arc<dyn BlockSource>,
    ) -> MemberError {
        let queue = &target.queues[position];
        let sequences =
            self.sequences.get_or_init(|| target.queues.iter().map(|_| AtomicU64::new(0)).collect());
        let mut reporter =
            GroupReporter::new(self, incarnation, target.partitioning, position, queue, &sequences[position]);
        loop {
            let next_report = tokio::time::timeout(DIRECTORY_CHECK_INTERVAL, queue.next()).await;
            let mut outcome = match next_report {
                Ok(NextReport::Inventory(digests)) => reporter.resync(digests, source).await,
                Ok(NextReport::Changes(deltas)) => reporter.report(deltas, ReportContent::Changes).await,
                Err(_idle) => Ok(reporter.check_directory()),
            };

            // A full directory needs further work: evicting for new blocks, and offering the skipped ones again.
            if matches!(outcome, Ok(ReportOutcome::Applied)) {
                reporter.evict_surplus(source).await;
                if reporter.is_relist_due() {
                    outcome = reporter.relist(source).await;
                }
            }

            match outcome {
                Ok(ReportOutcome::Applied) => {}
                Ok(ReportOutcome::Gap) => {
                    tracing::info!(%incarnation, position, "the directory needs the inventory");
                    reporter.cancel_relist();
                    target.require_inventory(queue);
                }
                // The heartbeats detect the newer incarnation too, and then this future is dropped.
                Ok(ReportOutcome::Fenced) => return std::future::pending().await,
                Err(error) => return error,
            }
        }
    }
}

/// Reads the whole inventory, and returns its digests for each directory group. Blocks the thread.
fn digest_inventory(source: &dyn BlockSource, partitioning: DirectoryGroups) -> Vec<InventoryDigests> {
    // With more groups, each group has fewer blocks and needs fewer digests, so the total stays bounded.
    let group_count = partitioning.count() as usize;
    let parts = (InventoryDigests::PARTS_MAX / group_count).max(1).next_power_of_two();

    let mut digests_by_group = vec![InventoryDigests::new(parts); group_count];
    // The visitor never breaks, so the result carries no information.
    let _ = source.for_each_replica(&mut |delta| {
        let position = partitioning.position_of(&delta.id.key);
        digests_by_group[position].add(&delta.id, delta.tier);
        ControlFlow::Continue(())
    });
    digests_by_group
}
