//! Lookups. A directory node answers from its copy; a storage node asks a directory node (`remote.rs`).

use std::collections::BTreeSet;
use std::ops::Index;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use hearth_proto::{
    BlockId, BlockKey, Fingerprint, GroupId, Incarnation, LogIndex, NamespaceId, NodeId, Tier, v1,
};
use smallvec::SmallVec;
use v1::NodeState;

use crate::error::ReadError;
use crate::node::{Freshness, GroupSet, LocalNode};
use crate::planted_bugs::PlantedBug;
use crate::raft::Group;
use crate::state::{Control, Directory, Replica, State};

/// How long the replicas of a node that is down stay in the directory, in case the node returns.
const OFFLINE_REPLICAS_MS: u64 = 3_600_000;
/// Longest time that a lookup of any age waits for a directory node.
const REMOTE_LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);
/// Number of nodes whose incarnations one lookup caches, instead of reading the control state for each block.
const INCARNATION_CACHE_SIZE: usize = 8;

/// A replica that a lookup found. The reader must verify the incarnation and the bytes, because the information may be
/// outdated (INV-FENCE).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaLocation {
    /// The node that reported the replica.
    pub node: NodeId,
    /// The incarnation with which it reported the replica.
    pub incarnation: Incarnation,
    /// The tier on that node.
    pub tier: Tier,
}

/// The replicas of each block of a chain, in the order of the chain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChainReplicas {
    /// The replicas of all blocks, one block after the other.
    locations: Vec<ReplicaLocation>,
    /// For each block, the end of its replicas in `locations`.
    ends: Vec<u32>,
}

impl ChainReplicas {
    pub(super) fn with_capacity(blocks: usize) -> Self {
        Self { locations: Vec::with_capacity(blocks), ends: Vec::with_capacity(blocks) }
    }

    /// A chain of `blocks` blocks without replicas.
    fn none(blocks: usize) -> Self {
        Self { locations: Vec::new(), ends: vec![0; blocks] }
    }

    /// Number of blocks in the chain.
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Whether the chain has no block.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The replicas of each block. A block that is not stored has none.
    pub fn iter(&self) -> impl Iterator<Item = &[ReplicaLocation]> {
        let starts = std::iter::once(&0).chain(&self.ends);
        starts.zip(&self.ends).map(|(start, end)| &self.locations[*start as usize..*end as usize])
    }

    /// Appends a block with these replicas.
    pub(super) fn push(&mut self, replicas: impl Iterator<Item = ReplicaLocation>) {
        self.locations.extend(replicas);
        self.ends.push(self.locations.len() as u32);
    }

    /// Completes blocks until the chain has `blocks` of them. Blocks without new replicas have none.
    #[inline]
    fn close_until(&mut self, blocks: usize) {
        while self.ends.len() < blocks {
            self.ends.push(self.locations.len() as u32);
        }
    }
}

impl Index<usize> for ChainReplicas {
    type Output = [ReplicaLocation];

    fn index(&self, position: usize) -> &[ReplicaLocation] {
        let start = position.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.locations[start as usize..self.ends[position] as usize]
    }
}

/// The result of a lookup, with the state that it reflects.
#[derive(Clone, Debug)]
pub struct LookupResult {
    /// The replicas of each key.
    pub replicas: ChainReplicas,
    /// The last log index that the result reflects, for each directory group that was searched.
    pub applied: Vec<(GroupId, LogIndex)>,
    /// Upper bound on the age of the result: it reflects everything that was committed that long ago, in the groups
    /// that were searched. `None` if one of these groups has had no contact with a leader since this node started.
    pub staleness: Option<Duration>,
    /// Whether a node that is down has the first block without replicas.
    pub is_miss_offline: bool,
}

impl LookupResult {
    /// The result without a directory: no replicas, and an unknown age.
    fn unknown(blocks: usize) -> Self {
        Self {
            replicas: ChainReplicas::none(blocks),
            applied: Vec::new(),
            staleness: None,
            is_miss_offline: false,
        }
    }
}

/// What a lookup asks for.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaQuery<'a> {
    pub(super) fingerprints: &'a [Fingerprint],
    pub(super) freshness: &'a Freshness,
    /// If set, the result includes the blocks that other nodes than this one have announced.
    pub(super) announced_except: Option<NodeId>,
}

