//! Contacts with other clusters through the seeds (INV-MEMBER).
//!
//! Members keep calling their seeds. A seed without a cluster then joins instead of forming one. A seed that belongs to
//! another cluster is one of two things:
//!
//! - A *stranger*, if its cluster has another name or this cluster has removed the node that was there. The address has
//!   passed to an unrelated cluster. The contact is reported, and both clusters serve.
//! - A *rival* otherwise. The two clusters were meant to be one, as when the seeds have lost their disks behind a
//!   partition. The older cluster takes precedence, and the newer one does not serve while the contact lasts. No metadata
//!   is discarded, because only an operator knows which cluster has the right one.
//!
//! A node without contact to other members of its cluster never takes precedence over a node with such contact. Otherwise one
//! forgotten data directory could stop a whole cluster.

use std::sync::Arc;
use std::time::Instant;

use hearth_proto::limits::{NODE_TEXT_BYTES_MAX, SEED_CALL_VALID};
use hearth_proto::{ClusterEpoch, ClusterLabel, planted_bug, v1};
use parking_lot::Mutex;

use super::introductions::Introductions;
use crate::config::ClusterConfig;
use crate::membership::discovery::{SEED_CALL_INTERVAL, SeedReply, introduce_to};
use crate::node::{ControlState, NodeParts};

/// Longest description of a member that is kept, because its text comes from other nodes (INV-BOUND).
const DESCRIPTION_CHARS_MAX: usize = 2 * NODE_TEXT_BYTES_MAX;

/// Members of other clusters that a node had contact with in the last few seconds. Each string names the member, its address
/// and its cluster.
#[derive(Clone, Debug, Default)]
pub struct ForeignMembers {
    /// A member of a cluster that was meant to be the same as this one.
    pub rival: Option<String>,
    /// A member of an unrelated cluster at one of this node's seed addresses.
    pub seed: Option<String>,
    /// A member of an unrelated cluster that has this node as a seed.
    pub caller: Option<String>,
}

/// The recent contacts with members of other clusters.
#[derive(Debug)]
pub(crate) struct OtherClusters {
    config: Arc<ClusterConfig>,
    control: Arc<ControlState>,
    introductions: Arc<Introductions>,
    /// The last stranger that responded at a seed's address.
    foreign_seed: RecentMember,
    /// The last stranger that has called this node as its seed.
    foreign_caller: RecentMember,
    /// The last rival that this node has met.
    rival: RecentMember,
    /// The last rival whose cluster takes precedence over this node.
    preceding: RecentMember,
    /// The last rival that also takes precedence over nodes with contact to each other.
    preceding_all: RecentMember,
    /// The rival in the leader's last heartbeat response.
    confirmed: RecentMember,
}

impl OtherClusters {
    pub(crate) fn new(parts: &NodeParts, introductions: Arc<Introductions>) -> Self {
        Self {
            config: parts.config.clone(),
            control: parts.control.clone(),
            introductions,
            foreign_seed: RecentMember::default(),
            foreign_caller: RecentMember::default(),
            rival: RecentMember::default(),
            preceding: RecentMember::default(),
            preceding_all: RecentMember::default(),
            confirmed: RecentMember::default(),
        }
    }

    /// Calls the seeds regularly, to detect other clusters among them and to keep a seed without a cluster from forming a
    /// second one. A storage node leaves that to the directory nodes while `follows_directory_node` is true. Never
    /// returns.
    pub(crate) async fn call_seeds(&self, follows_directory_node: impl Fn() -> bool) {
        loop {
            tokio::time::sleep(SEED_CALL_INTERVAL).await;
            if follows_directory_node() {
                continue;
            }
            let calls = self.config.seeds.iter().map(|seed| self.call_seed(seed));
            futures::future::join_all(calls).await;
        }
    }

    /// Records a node that has called this one as its seed, if it belongs to another cluster.
    pub(crate) fn record_caller(&self, caller: &v1::Introduction) {
        self.record_contact(caller, &self.foreign_caller);
    }

    /// The members of other clusters that this node has met recently.
    pub(crate) fn foreign_members(&self) -> ForeignMembers {
        ForeignMembers {
            rival: self.rival.current(),
            seed: self.foreign_seed.current(),
            caller: self.foreign_caller.current(),
        }
    }

    /// Why this cluster does not serve, if another one takes precedence.
    pub(crate) fn suspension(&self) -> Option<String> {
        let member = self.preceding.current().or_else(|| self.confirmed.current())?;
        Some(format!(
            "there are two clusters with one name, and this one does not serve because of {member}; correct --join, or \
             restart the nodes of the wrong cluster with empty data directories"
        ))
    }

    /// Returns the description of a recently met member of another cluster that takes precedence over this whole cluster, and
    /// not only over this node. Heartbeats report it to the leader, whose responses then suspend all nodes.
    pub(super) fn member_to_report(&self) -> Option<String> {
        self.preceding_all.current()
    }

    /// Records the member of another cluster that takes precedence according to the leader's heartbeat response. This node is
    /// suspended while that record lasts. An empty text clears the record.
    pub(super) fn record_confirmed(&self, member: &str) {
        self.confirmed.set(member);
    }

