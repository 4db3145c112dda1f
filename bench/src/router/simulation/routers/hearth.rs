//! Hearth's router: prefix index, learned models, placement and reservations.

use std::collections::BTreeMap;

use hearth_proto::{NodeId, Tier};
use hearth_router::placement::{
    Candidate, DecodeSpeed, LinkId, LinkModels, LinkSpeed, LoadSource, Origin, PathId, PlacementRequest,
    PlacementSettings, PrefillCurve, PrefillModel, Prompt, RequestId, Reservation, ReservationTable, Worker,
    WorkerId, WorkerPrefix, place,
};
use hearth_router::workers::WorkingSets;

use super::prefix_index::FleetIndex;
use super::{IncomingRequest, RequestRouter};
use crate::router::simulation::arrivals::Arrivals;
use crate::router::simulation::hardware::Hardware;
use crate::router::simulation::notification::{BlockLocation, FleetNotification};

/// Lifetime of a reservation: an hour, minus the tolerance for differences between clocks.
const RESERVED_MS: u64 = 3_500_000;
/// Hearth's router, made from the components that a node uses.
pub(crate) struct HearthRouter {
    workers: usize,
    blocks: FleetIndex,
    prefill: PrefillModel,
    links: LinkModels,
    decode: DecodeSpeed,
    reservations: ReservationTable,
    settings: PlacementSettings,
    /// The last worker of each session.
    last_workers: BTreeMap<u32, WorkerId>,
    working_sets: WorkingSets,
    block_bytes: u64,
    blocks_max: u64,
    /// Number of requests that were placed on an overloaded worker.
    crowded_requests: u64,
}

impl HearthRouter {
    pub(crate) fn new(workers: usize, hardware: &Hardware, block_tokens: u32) -> anyhow::Result<Self> {
        let mut links = LinkModels::default();
        for worker in 0..workers {
            for (tier, link) in [(Tier::Host, hardware.host_link), (Tier::Nvme, hardware.store_link)] {
                links.add(link_id(worker, tier), hardware.link_prior(link)?)?;
            }
        }
        Ok(Self {
            workers,
            blocks: FleetIndex::new(workers),
            prefill: PrefillModel::new(PrefillCurve::PRIOR),
            links,
            decode: Hardware::decode(hardware.decode_prior_s, block_tokens)?,
            reservations: ReservationTable::default(),
            settings: PlacementSettings::default(),
            last_workers: BTreeMap::new(),
            working_sets: WorkingSets::default(),
            block_bytes: hardware.token_bytes * u64::from(block_tokens),
            blocks_max: hardware.gpu_tokens / u64::from(block_tokens),
            crowded_requests: 0,
        })
    }

    fn request(&self, incoming: &IncomingRequest<'_>, arrivals: &Arrivals) -> PlacementRequest {
        let prompt = Prompt::new(incoming.job.input_tokens, arrivals.block_tokens, self.block_bytes)
            .expect("`Arrivals` omits prompts that are too long, and the others have at least one token");
        PlacementRequest {
            urgency: incoming.urgency,
            preferred: self.last_workers.get(&incoming.job.session).copied(),
            tie_break: u64::from(incoming.job.session),
            ..PlacementRequest::new(prompt)
        }
    }

    fn worker(&self, number: usize) -> Worker {
        let id = WorkerId(number as u64);
        Worker {
            id,
            prefill: self.prefill.curve(),
            decode: self.decode,
            load: self.reservations.load(id),
            working_set_tokens: self.working_sets.tokens(id),
            blocks_max: self.blocks_max,
            is_draining: false,
            is_offline: false,
        }
    }

    fn held(&self, number: usize) -> WorkerPrefix {
        let mut held = WorkerPrefix::resident(self.blocks.held_prefix(BlockLocation::Gpu(number)));
        let sources = [
            (Tier::Host, Origin::Worker, BlockLocation::Host(number)),
            (Tier::Nvme, Origin::Node(NodeId(0)), BlockLocation::Store),
        ];
        for (tier, origin, location) in sources {
            let prefix_blocks = self.blocks.held_prefix(location);
            let speed: LinkSpeed =
                self.links.speed(link_id(number, tier)).expect("`new` added all connections");
            held.add(LoadSource { tier, origin, prefix_blocks, speed })
                .expect("a worker can have two sources");
        }
        held
    }
}

impl RequestRouter for HearthRouter {
    fn choose_worker(&mut self, incoming: &IncomingRequest<'_>, arrivals: &Arrivals) -> usize {
        let now_ms = incoming.now_ns / 1_000_000;
        self.blocks.find(&arrivals.hashes(incoming.chain));
        self.working_sets.expire(now_ms);
        let request = self.request(incoming, arrivals);
        let workers: Vec<Worker> = (0..self.workers).map(|number| self.worker(number)).collect();
        let held = (0..self.workers).map(|number| self.held(number));
        let candidates: Vec<_> =
            workers.iter().zip(held).map(|(worker, prefix)| Candidate { worker, prefix }).collect();
        let placement = place(&request, &candidates, &self.settings)
            .expect("placement also works when all workers are full, and no worker is draining or too small");
        self.crowded_requests += u64::from(placement.is_overloaded);
        let id = RequestId(u128::from(incoming.number));
        let reservation = Reservation::of(&request, &placement, id, now_ms + RESERVED_MS);
        self.reservations
            .reserve(reservation, now_ms)
            .expect("request ids are unique, and there are fewer requests than the limit");
        self.last_workers.insert(incoming.job.session, placement.worker);
        self.working_sets.record(u64::from(incoming.job.session), &reservation, now_ms);
        placement.worker.0 as usize
    }

    fn observe(&mut self, notification: &FleetNotification, arrivals: &Arrivals, now_ns: u64) {
        let now_ms = now_ns / 1_000_000;
        self.blocks.observe(notification, arrivals);
        match notification {
            FleetNotification::Began { worker, tier, bytes } => {
                if let Some(link) = self.links.model_mut(link_id(*worker, *tier)) {
                    link.begin_transfer(*bytes);
                }
            }
            FleetNotification::Moved { worker, tier, transfer } => {
                let id = link_id(*worker, *tier);
                if let Some(link) = self.links.model_mut(id) {
                    link.end_transfer(transfer.bytes);
                }
                self.links.report(id, *transfer).expect("simulated measurements are valid");
            }
            FleetNotification::Prefilled { job, report, .. } => {
                self.prefill.report(*report).expect("simulated measurements are valid");
                self.reservations.prefill_done(RequestId(u128::from(*job)), now_ms);
            }
            FleetNotification::Ended { job } => {
                self.reservations.complete(RequestId(u128::from(*job)), now_ms);
                self.working_sets.complete(RequestId(u128::from(*job)), now_ms);
            }
            FleetNotification::Stored { .. } | FleetNotification::Removed { .. } => {}
        }
    }

    fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "affinity_s": self.settings.affinity_s,
            "eviction_percent": self.settings.eviction_percent,
            "memory_percent": self.settings.memory_percent,
            "blocks_max": self.blocks_max,
            "requests_on_overloaded_workers": self.crowded_requests,
            "learned_prefill_s": self.prefill.curve().coefficients(),
        })
    }
}

fn link_id(worker: usize, tier: Tier) -> LinkId {
    LinkId { tier, path: PathId(worker as u64) }
}
