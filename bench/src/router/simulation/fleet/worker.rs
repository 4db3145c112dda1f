//! Model of an inference engine: it loads stored blocks of a prompt, computes the rest in chunks, and decodes
//! concurrently.
//!
//! A request waits until its blocks and its answer fit into memory. Then the stored blocks are loaded and the
//! others are computed, one chunk per step. Each step also decodes a token for every sequence after its
//! prefill. An urgent request overtakes others that arrived up to a fixed time earlier, so that no request
//! waits forever.

use std::collections::{BTreeMap, BTreeSet};

use hearth_proto::{Tier, Urgency};
use hearth_router::placement::{
    DecodeSpeed, LinkSpeed, LoadPlan, LoadSource, Origin, PrefillCurve, PrefillReport, Prompt,
    TransferReport, WorkerPrefix,
};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha12Rng;

use super::cache::{BlockCache, BlockRetention};
use super::state::{FleetState, ScheduledEvent};
use super::store::{SimulatedLink, put};
use crate::router::simulation::arrivals::{BlockNumber, ns, seconds};
use crate::router::simulation::hardware::Hardware;
use crate::router::simulation::notification::{BlockLocation, FleetNotification};

/// A request on a worker.
#[derive(Debug)]
struct Sequence {
    /// Position in the queue: the time of arrival, which is earlier for urgent requests.
    order: u64,
    retention: BlockRetention,
    chain: Vec<BlockNumber>,
    prompt: Prompt,
    /// Number of its tokens in [`SimulatedWorker::queued_tokens`] while it waits.
    queued_tokens: u32,
    /// Number of blocks for the incomplete end of the prompt and for the answer.
    answer_blocks: usize,
    cached_blocks: usize,
    resident_tokens: u32,
    transfers: Vec<(Tier, TransferReport)>,
    done_tokens: u32,
    prefill_s: f64,
    output_left: u32,
}

/// The current step.
#[derive(Debug)]
struct Step {
    number: u64,
    started_ns: u64,
    /// Number of tokens that are decoded for each sequence after its prefill.
    decodes: u32,
    token_ns: u64,
    /// Prefill work: request, number of tokens, and seconds.
    parts: Vec<(u32, u32, f64)>,
}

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
    /// Requests that wait for memory, in order.
    waiting: BTreeSet<(u64, u32)>,
    blocked_request: Option<u32>,
    /// Requests whose blocks are loaded, and whose prefill is not complete.
    ready: BTreeSet<(u64, u32)>,
    decoding: Vec<u32>,
    decoding_blocks: u64,
    step: Option<Step>,
    steps: u64,
    queued_tokens: u64,
    busy_ns: u64,
}

impl SimulatedWorker {
    pub(super) fn new(number: usize, state: &FleetState<'_>, seed: u64) -> anyhow::Result<Self> {
        let (hardware, arrivals) = (state.hardware, state.arrivals);
        let blocks = arrivals.blocks_end();
        let count = |tokens: u64| (tokens / u64::from(arrivals.block_tokens)) as usize;
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        rng.set_stream(number as u64 + 1);
        Ok(Self {
            number,
            gpu: BlockCache::new(count(hardware.gpu_tokens), blocks),
            host: BlockCache::new(count(hardware.host_tokens), blocks),
            host_link: SimulatedLink::new(hardware.host_link),
            store_link: SimulatedLink::new(hardware.store_link),
            prefill: hardware.prefill()?,
            decode: hardware.decode(arrivals.block_tokens)?,
            rng,
            sequences: BTreeMap::new(),
            waiting: BTreeSet::new(),
            blocked_request: None,
            ready: BTreeSet::new(),
            decoding: Vec::new(),
            decoding_blocks: 0,
            step: None,
            steps: 0,
            queued_tokens: 0,
            busy_ns: 0,
        })
    }

    /// Returns how many tokens are computed before those of a new request, without considering what can be
    /// loaded.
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

    /// Returns whether a memory contains more than its capacity.
    pub(super) fn exceeds_capacity(&self) -> bool {
        [&self.gpu, &self.host].into_iter().any(|cache| cache.used_blocks() > cache.capacity())
    }

