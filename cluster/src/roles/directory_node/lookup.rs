//! Lookups in this node's copy of the directory.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::FutureExt;
use hearth_proto::{BlockId, Fingerprint, GroupId, Incarnation, LogIndex, NodeId, Tier, v1};
use smallvec::SmallVec;
use v1::NodeState;

use super::{AnnouncedReplica, DirectoryNode};
use crate::error::ReadError;
use crate::node::replicas::{
    ChainReplicas, LookupResult, ReplicaLocation, ReplicaQuery, copies_by_node, has_durable_copy,
};
use crate::node::{Freshness, GroupSet};
use crate::planted_bugs::PlantedBug;
use crate::raft::Group;
use crate::state::{Control, Directory, Replica, State};

/// Number of nodes whose incarnations one lookup caches, instead of reading the control state for each block.
const INCARNATION_CACHE_SIZE: usize = 8;

impl DirectoryNode {
    /// Waits until this node's copy is as new as the query requires, and searches it.
    pub(crate) async fn find_replicas(
        &self,
        query: ReplicaQuery<'_>,
        deadline: Instant,
    ) -> Result<LookupResult, ReadError> {
        if *query.freshness != Freshness::Any {
            // The control state determines which replicas are valid.
            let mut groups = BTreeSet::from([GroupId::CONTROL]);
            groups.extend(query.fingerprints.iter().map(|fingerprint| self.set.group_of(fingerprint).id()));
            let groups = Vec::from_iter(groups);
            // Boxed, because the future is large and most lookups do not wait.
            self.reads.wait_until_fresh(&groups, query.freshness, deadline).boxed().await?;
        }
        Ok(self.lookup(query.fingerprints, query.announced_except))
    }

    /// Searches this node's copy as it is. With `announced_except`, the result includes the blocks that all other nodes
    /// have announced.
    pub(crate) fn lookup(
        &self,
        fingerprints: &[Fingerprint],
        announced_except: Option<NodeId>,
    ) -> LookupResult {
        let mut result = LookupResult { staleness: Some(Duration::ZERO), ..LookupResult::unknown(0) };
        let control = self.control.read();
        result.replicas = match &self.set.groups[..] {
            [group] => lookup_in_group(&mut result, &control, group, fingerprints),
            _ => lookup_in_groups(&mut result, &control, &self.set, fingerprints),
        };
        if let Some(caller) = announced_except {
            self.add_announced(&mut result.replicas, &control, fingerprints, caller);
        }
        if control.has_down_node()
            && let Some(first) = result.replicas.iter().position(<[_]>::is_empty)
            && let State::Directory(directory) = &self.set.group_of(&fingerprints[first]).replicated().state
        {
            result.is_miss_offline =
                !find_offline_replicas(&control, directory, &fingerprints[first]).is_empty();
        }
        result
    }

    /// Whether another node keeps a block as durably as this one.
    pub(crate) fn is_durable_elsewhere(&self, id: &BlockId) -> bool {
        let found = self.lookup(&[Fingerprint::of(id)], None);
        has_durable_copy(&self.control, &copies_by_node(&found.replicas[0]))
    }

    /// The payload length and the offline replicas of each block.
    pub(crate) fn block_details(&self, fingerprints: &[Fingerprint]) -> Vec<v1::BlockDetails> {
        let control = self.control.read();
        let mut details = Vec::with_capacity(fingerprints.len());
        for fingerprint in fingerprints {
            details.push(match &self.set.group_of(fingerprint).replicated().state {
                State::Directory(directory) => v1::BlockDetails {
                    payload_len: directory.payload_len(fingerprint),
                    offline: find_offline_replicas(&control, directory, fingerprint),
                },
                State::Control(_) => v1::BlockDetails::default(),
            });
        }
        details
    }

    /// Adds the announced replica to each block that the directory lists on no other node than `caller`.
    fn add_announced(
        &self,
        chain: &mut ChainReplicas,
        control: &Control,
        fingerprints: &[Fingerprint],
        caller: NodeId,
    ) {
        let now = Instant::now();
        let cache = self.announced.lock();
        let mut announced = Vec::with_capacity(fingerprints.len());
        for (fingerprint, listed) in fingerprints.iter().zip(chain.iter()) {
            // Searching the announcements for listed blocks too would take longer than the lookup itself.
            let is_unlisted = listed.iter().all(|replica| replica.node == caller);
            announced.push(if is_unlisted { cache.find(now, fingerprint) } else { None });
        }
        drop(cache);
        if announced.iter().all(Option::is_none) {
            return;
        }
        let mut merged = ChainReplicas::with_capacity(fingerprints.len());
        for (listed, announced) in chain.iter().zip(announced) {
            if let Some(AnnouncedReplica { node, incarnation }) = announced
                && node != caller
                && control.serving_incarnation(node) == Some(incarnation)
            {
                // An announced block is in the arena of its node.
                merged.add_to_open_block(ReplicaLocation { node, incarnation, tier: Tier::Host });
            }
            merged.push(listed.iter().copied());
        }
        *chain = merged;
    }
}

