//! Detection of a second cluster among nodes that are meant to be one (INV-MEMBER).
//!
//! Members keep calling their seeds. A seed without a cluster then joins instead of forming one. If a seed belongs to
//! another cluster, the older cluster takes precedence, and the newer one does not serve while the contact lasts. No
//! metadata is discarded, because only an operator knows which cluster has the right one.
//!
//! A node without contact to other members of its cluster never takes precedence over a node with such contact.
//! Otherwise one forgotten data folder could stop a whole cluster.

use std::sync::Arc;
use std::time::Instant;

use hearth_proto::limits::NODE_TEXT_BYTES_MAX;
use hearth_proto::{ClusterEpoch, ClusterId, v1};
use parking_lot::Mutex;

use super::introductions::Introductions;
use crate::config::ClusterConfig;
use crate::membership::discovery::{Answer, SEED_CALL_INTERVAL, SEED_CALL_VALID, introduce_to};
use crate::planted_bugs::PlantedBug;

/// The recent contacts with members of other clusters.
#[derive(Debug)]
pub(crate) struct OtherClusters {
    config: Arc<ClusterConfig>,
    introductions: Arc<Introductions>,
    /// The last member of any other cluster that this node has met.
    met: RecentMember,
    /// The last one whose cluster takes precedence over this node.
    preceding: RecentMember,
    /// The last one that also takes precedence over nodes with contact to each other.
    preceding_all: RecentMember,
    /// The one in the leader's last answer to a heartbeat.
    confirmed: RecentMember,
}

impl OtherClusters {
    pub(crate) fn new(config: Arc<ClusterConfig>, introductions: Arc<Introductions>) -> Self {
        Self {
            config,
            introductions,
            met: RecentMember::default(),
            preceding: RecentMember::default(),
            preceding_all: RecentMember::default(),
            confirmed: RecentMember::default(),
        }
    }

    /// Calls the seeds regularly. A storage node leaves that to the directory nodes while `follows_directory_node` is
    /// true. Never returns.
    pub(crate) async fn call_seeds(&self, follows_directory_node: impl Fn() -> bool) {
        loop {
            tokio::time::sleep(SEED_CALL_INTERVAL).await;
            if follows_directory_node() {
                continue;
            }
            let request = v1::IntroduceNodeRequest {
                caller: Some(self.introductions.introduction()),
                is_seed: true,
                ..Default::default()
            };
            for (_, answer) in introduce_to(&self.config.seeds, &request, self.config.tls.as_ref()).await {
                if let Answer::Node(response) = answer {
                    self.compare(&response.node.unwrap_or_default());
                }
            }
        }
    }

    /// Records a seed, or a node that has this one as its seed, if it belongs to another cluster.
    pub(crate) fn compare(&self, other: &v1::Introduction) {
        let Ok(cluster) = ClusterId::try_from(&other.cluster_id[..]) else { return };
        let Ok(epoch) = ClusterEpoch::try_from(&other.epoch[..]) else { return };
        let own_epoch = self.config.epoch;
        // A node from before a recovery has another epoch too, but joins again by itself.
        if cluster == self.config.cluster_id && epoch.formed_at_ms() == own_epoch.formed_at_ms() {
            return;
        }
        let member = format!("{} at {} in cluster {cluster}", other.name, other.control_address);
        if self.met.current().is_none() {
            tracing::error!(member, "--join connects this node with another cluster; run `hearth doctor`");
        }
        self.met.set(&member);
        // An epoch begins with the time at which its cluster has formed.
        let is_older = epoch.0 < own_epoch.0;
        let takes_precedence =
            if other.is_alone == self.introductions.is_alone() { is_older } else { !other.is_alone };
        if !takes_precedence || PlantedBug::OlderClusterIgnored.is_on() {
            return;
        }
        self.preceding.set(&member);
        if is_older && !other.is_alone {
            self.preceding_all.set(&member);
        }
    }

    /// Describes a member of another cluster that this node has met recently.
    pub(crate) fn foreign_member(&self) -> Option<String> {
        self.met.current()
    }

    /// Why this cluster does not serve, if another one takes precedence.
    pub(crate) fn suspension(&self) -> Option<String> {
        let member = self.preceding.current().or_else(|| self.confirmed.current())?;
        Some(format!(
            "there are two clusters, and this one does not serve because of {member}; correct --join, or restart the \
             nodes of the wrong cluster with empty data folders"
        ))
    }

    /// The member that takes precedence over this whole cluster. Heartbeats report it to the leader.
    pub(super) fn member_to_report(&self) -> Option<String> {
        self.preceding_all.current()
    }

    /// Records the member that the leader has named in its answer to a heartbeat. An empty text stands for none.
    pub(super) fn record_confirmed(&self, member: &str) {
        self.confirmed.set(member);
    }
}

/// The description of a member, which expires unless it is repeated.
#[derive(Debug, Default)]
pub(super) struct RecentMember(Mutex<Option<(String, Instant)>>);

impl RecentMember {
    /// Replaces the description. An empty one stands for no member.
    pub(super) fn set(&self, member: &str) {
        let mut recent = self.0.lock();
        if member.is_empty() {
            *recent = None;
            return;
        }
        *recent = Some((member.chars().take(2 * NODE_TEXT_BYTES_MAX).collect(), Instant::now()));
    }

    pub(super) fn current(&self) -> Option<String> {
        let recent = self.0.lock();
        recent.as_ref().filter(|(_, at)| at.elapsed() < SEED_CALL_VALID).map(|(member, _)| member.clone())
    }
}
