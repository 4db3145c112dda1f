//! Model of an inference engine: it loads a prompt's stored blocks, computes the rest in chunks, and decodes concurrently.
//!
//! A request waits until its blocks and its output fit into memory. Then the stored blocks are loaded and the others are
//! computed, one chunk per step. Each step also decodes a token for every sequence after its prefill. An urgent request
//! overtakes others that arrived up to a fixed time earlier, so that no request waits forever.

use std::collections::{BTreeMap, BTreeSet};

use hearth_proto::{Tier, Urgency};
use hearth_router::placement::{
    DecodeSpeed, LoadPlan, LoadSource, Origin, PrefillCurve, PrefillReport, Prompt, TransferReport,
    WorkerPrefix,
};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha12Rng;

use super::cache::{BlockCache, BlockRetention};
use super::state::{FleetState, ScheduledEvent};
use super::store::{CacheChanges, SimulatedLink, put};
use crate::router::simulation::arrivals::{BlockNumber, ns, seconds};
use crate::router::simulation::hardware::Hardware;
use crate::router::simulation::notification::{BlockLocation, FleetNotification};

/// A request on a worker.
#[derive(Debug)]
struct Sequence {
    /// Position in the queue: the time of arrival, plus a fixed time unless the request is urgent.
    order: u64,
    retention: BlockRetention,
    chain: Vec<BlockNumber>,
    prompt: Prompt,
    /// Number of its tokens in [`SimulatedWorker::queued_tokens`] while it waits.
    queued_tokens: u32,
    /// Number of blocks for the incomplete end of the prompt and for the output.
    answer_blocks: usize,
    /// Number of blocks at the start of the chain that are in GPU memory or are loaded, and need no computation.
    cached_blocks: usize,
    resident_tokens: u32,
    /// The loads in flight, which are reported when all of them have ended.
    transfers: Vec<(Tier, TransferReport)>,
    /// Tokens of the prompt that are cached or computed.
    done_tokens: u32,
    /// Time of the prefill so far.
    prefill_s: f64,
    /// Tokens to decode. The prefill computes the first output token.
    remaining_output_tokens: u32,
}

/// The current step.
#[derive(Debug)]
struct Step {
    number: u64,
    started_ns: u64,
    /// Number of tokens that are decoded for each sequence after its prefill.
    decodes: u32,
    /// Time for each decoded token. A step with prefill work decodes one token, so this is its whole time.
    token_ns: u64,
    parts: Vec<PrefillPart>,
}

/// The prefill work of one request in a step.
#[derive(Debug)]
struct PrefillPart {
    job: u32,
    tokens: u32,
    /// Includes a share of the concurrent decoding.
    seconds: f64,
}

/// One engine with its memories and links. Requests are identified by their index in the jobs of the workload.
pub(super) struct SimulatedWorker {
    number: usize,
    gpu: BlockCache,
    host: BlockCache,
    host_link: SimulatedLink,
    store_link: SimulatedLink,
    prefill: PrefillCurve,
    decode: DecodeSpeed,
    rng: ChaCha12Rng,
    sequences: BTreeMap<u32, Sequence>,
    /// The requests that wait for memory, as pairs of their [`Sequence::order`] and their job.
    waiting: BTreeSet<(u64, u32)>,
    /// The waiting request that did not fit into memory. It is not checked again until a request ends.
    blocked_request: Option<u32>,
    /// The requests whose blocks are loaded and whose prefill is not complete, as pairs of their [`Sequence::order`] and
    /// their job.
    ready: BTreeSet<(u64, u32)>,
    decoding: Vec<u32>,
    /// Number of blocks of the decoding requests, which each decoding step reads.
    decoding_blocks: u64,
    step: Option<Step>,
    last_step_number: u64,
    queued_tokens: u64,
    busy_ns: u64,
}