fn lookup_in_groups(
    result: &mut LookupResult,
    control: &Control,
    set: &GroupSet,
    fingerprints: &[Fingerprint],
) -> ChainReplicas {
    let partitioning = set.partitioning;
    let mut shares: Vec<Vec<Fingerprint>> = vec![Vec::new(); set.groups.len()];
    for fingerprint in fingerprints {
        shares[partitioning.position_of_fingerprint(fingerprint)].push(*fingerprint);
    }
    let mut found = Vec::with_capacity(shares.len());
    for (group, share) in set.groups.iter().zip(&shares) {
        // A group that is not searched does not count for the age of the result.
        if share.is_empty() {
            found.push(ChainReplicas::default());
        } else {
            found.push(lookup_in_group(result, control, group, share));
        }
    }
    let mut found: Vec<_> = found.iter().map(ChainReplicas::iter).collect();
    let mut replicas = ChainReplicas::with_capacity(fingerprints.len());
    for fingerprint in fingerprints {
        replicas.push(
            found[partitioning.position_of_fingerprint(fingerprint)]
                .next()
                .unwrap_or_default()
                .iter()
                .copied(),
        );
    }
    replicas
}

/// Finds blocks in one group, in their order, and records in the result how new the group's state is.
fn lookup_in_group(
    result: &mut LookupResult,
    control: &Control,
    group: &Group,
    fingerprints: &[Fingerprint],
) -> ChainReplicas {
    let replicated = group.replicated();
    let applied = replicated.applied_index();
    let staleness = group.staleness(applied);
    result.staleness = result.staleness.zip(staleness).map(|(others, this)| others.max(this));
    result.applied.push((group.id(), LogIndex(applied)));
    match &replicated.state {
        State::Directory(directory) => find_replicas(control, directory, fingerprints),
        State::Control(_) => ChainReplicas::none(fingerprints.len()),
    }
}

/// The valid replicas: those of nodes that are up with the incarnation that reported the replica.
fn find_replicas(control: &Control, directory: &Directory, fingerprints: &[Fingerprint]) -> ChainReplicas {
    let count = fingerprints.len();
    let mut chain = ChainReplicas::with_capacity(count);
    // The incarnations are cached, because the blocks of a chain are usually on few nodes.
    let mut known: SmallVec<[(NodeId, Option<Incarnation>); INCARNATION_CACHE_SIZE]> = SmallVec::new();
    directory.visit_replicas(fingerprints, |position, replica| {
        let Replica { node, incarnation, mut tiers } = replica;
        let serving = match known.iter().find(|(known, _)| *known == node) {
            Some((_, serving)) => *serving,
            None => {
                let serving = control.serving_incarnation(node);
                if known.len() < INCARNATION_CACHE_SIZE {
                    known.push((node, serving));
                }
                serving
            }
        };
        if serving != Some(incarnation) && !PlantedBug::LookupIgnoresIncarnation.is_on() {
            return;
        }
        // Blocks are visited in their order.
        chain.close_until(position);
        while tiers != 0 {
            let tier = Tier::ALL[tiers.trailing_zeros() as usize];
            chain.add_to_open_block(ReplicaLocation { node, incarnation, tier });
            tiers &= tiers - 1;
        }
    });
    chain.close_until(count);
    chain
}

/// The replicas of nodes that are down, with the last incarnation of each.
fn find_offline_replicas(
    control: &Control,
    directory: &Directory,
    fingerprint: &Fingerprint,
) -> Vec<v1::Replica> {
    let mut offline = Vec::new();
    directory.visit_replicas(std::slice::from_ref(fingerprint), |_, Replica { node, incarnation, tiers }| {
        let Some(record) = control.node(node) else { return };
        if record.state() == NodeState::Down && record.incarnation == incarnation.0 && tiers != 0 {
            let tier = Tier::ALL[tiers.trailing_zeros() as usize];
            offline.push(ReplicaLocation { node, incarnation, tier }.to_wire());
        }
    });
    offline
}

#[cfg(test)]
mod tests {
    use hearth_proto::v1::command::Body;
    use hearth_proto::{BlockDelta, BlockKey, NamespaceId};

    use super::*;
    use crate::roles::leader::{OFFLINE_REPLICAS_MS, dead_nodes};
    use crate::state::command;
    use crate::state::deltas::pack_runs;

    const KEY: BlockKey = BlockKey([3; 32]);

    fn apply(state: &mut State, body: Body) {
        let outcome = state.apply(&command::new(body));
        assert!(!matches!(outcome.kind, None | Some(v1::outcome::Kind::Refused(_))), "{outcome:?}");
    }