pub(super) fn fingerprints_of(namespace: NamespaceId, keys: &[BlockKey]) -> Vec<Fingerprint> {
    keys.iter().map(|key| Fingerprint::of(&BlockId { namespace, key: *key })).collect()
}

impl LocalNode {
    pub(crate) fn lookup(&self, namespace: NamespaceId, keys: &[BlockKey]) -> LookupResult {
        match self.group_set.get() {
            Some(set) => self.lookup_in(set, &fingerprints_of(namespace, keys), None),
            None => LookupResult::unknown(keys.len()),
        }
    }

    /// Without `freshness` the lookup includes no announced blocks.
    pub(crate) async fn lookup_fresh(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        freshness: Option<&Freshness>,
        deadline: Instant,
    ) -> Result<LookupResult, ReadError> {
        let query = ReplicaQuery {
            fingerprints: &fingerprints_of(namespace, keys),
            freshness: freshness.unwrap_or(&Freshness::Any),
            announced_except: freshness.map(|_| self.node_id()),
        };
        if *query.freshness != Freshness::Any {
            return self.find_replicas(query, deadline).await;
        }
        // The caller needs the rest of its time to answer with the blocks of this node (INV-HARMLESS).
        let now = Instant::now();
        let deadline = now + (deadline.saturating_duration_since(now) / 2).min(REMOTE_LOOKUP_TIMEOUT);
        Ok(self.find_replicas(query, deadline).await.unwrap_or_else(|_| LookupResult::unknown(keys.len())))
    }

    /// Answers from this node's copy of the directory, or asks a directory node. All blocks have one namespace.
    pub(super) async fn find_replicas(
        &self,
        query: ReplicaQuery<'_>,
        deadline: Instant,
    ) -> Result<LookupResult, ReadError> {
        let Some(set) = self.local_directory() else {
            // The futures that wait are boxed, because they are large and most lookups need neither.
            return self.ask_for_replicas(query, deadline).boxed().await;
        };
        if *query.freshness != Freshness::Any {
            // The control state determines which replicas are valid.
            let mut groups = BTreeSet::from([GroupId::CONTROL]);
            groups.extend(query.fingerprints.iter().map(|fingerprint| set.group_of(fingerprint).id()));
            let groups = Vec::from_iter(groups);
            self.wait_until_fresh(&groups, query.freshness, deadline).boxed().await?;
        }
        Ok(self.lookup_in(set, query.fingerprints, query.announced_except))
    }

    fn lookup_in(
        &self,
        set: &GroupSet,
        fingerprints: &[Fingerprint],
        announced_except: Option<NodeId>,
    ) -> LookupResult {
        let mut result = LookupResult { staleness: Some(Duration::ZERO), ..LookupResult::unknown(0) };
        let control = self.control_state();
        let State::Control(control) = &control.state else {
            return LookupResult::unknown(fingerprints.len());
        };
        result.replicas = match &set.groups[..] {
            [group] => lookup_in_group(&mut result, control, group, fingerprints),
            _ => lookup_in_groups(&mut result, control, set, fingerprints),
        };
        // Searching the announcements for listed blocks too would take longer than the lookup itself.
        let unlisted = fingerprints.iter().zip(result.replicas.iter()).map(|(name, listed)| {
            listed.iter().all(|replica| Some(replica.node) == announced_except).then_some(name)
        });
        let announced = announced_except.map(|_| self.announcements.find(unlisted)).unwrap_or_default();
        if announced.iter().any(Option::is_some) {
            let mut merged = ChainReplicas::with_capacity(fingerprints.len());
            for (listed, announced) in result.replicas.iter().zip(announced) {
                // An announced block is in the arena of its node.
                let announced = announced.filter(|replica| {
                    Some(replica.node) != announced_except
                        && control.serving_incarnation(replica.node) == Some(replica.incarnation)
                });
                let announced = announced.map(|found| ReplicaLocation {
                    node: found.node,
                    incarnation: found.incarnation,
                    tier: Tier::Host,
                });
                merged.push(announced.into_iter().chain(listed.iter().copied()));
            }
            result.replicas = merged;
        }
        if control.has_down_node()
            && let Some(first) = result.replicas.iter().position(<[_]>::is_empty)
            && let State::Directory(directory) = &set.group_of(&fingerprints[first]).replicated().state
        {
            result.is_miss_offline =
                !find_offline_replicas(control, directory, &fingerprints[first]).is_empty();
        }
        result
    }
}