impl SimulatedWorker {
    pub(super) fn new(number: usize, state: &FleetState<'_>, seed: u64) -> anyhow::Result<Self> {
        let hardware = state.hardware;
        let block_tokens = state.arrivals.block_tokens;
        let blocks = state.arrivals.blocks_end();
        let gpu_blocks = hardware.gpu_tokens / u64::from(block_tokens);
        let host_blocks = hardware.host_tokens / u64::from(block_tokens);
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        rng.set_stream(number as u64 + 1);
        Ok(Self {
            number,
            gpu: BlockCache::new(gpu_blocks as usize, blocks),
            host: BlockCache::new(host_blocks as usize, blocks),
            host_link: SimulatedLink::new(hardware.host_link),
            store_link: SimulatedLink::new(hardware.store_link),
            prefill: hardware.prefill()?,
            decode: hardware.decode()?,
            rng,
            sequences: BTreeMap::new(),
            waiting: BTreeSet::new(),
            blocked_request: None,
            ready: BTreeSet::new(),
            decoding: Vec::new(),
            decoding_blocks: 0,
            step: None,
            last_step_number: 0,
            queued_tokens: 0,
            busy_ns: 0,
        })
    }

    /// Returns the number of prompt tokens that the worker still has to compute for its requests. For a request that
    /// waits for memory, this includes the tokens that it may load instead.
    pub(super) fn queued_tokens(&self) -> u64 {
        self.queued_tokens
    }

    /// Returns the total computation time.
    pub(super) fn busy_ns(&self) -> u64 {
        self.busy_ns
    }

    /// Returns the number of requests on the worker.
    pub(super) fn len(&self) -> usize {
        self.sequences.len()
    }

    /// Returns the number of requests that wait for memory, or for the prefills of others.
    pub(super) fn waiting_count(&self) -> usize {
        let computed_count = self.step.as_ref().map_or(0, |step| step.parts.len());
        self.waiting.len() + self.ready.len() - computed_count
    }

    /// Returns whether the request `job` has started to load its blocks.
    pub(super) fn has_admitted(&self, job: u32) -> bool {
        self.sequences.get(&job).is_some_and(|sequence| !self.waiting.contains(&(sequence.order, job)))
    }

    /// Returns whether a memory contains more than its capacity.
    pub(super) fn exceeds_capacity(&self) -> bool {
        [&self.gpu, &self.host].into_iter().any(|cache| cache.used_blocks() > cache.capacity())
    }

    /// Queues the request `job`, and admits it immediately if it is the first in the queue and fits into memory. An urgent
    /// request is queued ahead of recent other ones, and its blocks are retained.
    pub(super) fn add_request(
        &mut self,
        job: u32,
        urgency: Urgency,
        now_ns: u64,
        state: &mut FleetState<'_>,
    ) {
        let hardware = state.hardware;
        let request = &state.arrivals.jobs[job as usize];
        let chain = state.arrivals.chain(request);
        let block_tokens = state.arrivals.block_tokens;
        let block_bytes = hardware.token_bytes * u64::from(block_tokens);
        let prompt = Prompt::new(request.input_tokens, block_tokens, block_bytes)
            .expect("`Arrivals` omits prompts that are too long, and the others have at least one token");
        let resident_blocks = self.gpu.held_prefix(&chain).min(prompt.useful_blocks() as usize);
        let queued_tokens = request.input_tokens - resident_blocks as u32 * block_tokens;

        let is_urgent = urgency == Urgency::Urgent;
        // An urgent request gets its lead by a delay of all other requests, so that no order is negative.
        let order = if is_urgent { now_ns } else { now_ns + ns(hardware.urgent_ahead_s) };
        let retention = if is_urgent {
            BlockRetention::Until(now_ns + ns(hardware.retained_s))
        } else {
            BlockRetention::Default
        };

        let sequence = Sequence {
            order,
            retention,
            answer_blocks: prompt.blocks_with(request.output_tokens) as usize - chain.len(),
            chain,
            prompt,
            queued_tokens,
            cached_blocks: 0,
            resident_tokens: 0,
            transfers: Vec::new(),
            done_tokens: 0,
            prefill_s: 0.0,
            remaining_output_tokens: request.output_tokens - 1,
        };
        self.queued_tokens += u64::from(queued_tokens);
        self.waiting.insert((sequence.order, job));
        self.sequences.insert(job, sequence);
        self.admit(now_ns, state);
    }

