//! Replaces the directory groups by those that an operator has requested. The control leader takes these steps:
//!
//! 1. It waits until every node has reported its blocks to the new groups as well.
//! 2. It seals the current groups, after which their claims and retentions no longer change.
//! 3. It copies these to the new groups.
//! 4. It commits the switch. Claims and retentions that were refused since step 2 are repeated in the new groups.
//!
//! Every step can be repeated, so the next leader simply starts again.

use std::error::Error;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use hearth_proto::v1::command::Body;
use hearth_proto::{BlockKey, GroupId, NodeId, v1};

use crate::config::PROPOSE_ATTEMPT_MS;
use crate::node::{GroupSet, GroupSets, LocalNode};
use crate::state::{State, command, is_serving};

/// How long the leader waits if no further node reports. The blocks of the remaining nodes are missing from the
/// directory until they do.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1_800);
/// Claims or retentions in one command.
const IMPORT_ENTRIES_MAX: usize = 4_096;

impl LocalNode {
    /// Finishes each change of the groups while this node leads the control group. Never returns.
    pub(super) async fn replace_directory_groups(&self) {
        let (mut ticks, mut waiting) = (self.ticks(), None);
        loop {
            ticks.tick().await;
            let GroupSets { current: Some(current), next: Some(next) } = self.group_sets.borrow().clone()
            else {
                continue;
            };
            if self.control.leading_term().is_none() || !self.has_all_members(&next) {
                continue;
            }
            let progress = (next.range.first, self.count_unreported(next.range.first));
            let (_, since) = *waiting.insert(
                waiting.filter(|(known, _)| *known == progress).unwrap_or((progress, Instant::now())),
            );
            // Once a group is sealed, clients wait for the switch.
            if current.is_sealed() || progress.1 == Some(0) || since.elapsed() > REPORT_TIMEOUT {
                match self.switch_groups(&current, &next).await {
                    Ok(()) => tracing::info!(groups = next.groups.len(), "the directory has new groups"),
                    Err(error) => tracing::debug!(%error, "the directory groups were not replaced yet"),
                }
            }
        }
    }

    /// Whether the new groups have leaders, and copies on the directory nodes that are up.
    fn has_all_members(&self, next: &GroupSet) -> bool {
        let mut wanted: Vec<NodeId> = self.control.membership().all().collect();
        self.read_local_control(|control| wanted.retain(|node| control.serving_incarnation(*node).is_some()));
        next.groups
            .iter()
            .all(|group| group.has_leader() && wanted.iter().all(|node| group.replicated().has_member(*node)))
    }

    /// Counts the nodes that have not reported all their blocks to the groups from `first` on.
    fn count_unreported(&self, first: GroupId) -> Option<usize> {
        self.read_local_control(|control| {
            let serving = control.nodes().filter(|node| is_serving(node));
            serving.filter(|node| !self.failure_detector.has_reported_to(NodeId(node.node_id), first)).count()
        })
    }

    async fn switch_groups(
        &self,
        current: &GroupSet,
        next: &GroupSet,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let commit = async |group: GroupId, body: Body| {
            let deadline = Instant::now() + Duration::from_millis(PROPOSE_ATTEMPT_MS);
            let (index, _) = self.propose(group, command::new(body), deadline).await?;
            Ok::<_, Box<dyn Error + Send + Sync>>(self.wait_applied(group, index, deadline).await?)
        };
        try_join_all(current.range.ids().map(|group| commit(group, Body::SealGroup(v1::SealGroup {}))))
            .await?;
        let import = async |(group, entries): (GroupId, v1::ImportEntries)| {
            let part = || v1::ImportEntries { last_token: entries.last_token, ..Default::default() };
            commit(group, Body::ImportEntries(part())).await?;
            for claims in entries.claims.chunks(IMPORT_ENTRIES_MAX).map(<[_]>::to_vec) {
                commit(group, Body::ImportEntries(v1::ImportEntries { claims, ..part() })).await?;
            }
            for retentions in entries.retentions.chunks(IMPORT_ENTRIES_MAX).map(<[_]>::to_vec) {
                commit(group, Body::ImportEntries(v1::ImportEntries { retentions, ..part() })).await?;
            }
            Ok::<_, Box<dyn Error + Send + Sync>>(())
        };
        try_join_all(next.range.ids().zip(distribute_entries(current, next)).map(import)).await?;
        commit(
            GroupId::CONTROL,
            Body::SwitchDirectory(v1::SwitchDirectory { first_group: next.range.first.0 }),
        )
        .await
    }
}

/// Returns the claims and retentions of the current groups for each of the next ones.
fn distribute_entries(current: &GroupSet, next: &GroupSet) -> Vec<v1::ImportEntries> {
    let mut shares = vec![v1::ImportEntries::default(); next.groups.len()];
    let position_of =
        |key: &[u8]| BlockKey::try_from(key).map_or(0, |key| next.range.groups.position_of(&key));
    for group in &current.groups {
        let State::Directory(directory) = &group.replicated().state else { continue };
        let v1::ImportEntries { last_token, claims, retentions } = directory.expiring().export();
        shares.iter_mut().for_each(|share| share.last_token = share.last_token.max(last_token));
        claims.into_iter().for_each(|claim| shares[position_of(&claim.key)].claims.push(claim));
        retentions.into_iter().for_each(|set| shares[position_of(&set.keys)].retentions.push(set));
    }
    shares
}