    pub(super) fn add_request(
        &mut self,
        job: u32,
        urgency: Urgency,
        now_ns: u64,
        state: &mut FleetState<'_>,
    ) {
        let (arrivals, hardware) = (state.arrivals, state.hardware);
        let request = &arrivals.jobs[job as usize];
        let chain = arrivals.chain(request);
        let block_tokens = arrivals.block_tokens;
        let prompt =
            Prompt::new(request.input_tokens, block_tokens, hardware.token_bytes * u64::from(block_tokens))
                .expect("`Arrivals` omits prompts that are too long, and the others have at least one token");
        let is_urgent = urgency == Urgency::Urgent;
        let resident = self.gpu.held_prefix(&chain).min(prompt.useful_blocks() as usize);
        let queued_tokens = request.input_tokens - resident as u32 * block_tokens;
        let ahead_ns = if is_urgent { ns(hardware.urgent_ahead_s) } else { 0 };
        let sequence = Sequence {
            // The offset prevents negative values for the first urgent requests.
            order: now_ns + ns(hardware.urgent_ahead_s) - ahead_ns,
            retention: if is_urgent {
                BlockRetention::Until(now_ns + ns(hardware.retained_s))
            } else {
                BlockRetention::Default
            },
            answer_blocks: prompt.blocks_with(request.output_tokens) as usize - chain.len(),
            chain,
            prompt,
            queued_tokens,
            cached_blocks: 0,
            resident_tokens: 0,
            transfers: Vec::new(),
            done_tokens: 0,
            prefill_s: 0.0,
            output_left: request.output_tokens - 1,
        };
        self.queued_tokens += u64::from(queued_tokens);
        self.waiting.insert((sequence.order, job));
        self.sequences.insert(job, sequence);
        self.admit(now_ns, state);
    }

    /// Processes the end of the transfers for a request.
    pub(super) fn finish_load(&mut self, job: u32, now_ns: u64, state: &mut FleetState<'_>) {
        let sequence =
            self.sequences.get_mut(&job).expect("a request cannot end before its blocks are loaded");
        let cached = &sequence.chain[..sequence.cached_blocks];
        let blocks: Vec<BlockNumber> =
            cached.iter().copied().filter(|block| self.gpu.mark_ready(*block)).collect();
        state
            .notifications
            .push(FleetNotification::Stored { location: BlockLocation::Gpu(self.number), blocks });
        for (tier, transfer) in sequence.transfers.drain(..) {
            state.notifications.push(FleetNotification::Moved { worker: self.number, tier, transfer });
        }
        let changed = put(&mut self.host, cached, 0, sequence.retention, now_ns);
        state.notify_changes(BlockLocation::Host(self.number), changed);
        let [_, evicted] = state.store.put(cached, cached.len(), sequence.retention, now_ns);
        debug_assert!(evicted.is_empty(), "no block was inserted");
        self.ready.insert((sequence.order, job));
        self.interrupt_decoding(now_ns, state);
        self.start_step(now_ns, state);
    }