    /// Handles the end of all loads for `job`: the loaded blocks become usable in GPU memory, are copied to host memory, and
    /// are reported to the routers. The request is then ready for its prefill, which starts immediately if the worker is
    /// idle.
    pub(super) fn finish_load(&mut self, job: u32, now_ns: u64, state: &mut FleetState<'_>) {
        let sequence =
            self.sequences.get_mut(&job).expect("a request cannot end before its blocks are loaded");
        let cached = &sequence.chain[..sequence.cached_blocks];
        let blocks = mark_all_ready(&mut self.gpu, cached);
        let location = BlockLocation::Gpu(self.number);
        state.notifications.push(FleetNotification::Stored { location, blocks });
        for (tier, transfer) in sequence.transfers.drain(..) {
            state.notifications.push(FleetNotification::Moved { worker: self.number, tier, transfer });
        }

        let host_changes = put(&mut self.host, cached, 0, sequence.retention, now_ns);
        state.notify_changes(BlockLocation::Host(self.number), host_changes);
        // The store only records a use of the blocks that it has.
        let store_changes = state.store.put(cached, cached.len(), sequence.retention, now_ns);
        debug_assert!(store_changes.evicted.is_empty(), "no block was inserted");

        self.ready.insert((sequence.order, job));
        self.interrupt_decoding(now_ns, state);
        self.start_step(now_ns, state);
    }

    /// Handles the end of step `number`: credits its decoded and prefilled tokens to the requests, and completes the prefills
    /// and responses that are done. Then admits waiting requests, and starts the next step.
    ///
    /// Does nothing if the step was shortened after this event was scheduled, because the step then has a new number.
    pub(super) fn finish_step(&mut self, number: u64, now_ns: u64, state: &mut FleetState<'_>) {
        let Some(step) = self.step.take_if(|step| step.number == number) else { return };
        self.busy_ns += now_ns - step.started_ns;

        let mut ended = Vec::new();
        for job in &self.decoding {
            let sequence = self.sequences.get_mut(job).expect("a request ends after it is decoded");
            sequence.remaining_output_tokens -= step.decodes;
            if sequence.remaining_output_tokens == 0 {
                ended.push(*job);
            }
        }
        for PrefillPart { job, tokens, seconds } in step.parts {
            let sequence = self.sequences.get_mut(&job).expect("a request ends after its prefill");
            sequence.done_tokens += tokens;
            sequence.prefill_s += seconds;
            self.queued_tokens -= u64::from(tokens);
            if sequence.done_tokens == sequence.prompt.tokens() {
                if sequence.remaining_output_tokens == 0 {
                    ended.push(job);
                }
                self.finish_prefill(job, now_ns, state);
            }
        }

        for job in ended {
            self.finish_request(job, state);
        }
        self.admit(now_ns, state);
        self.start_step(now_ns, state);
    }

    /// Starts the loads of the waiting requests, in their order. Stops at the first request that does not fit into GPU
    /// memory, or when the worker has its maximum number of active sequences.
    fn admit(&mut self, now_ns: u64, state: &mut FleetState<'_>) {
        while let Some(&(order, job)) = self.waiting.first() {
            let active_count = self.sequences.len() - self.waiting.len();
            if self.blocked_request == Some(job) || active_count >= state.hardware.sequences_max {
                return;
            }
            let sequence = &self.sequences[&job];
            // Blocks that other requests use take no further memory.
            let unused_blocks = sequence.chain.iter().filter(|block| !self.gpu.is_used(**block)).count();
            if unused_blocks + sequence.answer_blocks > self.gpu.free_blocks() {
                self.blocked_request = Some(job);
                return;
            }
            self.waiting.remove(&(order, job));
            self.start_load(job, now_ns, state);
        }
    }

