//! Lookups in this node's copy of the directory. They neither call another node nor wait.

use std::ops::Index;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::{
    BlockId, BlockKey, DirectoryGroups, Fingerprint, GroupId, Incarnation, LogIndex, NamespaceId, NodeId,
    Tier, v1,
};
use smallvec::SmallVec;
use v1::NodeState;

use crate::error::ReadError;
use crate::node::{Freshness, LocalNode};
use crate::planted_bugs::PlantedBug;
use crate::raft::Group;
use crate::state::{Control, Directory, Replica, State};

/// How long the replicas of a node that is down stay in the directory, in case the node returns.
const OFFLINE_REPLICAS_MS: u64 = 3_600_000;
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
    fn with_capacity(blocks: usize) -> Self {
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
}

/// The directory, which several groups share.
#[derive(Clone, Copy, Debug)]
struct DirectoryView<'a> {
    groups: DirectoryGroups,
    /// The directory groups, in the order of [`DirectoryGroups::ids`].
    directories: &'a [Arc<Group>],
}

impl LocalNode {
    pub(crate) fn lookup(&self, namespace: NamespaceId, keys: &[BlockKey]) -> LookupResult {
        let directory = DirectoryView { groups: self.directory_groups(), directories: &self.directories };
        lookup(&self.control, directory, namespace, keys)
    }

    pub(crate) async fn lookup_fresh(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        freshness: &Freshness,
        deadline: Instant,
    ) -> Result<LookupResult, ReadError> {
        if *freshness != Freshness::Any {
            // The control group determines which replicas are valid, so its copy must be new enough as well.
            let split = self.directory_groups();
            let mut groups: Vec<GroupId> = keys.iter().map(|key| split.group_of(key)).collect();
            groups.push(GroupId::CONTROL);
            groups.sort_unstable();
            groups.dedup();
            self.wait_until_fresh(&groups, freshness, deadline).await?;
        }
        Ok(self.lookup(namespace, keys))
    }
}

fn lookup(
    control: &Group,
    split: DirectoryView<'_>,
    namespace: NamespaceId,
    keys: &[BlockKey],
) -> LookupResult {
    // The control state is always locked before a directory, which prevents a deadlock.
    let control = control.replicated();
    let mut result = LookupResult {
        replicas: ChainReplicas::none(keys.len()),
        applied: Vec::new(),
        staleness: Some(Duration::ZERO),
    };
    let State::Control(control) = &control.state else { return result };
    let fingerprints: Vec<Fingerprint> =
        keys.iter().map(|key| Fingerprint::of(&BlockId { namespace, key: *key })).collect();
    if let [group] = split.directories {
        result.replicas = lookup_in_group(&mut result, control, group, &fingerprints);
        return result;
    }
    let mut shares: Vec<Vec<Fingerprint>> = vec![Vec::new(); split.directories.len()];
    let mut positions = Vec::with_capacity(keys.len());
    for fingerprint in fingerprints {
        let position = split.groups.position_of_fingerprint(&fingerprint);
        shares[position].push(fingerprint);
        positions.push(position);
    }
    let found: Vec<ChainReplicas> = split
        .directories
        .iter()
        .zip(&shares)
        .map(|(group, share)| match share.as_slice() {
            [] => ChainReplicas::default(),
            share => lookup_in_group(&mut result, control, group, share),
        })
        .collect();
    let mut found: Vec<_> = found.iter().map(ChainReplicas::iter).collect();
    let mut replicas = ChainReplicas::with_capacity(keys.len());
    for (number, position) in positions.into_iter().enumerate() {
        replicas.locations.extend_from_slice(found[position].next().unwrap_or_default());
        replicas.close_until(number + 1);
    }
    result.replicas = replicas;
    result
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

    use super::super::offline::find_offline_replicas;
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
        let report = v1::BlockReport { node_id: 1, incarnation, sequence: 1, reset: true, runs };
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
        assert!(offline.iter().all(|replica| replica.tier == Tier::Nvme));
        offline.iter().map(|replica| replica.node.0).collect()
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
