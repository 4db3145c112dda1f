//! The check that a new host with this node's settings could still join: one of the seeds must be a running member.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::future::join_all;
use hearth_proto::v1;

use crate::config::ClusterConfig;
use crate::membership::discovery::{SeedReply, introduce_to, resolve};
use crate::node::{ControlState, NodeParts};
use crate::state::is_serving;

/// Shortest pause between two checks.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// Checks that all nodes together may run per second. Each one resolves the names of the seeds.
const CHECKS_PER_SECOND: u32 = 20;
/// Consecutive checks without a member after which the seeds count as lost. The restart of a seed takes less time.
const FAILED_CHECKS_MIN: u32 = 3;
/// Addresses that one check calls.
const CALLED_ADDRESSES_MAX: usize = 8;

/// Monitors whether this node's seeds are members of its cluster.
#[derive(Debug)]
pub(crate) struct SeedCheck {
    config: Arc<ClusterConfig>,
    control: Arc<ControlState>,
    failed_checks: AtomicU32,
}

impl SeedCheck {
    pub(crate) fn new(parts: &NodeParts) -> Self {
        Self {
            config: parts.config.clone(),
            control: parts.control.clone(),
            failed_checks: AtomicU32::new(0),
        }
    }

    /// Checks the seeds regularly. Returns only if this node has none.
    pub(crate) async fn run(&self) {
        while !self.config.seeds.is_empty() {
            tokio::time::sleep(self.control.paced_interval(CHECKS_PER_SECOND).max(CHECK_INTERVAL_MIN)).await;
            if self.has_member().await {
                self.failed_checks.store(0, Ordering::Relaxed);
                continue;
            }
            if self.failed_checks.fetch_add(1, Ordering::Relaxed) + 1 == FAILED_CHECKS_MIN {
                let seeds = self.config.seeds.join(",");
                tracing::warn!(
                    seeds,
                    "no seed is a running member, so new hosts cannot join; correct --join"
                );
            }
        }
    }

    /// This node's seeds, if none of them is a running member.
    pub(crate) fn lost_seeds(&self) -> &[String] {
        let are_lost = self.failed_checks.load(Ordering::Relaxed) >= FAILED_CHECKS_MIN;
        // A seed that has returned clears the report before the next check.
        if are_lost && !self.lists_any(&self.config.seeds.iter().cloned().collect()) {
            return &self.config.seeds;
        }
        &[]
    }

    /// Whether a member of this cluster has one of `addresses`, or this node has one of them as a seed. A removed member does
    /// not count, because its address may belong to another cluster now.
    pub(crate) fn recognizes(&self, addresses: &[String]) -> bool {
        let addresses: BTreeSet<&String> = addresses.iter().collect();
        let control = self.control.read();
        let mut members = control.nodes().filter(|node| node.state() != v1::NodeState::Removed);
        self.config.seeds.iter().any(|seed| addresses.contains(seed))
            || members.any(|node| addresses.contains(&node.control_address))
    }

    async fn has_member(&self) -> bool {
        let seeds = &self.config.seeds;
        let resolved: BTreeSet<String> =
            join_all(seeds.iter().map(resolve)).await.into_iter().flatten().flatten().collect();
        if self.lists_any(&seeds.iter().cloned().collect()) || self.lists_any(&resolved) {
            return true;
        }

        // A seed may be a load balancer, or another address of a member.
        let addresses: Vec<String> = resolved.into_iter().take(CALLED_ADDRESSES_MAX).collect();
        let request = v1::IntroduceNodeRequest::default();
        let answers = introduce_to(&addresses, &request, self.config.tls.as_ref()).await;
        answers.iter().any(|(_, answer)| match answer {
            SeedReply::Node(response) => {
                response.node.as_ref().is_some_and(|node| node.epoch == self.config.epoch.0[..])
            }
            SeedReply::Failure(_) => false,
        })
    }

    /// Whether a node that is up has one of `addresses`.
    fn lists_any(&self, addresses: &BTreeSet<String>) -> bool {
        self.control.read().nodes().any(|node| is_serving(node) && addresses.contains(&node.control_address))
    }
}