    fn register(control: &mut State, boot: u8) {
        let boot_id = vec![boot; 16].into();
        apply(control, Body::RegisterNode(v1::RegisterNode { node_id: 1, boot_id, ..Default::default() }));
    }

    fn report(directory: &mut State, incarnation: u64) {
        let id = BlockId { namespace: NamespaceId::DEFAULT, key: KEY };
        let held = BlockDelta { id, tier: Tier::Nvme, added: true, payload_len: 1 };
        let runs = pack_runs([held].into_iter());
        let report = v1::BlockReport {
            node_id: 1,
            incarnation,
            sequence: 1,
            reset: true,
            runs,
            is_directory_full: false,
            is_inventory: false,
        };
        apply(directory, Body::BlockReport(report));
    }

    /// The incarnations of the valid replicas of the block.
    fn visible(control: &State, directory: &State) -> Vec<u64> {
        let (State::Control(control), State::Directory(directory)) = (control, directory) else { panic!() };
        let fingerprint = Fingerprint::of(&BlockId { namespace: NamespaceId::DEFAULT, key: KEY });
        let found = find_replicas(control, directory, &[fingerprint]);
        found[0].iter().map(|location| location.incarnation.0).collect()
    }

    /// The nodes with the block that are down.
    fn offline_nodes(control: &State, directory: &State) -> Vec<u64> {
        let (State::Control(control), State::Directory(directory)) = (control, directory) else { panic!() };
        let fingerprint = Fingerprint::of(&BlockId { namespace: NamespaceId::DEFAULT, key: KEY });
        let offline = find_offline_replicas(control, directory, &fingerprint);
        assert!(offline.iter().all(|replica| replica.tier() == v1::Tier::Nvme));
        offline.iter().map(|replica| replica.node_id).collect()
    }

    /// The incarnations whose replicas are to be purged, long after the last change of the control state or not.
    fn dead(control: &State, directory: &State, later: bool) -> Vec<u64> {
        let (State::Control(control), State::Directory(directory)) = (control, directory) else { panic!() };
        let now_ms = if later { OFFLINE_REPLICAS_MS + 1 } else { OFFLINE_REPLICAS_MS };
        dead_nodes(control, directory, now_ms).into_iter().map(|dead| dead.incarnation.0).collect()
    }

    #[test]
    fn replicas_count_only_under_the_current_incarnation() {
        let mut control = State::new(GroupId::CONTROL);
        let mut directory = State::new(GroupId::DIRECTORY);
        let node_uuid = vec![1; 16].into();
        let first_node = Some(v1::AdmitNode { node_uuid, ..Default::default() });
        let cluster_id = vec![9; 16].into();
        apply(
            &mut control,
            Body::BootstrapCluster(v1::BootstrapCluster {
                cluster_id,
                first_node,
                directory_groups: 1,
                ..Default::default()
            }),
        );
        // The two groups are applied independently, so the directory may know an incarnation first.
        report(&mut directory, 1);
        assert_eq!((visible(&control, &directory), dead(&control, &directory, true)), (vec![], vec![]));
        register(&mut control, 0xa);
        assert_eq!((visible(&control, &directory), offline_nodes(&control, &directory)), (vec![1], vec![]));
        apply(&mut control, Body::NodeDown(v1::NodeDown { node_id: 1, incarnation: 1 }));
        assert_eq!((visible(&control, &directory), offline_nodes(&control, &directory)), (vec![], vec![1]));
        assert_eq!(dead(&control, &directory, false), [0; 0], "the node may return");
        assert_eq!(dead(&control, &directory, true), [1]);
        register(&mut control, 0xa);
        assert_eq!(visible(&control, &directory), [0; 0], "replicas from before the outage");
        assert_eq!(offline_nodes(&control, &directory), [0; 0], "the node reports its blocks again");
        assert_eq!(dead(&control, &directory, true), [0; 0], "the node compares them with its inventory");
        report(&mut directory, 2);
        assert_eq!(visible(&control, &directory), [2]);
        register(&mut control, 0xb);
        assert_eq!(visible(&control, &directory), [0; 0], "replicas of the previous process");
        apply(&mut control, Body::NodeDown(v1::NodeDown { node_id: 1, incarnation: 3 }));
        apply(
            &mut directory,
            Body::PurgeReplicas(v1::PurgeReplicas { node_id: 1, incarnation: 3, forget_node: false }),
        );
        assert_eq!(dead(&control, &directory, true), [0; 0], "nothing is left");
        assert_eq!(offline_nodes(&control, &directory), [0; 0]);
        register(&mut control, 0xc);
        report(&mut directory, 4);
        assert_eq!(visible(&control, &directory), [4], "the fence is below every new incarnation");
    }
}