    /// Allocates GPU memory for the admitted request `job`, and starts to load the stored blocks for which loading is
    /// faster than computing. Schedules a `Loaded` event for the end of the loads, even if there are none.
    fn start_load(&mut self, job: u32, now_ns: u64, state: &mut FleetState<'_>) {
        let plan = self.plan_load(&self.sequences[&job], now_ns, state);
        self.allocate_memory(job, now_ns);
        let loaded_ns = self.start_transfers(job, &plan, now_ns, state);

        let sequence = self.sequences.get_mut(&job).expect("a waiting request exists");
        sequence.cached_blocks = plan.compute_from_block as usize;
        sequence.resident_tokens = plan.resident_blocks * sequence.prompt.block_tokens();
        sequence.done_tokens = plan.cached_tokens;
        // The planned tokens replace the estimate from the arrival.
        self.queued_tokens += u64::from(plan.new_tokens);
        self.queued_tokens -= u64::from(sequence.queued_tokens);

        let changes = CacheChanges { new: Vec::new(), evicted: self.gpu.take_evicted() };
        state.notify_changes(BlockLocation::Gpu(self.number), changes);
        state.scheduled.push((loaded_ns, ScheduledEvent::Loaded { worker: self.number, job }));
    }

    /// Returns the fastest plan for the prompt of `sequence`: which blocks are already in GPU memory, which are loaded
    /// from host memory or from the store, and which are computed. No transfer is started.
    fn plan_load(&self, sequence: &Sequence, now_ns: u64, state: &mut FleetState<'_>) -> LoadPlan {
        let chain = &sequence.chain;
        let from_host = LoadSource {
            tier: Tier::Host,
            origin: Origin::Worker,
            prefix_blocks: self.host.held_prefix(chain) as u32,
            // A load from host memory passes no shared link, so it has no further wait.
            speed: self.host_link.expected_speed(0.0, now_ns),
        };
        let shared_wait_s = state.store.shared_link().wait_s(now_ns);
        let from_store = LoadSource {
            // The simulated store has a single tier, which the routers know as the cluster's NVMe.
            tier: Tier::Nvme,
            origin: Origin::Cluster,
            prefix_blocks: state.store.cache().held_prefix(chain) as u32,
            speed: self.store_link.expected_speed(shared_wait_s, now_ns),
        };

        let resident_blocks = self.gpu.held_prefix(chain).min(sequence.prompt.useful_blocks() as usize);
        let mut prefix = WorkerPrefix::resident(resident_blocks as u32);
        for source in [from_host, from_store] {
            prefix.add(source).expect("a worker can have two sources");
        }
        LoadPlan::fastest(sequence.prompt, &prefix, &self.prefill)
    }

    /// Acquires a request's blocks in GPU memory and reserves its output blocks, evicting others if necessary.
    fn allocate_memory(&mut self, job: u32, now_ns: u64) {
        let sequence = &self.sequences[&job];
        let (cached, missing): (Vec<BlockNumber>, Vec<BlockNumber>) =
            sequence.chain.iter().partition(|block| self.gpu.contains(**block));

        // Acquire the cached blocks first, so that they are not evicted for the others.
        for block in cached {
            self.gpu.acquire(block);
        }
        // A missing block has a slot already if another request is loading or computing it.
        let new_blocks = missing.iter().filter(|block| !self.gpu.is_used(**block)).count();
        self.gpu.evict_for(new_blocks + sequence.answer_blocks, now_ns);
        for block in missing {
            self.gpu.acquire(block);
        }
        self.gpu.reserve(sequence.answer_blocks);
    }

    /// Queues the loads of `plan` on their links, and stores a report of each in the request's sequence. Returns the time
    /// at which the last load ends, or `now_ns` if the plan has none.
    fn start_transfers(&mut self, job: u32, plan: &LoadPlan, now_ns: u64, state: &mut FleetState<'_>) -> u64 {
        let sequence = self.sequences.get_mut(&job).expect("a waiting request exists");
        let mut loaded_ns = now_ns;
        for load in &plan.loads {
            let bytes = u64::from(load.blocks) * sequence.prompt.block_bytes();
            let is_from_store = match load.tier {
                Tier::Gpu | Tier::Host => false,
                Tier::Nvme | Tier::Remote => true,
            };
            let link = if is_from_store { &mut self.store_link } else { &mut self.host_link };
            let ahead_bytes = link.in_flight_bytes(now_ns);
            let mut end_ns = link.transfer(bytes, now_ns);
            if is_from_store {
                // The bytes also pass the bandwidth that all workers share.
                let shared_end_ns = state.store.shared_link().transfer(bytes, now_ns);
                end_ns = end_ns.max(shared_end_ns);
            }

            loaded_ns = loaded_ns.max(end_ns);
            let transfer = TransferReport { bytes, ahead_bytes, seconds: seconds(end_ns - now_ns) };
            sequence.transfers.push((load.tier, transfer));
        }
        loaded_ns
    }

