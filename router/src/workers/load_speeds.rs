//! Speeds at which workers load blocks from each source.

use hearth_proto::Tier;

use crate::placement::{
    LinkError, LinkId, LinkModels, LinkSpeed, Origin, PathId, RangeError, TransferReport, WorkerId,
};

/// Arbitrary constant that is XORed with a worker's id, so that loads from the cluster and loads within the worker's
/// machine have different path ids.
const CLUSTER: u64 = 0x6a09_e667_f3bc_c908;

/// A source of blocks for a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceTier {
    /// True for the worker's own machine, false for the nodes of the cluster.
    pub is_local: bool,
    /// The tier. The router estimates one speed for tiers in memory, and one for the slower ones.
    pub tier: Tier,
}

/// The speeds of all links.
#[derive(Clone, Debug, Default)]
pub(super) struct LoadPaths {
    links: LinkModels,
}

impl SourceTier {
    /// All sources.
    pub(super) const ALL: [Self; 4] = [
        Self { is_local: true, tier: Tier::Host },
        Self { is_local: false, tier: Tier::Host },
        Self { is_local: true, tier: Tier::Nvme },
        Self { is_local: false, tier: Tier::Nvme },
    ];

    /// Returns whether loading from this source runs at the speed of memory rather than of a disk.
    pub(super) const fn is_memory(self) -> bool {
        match self.tier {
            Tier::Gpu | Tier::Host => true,
            Tier::Nvme | Tier::Remote => false,
        }
    }

    pub(super) const fn origin(self) -> Origin {
        if self.is_local { Origin::Worker } else { Origin::Cluster }
    }

    /// Returns the link from this source to a worker.
    pub(super) const fn link(self, worker: WorkerId) -> LinkId {
        let path = if self.is_local { worker.0 } else { worker.0 ^ CLUSTER };
        let tier = if self.is_memory() { Tier::Host } else { Tier::Nvme };
        LinkId { tier, path: PathId(path) }
    }

    /// Returns the speed that is assumed for a link from this source until it has measurements.
    fn prior(self) -> LinkSpeed {
        let (latency_s, bytes_per_second) = match (self.is_local, self.is_memory()) {
            // Host memory over 16 lanes of PCIe 4.0.
            (true, true) => (2e-4, 20e9),
            // A fast NVMe drive.
            (true, false) => (1e-3, 6e9),
            // A network of 100 Gb/s.
            (false, true) => (1e-3, 10e9),
            // NVMe drives over this network.
            (false, false) => (2e-3, 5e9),
        };
        LinkSpeed::new(latency_s, bytes_per_second).expect("the constants are within their ranges")
    }
}

impl LoadPaths {
    pub(super) fn speed(&self, source_tier: SourceTier, worker: WorkerId) -> LinkSpeed {
        self.links.speed(source_tier.link(worker)).unwrap_or_else(|| source_tier.prior())
    }

    /// Learns from a measured transfer. Transfers over links beyond the limit are ignored.
    pub(super) fn report(
        &mut self,
        source_tier: SourceTier,
        worker: WorkerId,
        transfer: TransferReport,
    ) -> Result<(), RangeError> {
        let (link, prior) = (source_tier.link(worker), source_tier.prior());
        match self.links.add(link, prior).and_then(|()| self.links.report(link, transfer)) {
            Err(LinkError::InvalidTransfer(error)) => Err(error),
            Ok(()) | Err(LinkError::Unknown | LinkError::Full) => Ok(()),
        }
    }

    /// Adds a link with its prior, so that bytes in flight can be counted.
    pub(super) fn add_link(&mut self, source_tier: SourceTier, worker: WorkerId) {
        // Beyond the limit of links, bytes in flight are not counted.
        let _ = self.links.add(source_tier.link(worker), source_tier.prior());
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

    pub(super) fn remove_worker(&mut self, worker: WorkerId) {
        for source_tier in SourceTier::ALL {
            self.links.remove(source_tier.link(worker));
        }
    }
}