    /// Asks which nodes are at a seed's addresses, and records those in other clusters. Nodes outside this cluster then
    /// receive a second call, which states that they are seeds of this cluster, so that a node without a cluster joins it.
    /// Nodes that this cluster has removed permanently receive no second call.
    async fn call_seed(&self, seed: &String) {
        let tls = self.config.tls.as_ref();
        let mut request = v1::IntroduceNodeRequest {
            caller: Some(self.introductions.introduction()),
            ..Default::default()
        };

        let mut expected_addresses = Vec::new();
        for (address, answer) in introduce_to(std::slice::from_ref(seed), &request, tls).await {
            let SeedReply::Node(response) = answer else { continue };
            let node = response.node.unwrap_or_default();
            self.record_contact(&node, &self.foreign_seed);
            let is_outside_cluster = node.epoch != self.config.epoch.0[..];
            if is_outside_cluster && !self.has_released(&node) {
                expected_addresses.push(address);
            }
        }

        request.is_seed = true;
        introduce_to(&expected_addresses, &request, tls).await;
    }

    /// Records a contact with a node in another cluster. The node is a rival if its cluster was meant to be this one, which
    /// the same name or id shows. Otherwise it is unrelated, and is recorded in `strangers`. Ignores members of this cluster,
    /// and nodes without a cluster.
    fn record_contact(&self, other: &v1::Introduction, strangers: &RecentMember) {
        let Some(cluster) = ClusterLabel::from_wire(&other.cluster_id, &other.cluster_name) else { return };
        let Ok(epoch) = ClusterEpoch::try_from(&other.epoch[..]) else { return };
        let has_own_id = cluster.id == self.config.cluster_id;
        // A node from before a recovery has another epoch too, but joins again by itself.
        if has_own_id && epoch.formed_at_ms() == self.config.epoch.formed_at_ms() {
            return;
        }

        let member = format!("{} at {} in cluster {cluster}", other.name, other.control_address);
        let is_namesake = cluster.name == self.config.cluster_name && !self.has_released(other);
        // Clients cannot distinguish two clusters that have got the same id from --cluster-id.
        let is_rival = is_namesake || has_own_id;
        planted_bug!(StrangerTakesPrecedence => let is_rival = true);
        if is_rival {
            self.record_rival(other, epoch, &member);
            return;
        }

        if strangers.current().is_none() {
            tracing::warn!(
                member,
                "--join connects this node with an unrelated cluster; run `hearth doctor`"
            );
        }
        strangers.set(&member);
    }

    /// Records a contact with a rival: a member of another cluster that was meant to be this one. Suspends this node if
    /// the rival's cluster takes precedence. `member` describes the rival in messages.
    fn record_rival(&self, rival: &v1::Introduction, rival_epoch: ClusterEpoch, member: &str) {
        if self.rival.current().is_none() {
            tracing::error!(
                member,
                "a seed connects this node with another cluster of its name; run `hearth doctor`"
            );
        }
        self.rival.set(member);
        planted_bug!(OlderClusterIgnored => return);

        // An epoch starts with its cluster's formation time.
        let is_rival_older = rival_epoch.0 < self.config.epoch.0;
        let rival_has_contact = !rival.is_alone;
        let has_contact = !self.introductions.is_alone();
        // Contact with other members counts before age, so that one forgotten data directory cannot stop a cluster.
        let takes_precedence =
            if rival_has_contact == has_contact { is_rival_older } else { rival_has_contact };
        if !takes_precedence {
            return;
        }

        self.preceding.set(member);
        if is_rival_older && rival_has_contact {
            self.preceding_all.set(member);
        }
    }

    /// Whether this cluster has removed the member that had the address or name of `other`, and does not expect it back.
    ///
    /// Names and addresses may be reused, so the result may be wrong. After a wrong `true`, this cluster merely leaves
    /// `other` alone: it neither suspends that node nor keeps it from forming a cluster.
    fn has_released(&self, other: &v1::Introduction) -> bool {
        let control = self.control.read();
        let Some(former) = control.latest_node_like(&other.name, &other.control_address) else {
            return false;
        };
        if former.state() != v1::NodeState::Removed {
            return false;
        }
        // A node that was removed without a drain was lost. It should join again when it returns with an empty disk.
        let has_other_cluster = !other.cluster_id.is_empty();
        former.draining || has_other_cluster
    }
}

/// The description of a member, which expires unless it is repeated.
#[derive(Debug, Default)]
pub(super) struct RecentMember(Mutex<Option<MemberDescription>>);

#[derive(Debug)]
struct MemberDescription {
    text: String,
    set_at: Instant,
}

impl RecentMember {
    /// Replaces the description, which then stays current for [`SEED_CALL_VALID`]. An empty text clears it.
    pub(super) fn set(&self, member: &str) {
        let mut recent = self.0.lock();
        if member.is_empty() {
            *recent = None;
            return;
        }
        let text = member.chars().take(DESCRIPTION_CHARS_MAX).collect();
        *recent = Some(MemberDescription { text, set_at: Instant::now() });
    }

    /// The description, unless it has expired.
    pub(super) fn current(&self) -> Option<String> {
        let recent = self.0.lock();
        let description = recent.as_ref()?;
        if description.set_at.elapsed() >= SEED_CALL_VALID {
            return None;
        }
        Some(description.text.clone())
    }
}