    /// Starts the next step and schedules its end, if the worker is idle and has work. A step with prefill work computes
    /// one chunk, and decodes one token of each decoding request. A step without prefill work decodes many tokens.
    fn start_step(&mut self, now_ns: u64, state: &mut FleetState<'_>) {
        if self.step.is_some() {
            return;
        }
        let decoding_tokens = self.decoding_blocks * u64::from(state.arrivals.block_tokens);
        let decode_s = match self.decoding.len() {
            0 => 0.0,
            count => self.decode.token_s(count as u64, decoding_tokens),
        };
        let parts = self.plan_chunk(state.hardware, decode_s);

        let decodes;
        let token_s;
        if parts.is_empty() {
            // Without prefill work, one step decodes until the first response is complete.
            let remaining_tokens =
                self.decoding.iter().map(|job| self.sequences[job].remaining_output_tokens);
            let Some(fewest_tokens) = remaining_tokens.min() else { return };
            decodes = fewest_tokens;
            token_s = decode_s * self.step_noise(state.hardware);
        } else {
            decodes = 1;
            token_s = parts.iter().map(|part| part.seconds).sum();
        }

        self.last_step_number += 1;
        let step =
            Step { number: self.last_step_number, started_ns: now_ns, decodes, token_ns: ns(token_s), parts };
        state
            .scheduled
            .push((step.end_ns(), ScheduledEvent::StepDone { worker: self.number, step: step.number }));
        self.step = Some(step);
    }

    /// Returns the prefill work of the next step: the next tokens of the ready requests in their order, up to one chunk
    /// in total.
    ///
    /// The times of the parts add up to the time of the step. They include its noise and `decode_s`, the time of the
    /// token that the step also decodes.
    fn plan_chunk(&mut self, hardware: &Hardware, decode_s: f64) -> Vec<PrefillPart> {
        let mut planned_tokens = 0;
        let mut parts = Vec::new();
        for &(_, job) in &self.ready {
            let sequence = &self.sequences[&job];
            let missing_tokens = sequence.prompt.tokens() - sequence.done_tokens;
            let tokens = missing_tokens.min(hardware.chunk_tokens - planned_tokens);
            if tokens == 0 {
                break;
            }
            planned_tokens += tokens;
            parts.push(PrefillPart { job, tokens, seconds: self.prefill_part_s(sequence, tokens) });
        }
        if parts.is_empty() {
            return parts;
        }

        let step_noise = self.step_noise(hardware);
        for part in &mut parts {
            let decode_share_s = decode_s * f64::from(part.tokens) / f64::from(planned_tokens);
            part.seconds = (part.seconds + decode_share_s) * step_noise;
        }
        parts
    }

    /// Returns the time to compute the next `tokens` of a prompt, without noise and decoding.
    fn prefill_part_s(&self, sequence: &Sequence, tokens: u32) -> f64 {
        let [base_s, token_s, pair_s] = self.prefill.coefficients();
        let is_first_part = sequence.prefill_s == 0.0;
        let fixed_s = if is_first_part { base_s } else { 0.0 };
        let new_tokens = f64::from(tokens);
        // On average, a new token attends to all earlier tokens and to half of the new ones.
        let attended_tokens = f64::from(sequence.done_tokens) + new_tokens / 2.0;
        fixed_s + token_s * new_tokens + pair_s * new_tokens * attended_tokens
    }

    /// Draws the factor by which the time of a step deviates from the model. The factor is log-normal, and limited to two
    /// standard deviations.
    fn step_noise(&mut self, hardware: &Hardware) -> f64 {
        // The sum of twelve uniform values minus six approximates a normal distribution.
        let sum: f64 = (0..12).map(|_| self.rng.random::<f64>()).sum();
        let deviations = (sum - 6.0).clamp(-2.0, 2.0);
        (deviations * hardware.noise).exp()
    }

