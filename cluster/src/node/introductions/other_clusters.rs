//! Detection of a second cluster among nodes that are meant to be one (INV-MEMBER).
//!
//! Members keep calling their seeds. A seed without a cluster then joins instead of forming one. If a seed belongs to
//! another cluster, the older cluster takes precedence, and the newer one does not serve while the contact lasts. No
//! metadata is discarded, because only an operator knows which cluster has the right one.
//!
//! A node without contact to other members of its cluster never takes precedence over a node with such contact.
//! Otherwise one forgotten data folder could stop a whole cluster.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use hearth_proto::limits::NODE_TEXT_BYTES_MAX;
use hearth_proto::{ClusterEpoch, ClusterId, v1};
use parking_lot::Mutex;

use super::LocalNode;
use crate::discovery::{Answer, SEED_CALL_INTERVAL, SEED_CALL_VALID, introduce_to};
use crate::planted_bugs::PlantedBug;
use crate::state::Control;

/// The recent contacts with members of other clusters.
#[derive(Debug, Default)]
pub(crate) struct OtherClusters {
    /// The last member of any other cluster that this node has met.
    pub(crate) met: RecentMember,
    /// The last one whose cluster takes precedence over this node.
    pub(crate) preceding: RecentMember,
    /// The last one that also takes precedence over nodes with contact to each other. Heartbeats report it to the leader.
    pub(crate) preceding_all: RecentMember,
    /// On the leader: the last one in a heartbeat.
    pub(crate) reported: RecentMember,
    /// The one in the leader's last answer to a heartbeat.
    pub(crate) confirmed: RecentMember,
    /// Whether another member of this cluster has answered the last round of introductions.
    pub(crate) has_own_contact: AtomicBool,
}

/// The description of a member, which expires unless it is repeated.
#[derive(Debug, Default)]
pub(crate) struct RecentMember(Mutex<Option<(String, Instant)>>);

impl RecentMember {
    /// Replaces the description. An empty one stands for no member.
    pub(crate) fn set(&self, member: &str) {
        let recent = (!member.is_empty())
            .then(|| (member.chars().take(2 * NODE_TEXT_BYTES_MAX).collect(), Instant::now()));
        *self.0.lock() = recent;
    }

    pub(crate) fn current(&self) -> Option<String> {
        let recent = self.0.lock();
        recent.as_ref().filter(|(_, at)| at.elapsed() < SEED_CALL_VALID).map(|(member, _)| member.clone())
    }
}

impl LocalNode {
    /// Calls the seeds regularly. Storage nodes leave that to the directory nodes while they reach one. Never returns.
    pub(crate) async fn call_seeds(&self) {
        loop {
            tokio::time::sleep(SEED_CALL_INTERVAL).await;
            if self.is_storage_node() && !self.is_cut_off() && self.control.has_leader() {
                continue;
            }
            let request = v1::IntroduceNodeRequest {
                caller: Some(self.introduction()),
                is_seed: true,
                ..Default::default()
            };
            for (_, answer) in introduce_to(&self.config.seeds, &request, self.config.tls.as_ref()).await {
                if let Answer::Node(response) = answer {
                    self.compare_clusters(&response.node.unwrap_or_default());
                }
            }
        }
    }

    /// Records a seed, or a node that has this one as its seed, if it belongs to another cluster.
    pub(crate) fn compare_clusters(&self, other: &v1::Introduction) {
        let (Ok(cluster), Ok(epoch)) =
            (ClusterId::try_from(&other.cluster_id[..]), ClusterEpoch::try_from(&other.epoch[..]))
        else {
            return;
        };
        // A node from before a recovery has another epoch too, but joins again by itself.
        if (cluster, epoch.formed_at_ms()) == (self.cluster_id(), self.epoch().formed_at_ms()) {
            return;
        }
        let member = format!("{} at {} in cluster {cluster}", other.name, other.control_address);
        if self.other_clusters.met.current().is_none() {
            tracing::error!(member, "--join connects this node with another cluster; run `hearth doctor`");
        }
        self.other_clusters.met.set(&member);
        if (other.is_alone, epoch.0) < (self.is_alone(), self.epoch().0)
            && !PlantedBug::OlderClusterIgnored.is_on()
        {
            self.other_clusters.preceding.set(&member);
            if !other.is_alone && epoch.0 < self.epoch().0 {
                self.other_clusters.preceding_all.set(&member);
            }
        }
    }

    /// Whether this node has no contact with another member of its cluster.
    pub(crate) fn is_alone(&self) -> bool {
        match self.control.has_leader() {
            true => self.read_local_control(Control::serving_count) <= Some(1),
            false => !self.other_clusters.has_own_contact.load(Ordering::Relaxed),
        }
    }

    /// Why this cluster does not serve, if another one takes precedence.
    pub(crate) fn suspension(&self) -> Option<String> {
        let member =
            self.other_clusters.preceding.current().or_else(|| self.other_clusters.confirmed.current())?;
        Some(format!(
            "there are two clusters, and this one does not serve because of {member}; correct --join, or restart the \
             nodes of the wrong cluster with empty data folders"
        ))
    }
}