fn lookup_in_groups(
    result: &mut LookupResult,
    control: &Control,
    set: &GroupSet,
    fingerprints: &[Fingerprint],
) -> ChainReplicas {
    let position_of = |fingerprint| set.partitioning.position_of_fingerprint(fingerprint);
    let mut shares: Vec<Vec<Fingerprint>> = vec![Vec::new(); set.groups.len()];
    fingerprints.iter().for_each(|fingerprint| shares[position_of(fingerprint)].push(*fingerprint));
    let find = |(group, share): (&Arc<Group>, &Vec<Fingerprint>)| match share.as_slice() {
        [] => ChainReplicas::default(),
        share => lookup_in_group(result, control, group, share),
    };
    let found: Vec<ChainReplicas> = set.groups.iter().zip(&shares).map(find).collect();
    let mut found: Vec<_> = found.iter().map(ChainReplicas::iter).collect();
    let mut replicas = ChainReplicas::with_capacity(fingerprints.len());
    for fingerprint in fingerprints {
        replicas.push(found[position_of(fingerprint)].next().unwrap_or_default().iter().copied());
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
            chain.locations.push(ReplicaLocation { node, incarnation, tier });
            tiers &= tiers - 1;
        }
    });
    chain.close_until(count);
    chain
}

/// The replicas of nodes that are down, with the last incarnation of each.
pub(super) fn find_offline_replicas(
    control: &Control,
    directory: &Directory,
    fingerprint: &Fingerprint,
) -> Vec<v1::Replica> {
    let mut offline = Vec::new();
    directory.visit_replicas(std::slice::from_ref(fingerprint), |_, Replica { node, incarnation, tiers }| {
        let Some(record) = control.node(node) else { return };
        if record.state() == NodeState::Down && record.incarnation == incarnation.0 && tiers != 0 {
            let tier = Tier::ALL[tiers.trailing_zeros() as usize];
            offline.push(v1::Replica {
                node_id: node.0,
                incarnation: incarnation.0,
                tier: i32::from(tier as u8),
            });
        }
    });
    offline
}

/// A node whose replicas in the directory will never be valid again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeadNode {
    pub(crate) node: NodeId,
    /// The node's last incarnation.
    pub(crate) incarnation: Incarnation,
    /// Whether the node was removed and cannot return.
    pub(crate) removed: bool,
}

/// Returns the nodes whose replicas in the directory will never be valid again.
///
/// The replicas of a node that is down are kept for a long time, because most of them are valid when it returns. If the
/// node is up again with a later incarnation, that incarnation compares them with its inventory.
pub(crate) fn dead_nodes(control: &Control, directory: &Directory, now_ms: u64) -> Vec<DeadNode> {
    let is_dead = |node: &v1::NodeRecord| match node.state() {
        NodeState::Removed => true,
        // A node that never registered has reported nothing.
        NodeState::Down if node.incarnation == 0 => false,
        NodeState::Down => node.changed_at_ms.saturating_add(OFFLINE_REPLICAS_MS) < now_ms,
        _ => false,
    };
    let dead = directory.replica_nodes().filter_map(|(node, incarnation, claims)| {
        // This copy of the control state may not know the replica's incarnation yet, and then the node is not dead. An
        // earlier purge leaves an incarnation that is greater by one, as a fence against late reports.
        let known = control.node(node)?;
        let removed = known.state() == NodeState::Removed;
        // A removed node is purged even without replicas, so that the directory forgets it.
        let is_due = (claims > 0 || removed) && is_dead(known);
        (is_due && incarnation.0 <= known.incarnation.saturating_add(1)).then_some(DeadNode {
            node,
            incarnation: Incarnation(known.incarnation),
            removed,
        })
    });
    dead.collect()
}

#[cfg(test)]
mod tests {
    use hearth_proto::v1::command::Body;
    use hearth_proto::{BlockDelta, GroupId, v1};

    use super::*;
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
        let report =
            v1::BlockReport { node_id: 1, incarnation, sequence: 1, reset: true, runs, skips_added: false };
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
        let (mut control, mut directory) = (State::new(GroupId::CONTROL), State::new(GroupId::DIRECTORY));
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
