//! Lookups in the local directory copy.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::FutureExt;
use hearth_proto::{
    BlockId, Fingerprint, GroupId, Incarnation, LogIndex, NodeId, RemoteDurability, Tier, planted_bug, v1,
};
use smallvec::SmallVec;
use v1::NodeState;

use super::{AnnouncedReplica, DirectoryNode};
use crate::error::ReadError;
use crate::node::replicas::{
    ChainReplicas, LookupResult, ReplicaLocation, ReplicaQuery, copies_by_node, has_durable_copy,
};
use crate::node::{Freshness, GroupSet};
use crate::raft::Group;
use crate::state::{Control, Directory, Replica, State};

/// Number of nodes whose incarnations one lookup caches, instead of reading the control state for each block.
const INCARNATION_CACHE_SIZE: usize = 8;

impl DirectoryNode {
    /// Waits until the local directory and control state are fresh enough for the query, and then finds the blocks' valid
    /// replicas.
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

    /// Finds the blocks' valid replicas in the local directory copy, without waiting for a newer state.
    ///
    /// If `announced_except` is `None`, announcements are ignored. Otherwise it names the calling node, and the result
    /// also has the blocks that other nodes have announced and the directory does not list yet.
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
        result.is_miss_offline = self.is_first_miss_offline(&control, &result.replicas, fingerprints);
        result
    }

    /// Whether the first block that a lookup has missed is stored on a node that is down. `chain` has the valid replicas
    /// of the blocks in `fingerprints`.
    fn is_first_miss_offline(
        &self,
        control: &Control,
        chain: &ChainReplicas,
        fingerprints: &[Fingerprint],
    ) -> bool {
        if !control.has_down_node() {
            return false;
        }
        let Some(first_miss) = chain.iter().position(|replicas| replicas.is_empty()) else { return false };
        let fingerprint = &fingerprints[first_miss];
        let replicated = self.set.group_of(fingerprint).replicated();
        let State::Directory(directory) = &replicated.state else { return false };
        !find_offline_replicas(control, directory, fingerprint).is_empty()
    }

    /// Whether another node has a replica of the block that is at least as durable as this node's, according to the local
    /// directory copy. The result is never `Pending`.
    pub(crate) fn remote_durability(&self, id: &BlockId) -> RemoteDurability {
        let result = self.lookup(&[Fingerprint::of(id)], None);
        let copies = copies_by_node(&result.replicas[0]);
        if has_durable_copy(&self.control, &copies) {
            RemoteDurability::Durable
        } else {
            RemoteDurability::NotDurable
        }
    }

    /// The payload length and the offline replicas of each block.
    pub(crate) fn block_details(&self, fingerprints: &[Fingerprint]) -> Vec<v1::BlockDetails> {
        let control = self.control.read();
        let mut details = Vec::with_capacity(fingerprints.len());
        for fingerprint in fingerprints {
            let replicated = self.set.group_of(fingerprint).replicated();
            let block = match &replicated.state {
                State::Directory(directory) => v1::BlockDetails {
                    payload_len: directory.payload_len(fingerprint),
                    offline: find_offline_replicas(&control, directory, fingerprint),
                },
                State::Control(_) => v1::BlockDetails::default(),
            };
            details.push(block);
        }
        details
    }

    /// Extends the lookup result `chain` with replicas that nodes have announced, for the blocks that the directory lists on
    /// no node other than `caller`. Announcements from `caller` itself, and from incarnations that are not up, are ignored.
    fn add_announced(
        &self,
        chain: &mut ChainReplicas,
        control: &Control,
        fingerprints: &[Fingerprint],
        caller: NodeId,
    ) {
        let announcements = self.find_announcements(chain, fingerprints, caller);
        if announcements.iter().all(Option::is_none) {
            return;
        }

        let mut merged = ChainReplicas::with_capacity(fingerprints.len());
        for (listed, announced) in chain.iter().zip(announcements) {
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

    /// Returns the latest announcement of each block in `fingerprints`. An entry is `None` if the block has no
    /// announcement, or needs none because `chain` already has a replica on a node other than `caller`.
    fn find_announcements(
        &self,
        chain: &ChainReplicas,
        fingerprints: &[Fingerprint],
        caller: NodeId,
    ) -> Vec<Option<AnnouncedReplica>> {
        let now = Instant::now();
        let cache = self.announced.lock();
        let mut announcements = Vec::with_capacity(fingerprints.len());
        for (fingerprint, listed) in fingerprints.iter().zip(chain.iter()) {
            // Searching the announcements for listed blocks too would take longer than the lookup itself.
            let is_listed_elsewhere = listed.iter().any(|replica| replica.node != caller);
            let announcement = if is_listed_elsewhere { None } else { cache.find(now, fingerprint) };
            announcements.push(announcement);
        }
        announcements
    }
}

/// Returns the valid replicas of blocks that are spread over several groups, in the order of `fingerprints`. Records in
/// `result` how fresh each searched group's state is. Each group is locked and searched once.
fn lookup_in_groups(
    result: &mut LookupResult,
    control: &Control,
    set: &GroupSet,
    fingerprints: &[Fingerprint],
) -> ChainReplicas {
    let partitioning = set.partitioning;
    let mut fingerprints_by_group: Vec<Vec<Fingerprint>> = vec![Vec::new(); set.groups.len()];
    for fingerprint in fingerprints {
        let group_position = partitioning.position_of_fingerprint(fingerprint);
        fingerprints_by_group[group_position].push(*fingerprint);
    }

    let mut replicas_by_group = Vec::with_capacity(set.groups.len());
    for (group, group_fingerprints) in set.groups.iter().zip(&fingerprints_by_group) {
        // A group that is not searched does not count for the age of the result.
        if group_fingerprints.is_empty() {
            replicas_by_group.push(ChainReplicas::default());
        } else {
            replicas_by_group.push(lookup_in_group(result, control, group, group_fingerprints));
        }
    }

    // Each group has kept the order of its blocks, so a block's replicas are the next ones from its group.
    let mut unread_by_group: Vec<_> = replicas_by_group.iter().map(ChainReplicas::iter).collect();
    let mut chain = ChainReplicas::with_capacity(fingerprints.len());
    for fingerprint in fingerprints {
        let group_position = partitioning.position_of_fingerprint(fingerprint);
        let replicas = unread_by_group[group_position].next().unwrap_or_default();
        chain.push(replicas.iter().copied());
    }
    chain
}

/// Returns the valid replicas for blocks in one group, in the order of `fingerprints`. Records in `result` the group's
/// applied index and the age of its state.
fn lookup_in_group(
    result: &mut LookupResult,
    control: &Control,
    group: &Group,
    fingerprints: &[Fingerprint],
) -> ChainReplicas {
    let replicated = group.replicated();
    let applied_index = replicated.applied_index();
    result.applied.push((group.id(), LogIndex(applied_index)));
    // A result is as old as its oldest group, and its age is unknown if that of any group is.
    result.staleness = match (result.staleness, group.staleness(applied_index)) {
        (Some(of_other_groups), Some(of_this_group)) => Some(of_other_groups.max(of_this_group)),
        _ => None,
    };

    match &replicated.state {
        State::Directory(directory) => find_replicas(control, directory, fingerprints),
        State::Control(_) => ChainReplicas::none(fingerprints.len()),
    }
}

/// Returns each block's valid replicas, one per node and tier, in the order of `fingerprints`. A replica is valid if its node
/// is up with the incarnation that has reported it (INV-FENCE).
fn find_replicas(control: &Control, directory: &Directory, fingerprints: &[Fingerprint]) -> ChainReplicas {
    let mut chain = ChainReplicas::with_capacity(fingerprints.len());
    let mut incarnations = IncarnationCache::default();
    directory.visit_replicas(fingerprints, |position, replica| {
        let Replica { node, incarnation, mut tiers } = replica;
        let is_valid = incarnations.serving_incarnation(control, node) == Some(incarnation);
        planted_bug!(LookupIgnoresIncarnation => let is_valid = true);
        if !is_valid {
            return;
        }

        // Blocks are visited in their order, so the earlier ones are complete.
        chain.close_until(position);
        while tiers != 0 {
            chain.add_to_open_block(ReplicaLocation { node, incarnation, tier: fastest_tier(tiers) });
            // Clears the lowest bit, which is that of the fastest tier.
            tiers &= tiers - 1;
        }
    });
    chain.close_until(fingerprints.len());
    chain
}

/// The serving incarnations of the first nodes that a lookup meets. A chain's blocks are usually on few nodes.
#[derive(Default)]
struct IncarnationCache(SmallVec<[(NodeId, Option<Incarnation>); INCARNATION_CACHE_SIZE]>);

impl IncarnationCache {
    /// Returns [`Control::serving_incarnation`] of a node, from the cache if possible.
    #[inline]
    fn serving_incarnation(&mut self, control: &Control, node: NodeId) -> Option<Incarnation> {
        if let Some((_, incarnation)) = self.0.iter().find(|(cached_node, _)| *cached_node == node) {
            return *incarnation;
        }
        let incarnation = control.serving_incarnation(node);
        if self.0.len() < INCARNATION_CACHE_SIZE {
            self.0.push((node, incarnation));
        }
        incarnation
    }
}

/// Returns the fastest tier in a set of tier bits such as [`Replica::tiers`], in which lower bits stand for faster tiers.
/// The set must not be empty.
#[inline]
fn fastest_tier(tiers: u8) -> Tier {
    debug_assert_ne!(tiers, 0, "an empty set has no fastest tier");
    Tier::ALL[tiers.trailing_zeros() as usize]
}

/// Returns a block's replicas on nodes that are down, one for each node, on its fastest tier. Replicas that the node's
/// earlier incarnations reported are left out.
fn find_offline_replicas(
    control: &Control,
    directory: &Directory,
    fingerprint: &Fingerprint,
) -> Vec<v1::Replica> {
    let mut offline = Vec::new();
    directory.visit_replicas(std::slice::from_ref(fingerprint), |_, Replica { node, incarnation, tiers }| {
        let Some(record) = control.node(node) else { return };
        let is_offline = record.state() == NodeState::Down && record.incarnation == incarnation.0;
        if is_offline && tiers != 0 {
            let location = ReplicaLocation { node, incarnation, tier: fastest_tier(tiers) };
            offline.push(location.to_wire());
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