    /// Processes the end of step `number`, unless another one has replaced it.
    pub(super) fn finish_step(&mut self, number: u64, now_ns: u64, state: &mut FleetState<'_>) {
        let Some(step) = self.step.take_if(|step| step.number == number) else { return };
        self.busy_ns += now_ns - step.started_ns;
        let mut ended = Vec::new();
        for job in &self.decoding {
            let sequence = self.sequences.get_mut(job).expect("a request ends after it is decoded");
            sequence.output_left -= step.decodes;
            if sequence.output_left == 0 {
                ended.push(*job);
            }
        }
        for (job, tokens, part_s) in step.parts {
            let sequence = self.sequences.get_mut(&job).expect("a request ends after its prefill");
            sequence.done_tokens += tokens;
            sequence.prefill_s += part_s;
            self.queued_tokens -= u64::from(tokens);
            if sequence.done_tokens == sequence.prompt.tokens() {
                if sequence.output_left == 0 {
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

    /// Admits waiting requests in order, until one does not fit into memory.
    fn admit(&mut self, now_ns: u64, state: &mut FleetState<'_>) {
        while let Some(&(order, job)) = self.waiting.first() {
            let active = self.sequences.len() - self.waiting.len();
            if self.blocked_request == Some(job) || active >= state.hardware.sequences_max {
                return;
            }
            let sequence = &self.sequences[&job];
            let unused = sequence.chain.iter().filter(|block| !self.gpu.is_used(**block)).count();
            if unused + sequence.answer_blocks > self.gpu.free_blocks() {
                self.blocked_request = Some(job);
                return;
            }
            self.waiting.remove(&(order, job));
            self.start_load(job, now_ns, state);
        }
    }

    /// Allocates memory for a request, and starts to load the stored blocks for which this is faster than
    /// computing them.
    fn start_load(&mut self, job: u32, now_ns: u64, state: &mut FleetState<'_>) {
        let sequence = self.sequences.get_mut(&job).expect("a waiting request exists");
        let chain = &sequence.chain;
        let useful = sequence.prompt.useful_blocks() as usize;
        let resident = self.gpu.held_prefix(chain).min(useful);
        let mut held = WorkerPrefix::resident(resident as u32);
        let wait = |link: &SimulatedLink, more_s: f64| {
            let start_s = (link.latency_s() + link.wait_s(now_ns).max(more_s)).min(3_600.0);
            LinkSpeed::new(start_s, link.bytes_per_second()).expect("the speeds of a fleet are valid")
        };
        let host = self.host.held_prefix(chain);
        let shared_wait_s = state.store.shared_link().wait_s(now_ns);
        let sources = [
            (Tier::Host, Origin::Worker, host, wait(&self.host_link, 0.0)),
            (
                Tier::Nvme,
                Origin::Cluster,
                state.store.cache().held_prefix(chain),
                wait(&self.store_link, shared_wait_s),
            ),
        ];
        for (tier, origin, prefix, speed) in sources {
            let source = LoadSource { tier, origin, prefix_blocks: prefix as u32, speed };
            held.add(source).expect("a worker can have two sources");
        }
        let plan = LoadPlan::fastest(sequence.prompt, &held, &self.prefill);
        // Acquire the cached blocks first, so that they are not evicted for the others.
        let (there, missing): (Vec<BlockNumber>, Vec<BlockNumber>) =
            chain.iter().partition(|block| self.gpu.contains(**block));
        there.iter().for_each(|block| self.gpu.acquire(*block));
        let new = missing.iter().filter(|block| !self.gpu.is_used(**block)).count();
        self.gpu.evict_for(new + sequence.answer_blocks, now_ns);
        missing.iter().for_each(|block| self.gpu.acquire(*block));
        self.gpu.reserve(sequence.answer_blocks);
        let mut there_ns = now_ns;
        for step in &plan.loads {
            let bytes = u64::from(step.blocks) * sequence.prompt.block_bytes();
            let is_from_store = match step.tier {
                Tier::Gpu | Tier::Host => false,
                Tier::Nvme | Tier::Remote => true,
            };
            let link = if is_from_store { &mut self.store_link } else { &mut self.host_link };
            let ahead_bytes = link.in_flight_bytes(now_ns);
            let mut over_ns = link.transfer(bytes, now_ns);
            if is_from_store {
                over_ns = over_ns.max(state.store.shared_link().transfer(bytes, now_ns));
            }
            there_ns = there_ns.max(over_ns);
            let transfer = TransferReport { bytes, ahead_bytes, seconds: seconds(over_ns - now_ns) };
            sequence.transfers.push((step.tier, transfer));
        }
        sequence.cached_blocks = plan.compute_from_block as usize;
        sequence.resident_tokens = plan.resident_blocks * sequence.prompt.block_tokens();
        sequence.done_tokens = plan.cached_tokens;
        self.queued_tokens += u64::from(plan.new_tokens);
        self.queued_tokens -= u64::from(sequence.queued_tokens);
        let evicted = self.gpu.take_evicted();
        state.notify_changes(BlockLocation::Gpu(self.number), [Vec::new(), evicted]);
        state.scheduled.push((there_ns, ScheduledEvent::Loaded { worker: self.number, job }));
    }

    /// Starts the next step if the worker is idle and has work.
    fn start_step(&mut self, now_ns: u64, state: &mut FleetState<'_>) {
        if self.step.is_some() {
            return;
        }
        let decode_s = match self.decoding.len() {
            0 => 0.0,
            count => self.decode.token_s(count as u64, self.decoding_blocks),
        };
        let parts = self.plan_chunk(state.hardware, decode_s);
        let (decodes, token_ns) = if !parts.is_empty() {
            (1, ns(parts.iter().map(|part| part.2).sum()))
        } else if let Some(least) = self.decoding.iter().map(|job| self.sequences[job].output_left).min() {
            (least, ns(decode_s * self.step_noise(state.hardware)))
        } else {
            return;
        };
        self.steps += 1;
        let step = Step { number: self.steps, started_ns: now_ns, decodes, token_ns, parts };
        let over_ns = now_ns + token_ns * u64::from(decodes);
        state.scheduled.push((over_ns, ScheduledEvent::StepDone { worker: self.number, step: step.number }));
        self.step = Some(step);
    }

    /// Returns the prefill work of the next step: request, number of tokens, and seconds, which include a
    /// share of the concurrent decoding.
    fn plan_chunk(&mut self, hardware: &Hardware, decode_s: f64) -> Vec<(u32, u32, f64)> {
        let mut left = hardware.chunk_tokens;
        let mut parts = Vec::new();
        for (_, job) in &self.ready {
            let sequence = &self.sequences[job];
            let tokens = (sequence.prompt.tokens() - sequence.done_tokens).min(left);
            if tokens == 0 {
                break;
            }
            left -= tokens;
            let [base_s, token_s, pair_s] = self.prefill.coefficients();
            let is_first = sequence.prefill_s == 0.0;
            let (new, done) = (f64::from(tokens), f64::from(sequence.done_tokens));
            let base_s = if is_first { base_s } else { 0.0 };
            parts.push((*job, tokens, base_s + token_s * new + pair_s * new * (done + new / 2.0)));
        }
        if parts.is_empty() {
            return parts;
        }
        let step_noise = self.step_noise(hardware);
        let whole = f64::from(hardware.chunk_tokens - left);
        for (_, tokens, part_s) in &mut parts {
            *part_s = (*part_s + decode_s * f64::from(*tokens) / whole) * step_noise;
        }
        parts
    }

    /// Returns a random factor for the time of a step.
    fn step_noise(&mut self, hardware: &Hardware) -> f64 {
        // The sum of twelve uniform values minus six approximates a normal distribution.
        let sum: f64 = (0..12).map(|_| self.rng.random::<f64>()).sum();
        ((sum - 6.0).clamp(-2.0, 2.0) * hardware.noise).exp()
    }

    /// Shortens a step without prefill to its current token, because there is a prompt to compute.
    fn interrupt_decoding(&mut self, now_ns: u64, state: &mut FleetState<'_>) {
        let Some(step) = self.step.as_mut().filter(|step| step.parts.is_empty()) else { return };
        let decodes = (now_ns - step.started_ns).div_ceil(step.token_ns.max(1)).max(1) as u32;
        if decodes < step.decodes {
            self.steps += 1;
            step.number = self.steps;
            step.decodes = decodes;
            let over_ns = step.started_ns + step.token_ns * u64::from(decodes);
            state
                .scheduled
                .push((over_ns, ScheduledEvent::StepDone { worker: self.number, step: step.number }));
        }
    }

    /// Completes a prefill: the first token is available, and others can use the blocks of the prompt.
    fn finish_prefill(&mut self, job: u32, now_ns: u64, state: &mut FleetState<'_>) {
        let sequence = self.sequences.get_mut(&job).expect("a request ends after its prefill");
        self.ready.remove(&(sequence.order, job));
        let cached_tokens = sequence.cached_blocks as u32 * sequence.prompt.block_tokens();
        let report = PrefillReport {
            new_tokens: sequence.prompt.tokens() - cached_tokens,
            cached_tokens,
            seconds: sequence.prefill_s,
        };
        let (resident_tokens, loaded_tokens) =
            (sequence.resident_tokens, cached_tokens - sequence.resident_tokens);
        state.notifications.push(FleetNotification::Prefilled {
            worker: self.number,
            job,
            report,
            resident_tokens,
            loaded_tokens,
        });
        let (chain, from, retention) = (&sequence.chain, sequence.cached_blocks, sequence.retention);
        let blocks = chain[from..].iter().copied().filter(|block| self.gpu.mark_ready(*block)).collect();
        state
            .notifications
            .push(FleetNotification::Stored { location: BlockLocation::Gpu(self.number), blocks });
        let in_host = put(&mut self.host, chain, from, retention, now_ns);
        let in_store = state.store.put(chain, from, retention, now_ns);
        if sequence.output_left > 0 {
            self.decoding.push(job);
            self.decoding_blocks += (chain.len() + sequence.answer_blocks) as u64;
        }
        state.notify_changes(BlockLocation::Host(self.number), in_host);
        state.notify_changes(BlockLocation::Store, in_store);
    }

    fn finish_request(&mut self, job: u32, state: &mut FleetState<'_>) {
        let sequence = self.sequences.remove(&job).expect("a request ends once");
        if let Some(at) = self.decoding.iter().position(|other| *other == job) {
            self.decoding.remove(at);
            self.decoding_blocks -= (sequence.chain.len() + sequence.answer_blocks) as u64;
        }
        // From the deepest to the first, so that the deepest is evicted first.
        for block in sequence.chain.iter().rev() {
            self.gpu.release(*block, sequence.retention);
        }
        self.gpu.unreserve(sequence.answer_blocks);
        self.blocked_request = None;
        state.notifications.push(FleetNotification::Ended { job });
    }
}