    /// Ends a running step that only decodes after its current token, so that a prompt that has become ready need not
    /// wait for the whole step. Does nothing if the worker is idle, or if its step has prefill work.
    fn interrupt_decoding(&mut self, now_ns: u64, state: &mut FleetState<'_>) {
        let Some(step) = &mut self.step else { return };
        if !step.parts.is_empty() {
            return;
        }
        let elapsed_ns = now_ns - step.started_ns;
        let started_decodes = elapsed_ns.div_ceil(step.token_ns.max(1)).max(1) as u32;
        if started_decodes >= step.decodes {
            return;
        }

        // With a new number, `finish_step` ignores the event for the previous end.
        self.last_step_number += 1;
        step.number = self.last_step_number;
        step.decodes = started_decodes;
        state
            .scheduled
            .push((step.end_ns(), ScheduledEvent::StepDone { worker: self.number, step: step.number }));
    }

    /// Handles the end of the prefill of `job`, which produces its first token. The computed blocks become usable in GPU
    /// memory, and are written to host memory and to the store. The request starts decoding if its output has further tokens.
    fn finish_prefill(&mut self, job: u32, now_ns: u64, state: &mut FleetState<'_>) {
        let sequence = self.sequences.get_mut(&job).expect("a request ends after its prefill");
        self.ready.remove(&(sequence.order, job));
        let cached_tokens = sequence.cached_blocks as u32 * sequence.prompt.block_tokens();
        let report = PrefillReport {
            new_tokens: sequence.prompt.tokens() - cached_tokens,
            cached_tokens,
            seconds: sequence.prefill_s,
        };
        state.notifications.push(FleetNotification::Prefilled {
            worker: self.number,
            job,
            report,
            resident_tokens: sequence.resident_tokens,
            loaded_tokens: cached_tokens - sequence.resident_tokens,
        });

        let chain = &sequence.chain;
        let first_computed = sequence.cached_blocks;
        let blocks = mark_all_ready(&mut self.gpu, &chain[first_computed..]);
        let location = BlockLocation::Gpu(self.number);
        state.notifications.push(FleetNotification::Stored { location, blocks });
        let host_changes = put(&mut self.host, chain, first_computed, sequence.retention, now_ns);
        state.notify_changes(BlockLocation::Host(self.number), host_changes);
        let store_changes = state.store.put(chain, first_computed, sequence.retention, now_ns);
        state.notify_changes(BlockLocation::Store, store_changes);

        if sequence.remaining_output_tokens > 0 {
            self.decoding.push(job);
            self.decoding_blocks += (chain.len() + sequence.answer_blocks) as u64;
        }
    }

    /// Removes a request after its last token, and releases its memory.
    fn finish_request(&mut self, job: u32, state: &mut FleetState<'_>) {
        let sequence = self.sequences.remove(&job).expect("a request ends once");
        if let Some(position) = self.decoding.iter().position(|other| *other == job) {
            self.decoding.remove(position);
            self.decoding_blocks -= (sequence.chain.len() + sequence.answer_blocks) as u64;
        }
        // The blocks are released from the deepest to the first, so that the deepest is evicted first.
        for block in sequence.chain.iter().rev() {
            self.gpu.release(*block, sequence.retention);
        }
        self.gpu.unreserve(sequence.answer_blocks);
        // Memory has become free, so the first waiting request may fit now.
        self.blocked_request = None;
        state.notifications.push(FleetNotification::Ended { job });
    }
}

impl Step {
    fn end_ns(&self) -> u64 {
        self.started_ns + self.token_ns * u64::from(self.decodes)
    }
}

/// Marks the contents of `blocks` as complete. Returns the blocks whose contents were not complete before.
fn mark_all_ready(cache: &mut BlockCache, blocks: &[BlockNumber]) -> Vec<BlockNumber> {
    let mut completed = Vec::new();
    for &block in blocks {
        if cache.mark_ready(block) {
            completed.push(block);
        }
    }
    completed
}
