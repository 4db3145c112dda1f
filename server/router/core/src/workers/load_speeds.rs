//! Speeds at which workers load blocks from each source.
//!
//! A *link* is the path from one source to a worker. The router learns one speed per link.

use hearth_proto::{NodeId, Tier};

use crate::placement::{
    LinkError, LinkId, LinkModels, LinkSpeed, Origin, PathId, RangeError, TransferReport, WorkerId,
};

/// Arbitrary constants that are XORed with a worker id or a node id, so that each origin has a distinct path.
const OWN_NODE: u64 = 0xbb67_ae85_84ca_a73b;
const CLUSTER: u64 = 0x6a09_e667_f3bc_c908;

/// A source of blocks for a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceTier {
    /// The location of the blocks.
    pub origin: Origin,
    /// The tier. The router estimates one speed for tiers in memory, and one for each slower tier.
    pub tier: Tier,
}

/// The learned speed of each link, and the bytes in flight on it.
#[derive(Clone, Debug, Default)]
pub(super) struct LoadSpeeds {
    links: LinkModels,
}

impl SourceTier {
    /// Returns whether this source loads at memory speed rather than disk speed.
    pub(super) const fn is_memory(self) -> bool {
        match self.tier {
            Tier::Gpu | Tier::Host => true,
            Tier::Nvme | Tier::Remote => false,
        }
    }

    /// Returns the link from this source to a worker, whose local node is `node`.
    ///
    /// The workers on a host share its network, so the link from the rest of the cluster is identified by `node` if that is
    /// known. Its speed then survives an engine restart. All other links are identified by the worker.
    pub(super) fn link(self, worker: WorkerId, node: Option<NodeId>) -> LinkId {
        let path = match self.origin {
            Origin::Worker => worker.0,
            Origin::LocalNode => worker.0 ^ OWN_NODE,
            Origin::Cluster => match node {
                Some(node) => node.0 ^ CLUSTER,
                None => worker.0 ^ CLUSTER,
            },
        };
        let tier = if self.is_memory() { Tier::Host } else { self.tier };
        LinkId { tier, path: PathId(path) }
    }

    /// Returns the speed that is assumed for a link from this source until it has measurements.
    fn prior(self) -> LinkSpeed {
        let speed = match self.origin {
            // One client of a shared file system.
            _ if self.tier == Tier::Remote => LinkSpeed::new(1e-2, 1e9),
            // Host memory over 16 lanes of PCIe 4.0.
            Origin::Worker | Origin::LocalNode if self.is_memory() => LinkSpeed::new(2e-4, 20e9),
            // A fast NVMe drive.
            Origin::Worker | Origin::LocalNode => LinkSpeed::new(1e-3, 6e9),
            // A network of 100 Gb/s.
            Origin::Cluster if self.is_memory() => LinkSpeed::new(1e-3, 10e9),
            // NVMe drives over this network.
            Origin::Cluster => LinkSpeed::new(2e-3, 5e9),
        };
        speed.expect("the constants are within their ranges")
    }
}

impl LoadSpeeds {
    /// Returns a link's speed, or the source's prior if the link is unknown.
    pub(super) fn speed(&self, source_tier: SourceTier, link: LinkId) -> LinkSpeed {
        self.links.speed(link).unwrap_or_else(|| source_tier.prior())
    }

    /// Learns a link's speed from a measured transfer. The transfer is ignored if the link is new and the link limit is
    /// reached.
    pub(super) fn report(
        &mut self,
        source_tier: SourceTier,
        link: LinkId,
        transfer: TransferReport,
    ) -> Result<(), RangeError> {
        self.add_link(source_tier, link);
        match self.links.report(link, transfer) {
            Err(LinkError::InvalidTransfer(error)) => Err(error),
            Ok(()) | Err(LinkError::Unknown | LinkError::Full) => Ok(()),
        }
    }

    /// Starts tracking a link with the assumed speed of its source, unless the link is tracked already.
    pub(super) fn add_link(&mut self, source_tier: SourceTier, link: LinkId) {
        // A link beyond the limit keeps its prior: its measurements and bytes in flight are ignored.
        let _ = self.links.add(link, source_tier.prior());
    }

    pub(super) fn begin_transfer(&mut self, link: LinkId, bytes: u64) {
        if let Some(model) = self.links.model_mut(link) {
            model.begin_transfer(bytes);
        }
    }

    pub(super) fn end_transfer(&mut self, link: LinkId, bytes: u64) {
        if let Some(model) = self.links.model_mut(link) {
            model.end_transfer(bytes);
        }
    }

    /// Forgets the speeds of the links that are identified by a worker. The links from the cluster to the worker's host
    /// stay if they are identified by its node, because other workers share them.
    pub(super) fn remove_worker(&mut self, worker: WorkerId) {
        for origin in [Origin::Worker, Origin::LocalNode, Origin::Cluster] {
            for tier in [Tier::Host, Tier::Nvme, Tier::Remote] {
                // Without a node, the link from the cluster is identified by the worker too.
                let link = SourceTier { origin, tier }.link(worker, None);
                self.links.remove(link);
            }
        }
    }
}
