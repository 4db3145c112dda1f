//! The invariants that are checked throughout a history, one file for each.
//!
//! docs/internals/invariants.md lists those with an id (`INV-…`).

mod applied_log;
mod directory;
mod linearizable_reads;
mod one_outcome;
mod raft;
mod recovery;
mod replicated_time;
mod retention;

use std::sync::Arc;

use hearth_cluster::Cluster;
use hearth_cluster::sim::GroupView;
use hearth_proto::GroupId;

use self::applied_log::AppliedLog;
use self::directory::{FencedLookups, IncarnationsGrow, OneClaimant, ReportsAppliedOnce};
use self::one_outcome::OneOutcome;
use self::raft::{
    CommittedLog, LeaderCompleteness, LogMatching, StateMachineSafety, VoteQuorum, WriteDurability,
};
use self::recovery::Recovery;
use self::replicated_time::ReplicatedTime;
use self::retention::{NamespaceHistory, PinLifetimes, PinQuota};
use crate::workload::{AcknowledgedWrite, Clients};
use crate::world::World;
use crate::world::machine::Machine;

/// The groups of a simulated cluster.
pub(crate) const GROUPS: [GroupId; 2] = [GroupId::CONTROL, GroupId::DIRECTORY];

/// A running node's state at check time.
pub(crate) struct NodeView {
    pub(crate) machine: Arc<Machine>,
    pub(crate) cluster: Cluster,
    pub(crate) groups: Vec<GroupView>,
}

impl NodeView {
    pub(crate) fn group(&self, id: GroupId) -> &GroupView {
        self.groups.iter().find(|view| view.group == id).expect("every directory node has every group")
    }
}

/// All invariants with their accumulated state.
#[derive(Default)]
pub(crate) struct InvariantChecks {
    clients: Clients,
    committed: CommittedLog,
    log_matching: LogMatching,
    vote_quorum: VoteQuorum,
    leader_completeness: LeaderCompleteness,
    state_machine_safety: StateMachineSafety,
    acknowledged: WriteDurability,
    incarnations: IncarnationsGrow,
    reports: ReportsAppliedOnce,
    fence: FencedLookups,
    applied_log: AppliedLog,
    namespaces: NamespaceHistory,
    one_outcome: OneOutcome,
    replicated_time: ReplicatedTime,
    one_claimant: OneClaimant,
    pins: PinLifetimes,
    pin_quota: PinQuota,
    recovery: Recovery,
}

impl InvariantChecks {
    pub(crate) fn new(clients: Clients) -> Self {
        Self { clients, ..Self::default() }
    }

    /// Checks every invariant against what has happened since the last call. The order matters: later checks use the logs
    /// that earlier ones have recorded.
    ///
    /// # Errors
    /// The violated invariant, and how it is violated.
    pub(crate) fn check(&mut self, world: &World) -> Result<(), String> {
        if let Some(violation) = self.clients.violation() {
            return Err(violation);
        }
        if let Some(violation) = world.violation() {
            return Err(violation);
        }
        for machine in &world.machines {
            if let Some(why) = machine.exit_error() {
                return Err(format!("a node stopped: {}: {why}", machine.name));
            }
        }

        let nodes = observe_nodes(world);
        self.committed.check(&nodes)?;
        self.log_matching.check(world)?;
        self.vote_quorum.check(world, &nodes)?;
        self.leader_completeness.check(&nodes, &self.committed)?;
        self.state_machine_safety.check(&nodes)?;
        let acknowledged = self.clients.take_acknowledged();
        self.acknowledged.check(&acknowledged, &self.committed, &self.applied_log)?;

        self.incarnations.check(&nodes)?;
        self.incarnations.check(&observe_storage_nodes(world))?;
        self.reports.check(&nodes, &self.committed)?;
        self.fence.check(world, &nodes)?;

        self.check_applied(world, &nodes, &acknowledged)
    }

    /// Takes the entries that nodes have applied since the last call, adds them to the models, and checks the invariants
    /// that depend on their outcomes. `acknowledged` has the writes that clients have completed since the last call.
    fn check_applied(
        &mut self,
        world: &World,
        nodes: &[NodeView],
        acknowledged: &[AcknowledgedWrite],
    ) -> Result<(), String> {
        let events = world.take_applied();
        self.applied_log.add(&events);
        self.namespaces.extend_from(&self.applied_log);

        let applied_log = &self.applied_log;
        let namespaces = &self.namespaces;
        self.one_outcome.check(world, &events, acknowledged, applied_log)?;
        self.replicated_time.check(world, nodes, &events, applied_log)?;
        self.one_claimant.check(nodes, applied_log)?;
        self.pins.check(nodes, applied_log, namespaces, &self.clients.take_pins())?;
        self.pin_quota.check(nodes, applied_log, namespaces)?;
        linearizable_reads::check(world, &self.clients.take_reads(), applied_log, namespaces)
    }

    /// Records the progress of the clients, which [`Self::is_healed`] requires them to exceed. Call it when the faults end.
    pub(crate) fn begin_healing(&mut self) {
        self.recovery.begin(&self.clients);
    }

    /// Whether the cluster has recovered.
    ///
    /// # Errors
    /// An acknowledged write is still missing, although every node has recovered.
    pub(crate) fn is_healed(&mut self, world: &World) -> Result<bool, String> {
        let is_healed = self.recovery.check(world, &observe_nodes(world), &self.clients);
        if is_healed {
            self.acknowledged.finish()?;
            self.one_outcome.finish()?;
        }
        Ok(is_healed)
    }

    /// Returns the condition that the last recovery check found unmet.
    pub(crate) fn recovery_problem(&self) -> &str {
        self.recovery.problem()
    }

    /// Returns the number of committed entries in all groups.
    pub(crate) fn committed_count(&self) -> u64 {
        self.committed.count()
    }

    /// Returns the number of leaderships that were observed in all groups.
    pub(crate) fn leaderships(&self) -> u64 {
        self.vote_quorum.leaderships()
    }

    /// Returns how often a node has skipped entries by a snapshot.
    pub(crate) fn snapshots_installed(&self) -> u64 {
        self.committed.snapshots_installed()
    }
}

/// Returns the present state of the running directory nodes. Omits a node that has just joined and does not run all groups
/// yet.
fn observe_nodes(world: &World) -> Vec<NodeView> {
    let mut nodes = Vec::new();
    for machine in world.directory_machines() {
        let Some(cluster) = machine.cluster() else { continue };
        if !cluster.holds_directory() {
            continue;
        }
        let groups = cluster.observe();
        if groups.len() == GROUPS.len() {
            nodes.push(NodeView { machine: machine.clone(), cluster, groups });
        }
    }
    nodes
}

/// Returns the running storage nodes, which have a copy of the control state but no groups.
fn observe_storage_nodes(world: &World) -> Vec<NodeView> {
    let mut nodes = Vec::new();
    for machine in world.machines.iter().filter(|machine| machine.plan.storage_only) {
        if let Some(cluster) = machine.cluster() {
            nodes.push(NodeView { machine: machine.clone(), cluster, groups: Vec::new() });
        }
    }
    nodes
}
