//! Workloads for a simulated fleet: sessions of requests, each with a chain of numbered blocks and a time.

use std::ops::Range;

use anyhow::ensure;
use hearth_workload::sessions::{ChainTip, Session, Workload};
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha12Rng;

/// The number of a block. Zero is not a block.
pub(super) type BlockNumber = u32;

/// One request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Job {
    pub(super) session: u32,
    /// True if its session is tagged as urgent.
    pub(super) is_tagged: bool,
    /// The last block of its prompt.
    tip: BlockNumber,
    pub(super) input_tokens: u32,
    pub(super) output_tokens: u32,
    /// With open arrivals, the time from the start of the workload until the request is sent. With closed arrivals, the time
    /// from its session's previous response.
    pub(super) after_ns: u64,
}

/// The times at which requests are sent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ArrivalModel {
    /// At the recorded times, divided by `speed`.
    Open { speed: f64 },
    /// After the previous response and a think time, with at most `sessions` concurrent sessions.
    Closed { sessions: usize },
}

/// All requests, ordered by session, and the tree of their blocks.
#[derive(Clone, Debug)]
pub(super) struct Arrivals {
    pub(super) arrival_model: ArrivalModel,
    pub(super) block_tokens: u32,
    pub(super) jobs: Vec<Job>,
    /// The requests of each session, in the order in which sessions start.
    pub(super) sessions: Vec<Range<u32>>,
    /// Number of requests that exceed the memory of a worker. They are omitted.
    pub(super) skipped_requests: usize,
    /// The responses during which the fleet is measured, by number. Sessions stop soon after the last one.
    pub(super) measured_answers: Range<usize>,
    /// The requests that completed before the start, and whose prompts are in the store.
    pub(super) earlier_jobs: Vec<Job>,
    /// The previous block of each block in its chain, indexed by block number.
    parents: Vec<BlockNumber>,
    /// The hash of each block, indexed by block number. It is 0 for a block that no request has.
    hashes: Vec<u64>,
}

/// Options for the conversion of a workload.
#[derive(Clone, Copy, Debug)]
pub(super) struct ArrivalOptions {
    /// Factor for the speed of workloads with recorded starts of sessions.
    pub(super) speed: f64,
    /// Number of concurrent sessions for other workloads.
    pub(super) sessions: usize,
    /// Maximum think time in seconds.
    pub(super) think_time_max_s: f64,
    /// Share of sessions that are tagged.
    pub(super) tagged_share: f64,
    /// Maximum number of tokens in prompt and output, which is the capacity of a worker.
    pub(super) tokens_max: u64,
    pub(super) seed: u64,
}

impl Arrivals {
    /// Converts the sessions of `workload` into the jobs of a simulation, and tags a random share of the sessions as urgent.
    /// If all sessions have recorded starts, the jobs arrive at their recorded times. Otherwise, each job follows its
    /// session's previous response.
    ///
    /// Fails if none of the requests fits into a worker's memory.
    pub(super) fn new(workload: &Workload, options: ArrivalOptions) -> anyhow::Result<Self> {
        let is_open = workload.sessions.iter().all(|session| session.start.is_some());
        let arrival_model = if is_open {
            ArrivalModel::Open { speed: options.speed }
        } else {
            ArrivalModel::Closed { sessions: options.sessions }
        };
        let blocks = workload.tree.block_count() + 1;
        let mut arrivals = Self {
            arrival_model,
            block_tokens: workload.block_tokens,
            jobs: Vec::with_capacity(workload.request_count()),
            sessions: Vec::with_capacity(workload.sessions.len()),
            skipped_requests: 0,
            measured_answers: 0..usize::MAX,
            earlier_jobs: Vec::new(),
            parents: vec![0; blocks],
            hashes: vec![0; blocks],
        };

        let mut order: Vec<&Session> = workload.sessions.iter().collect();
        let mut rng = ChaCha12Rng::seed_from_u64(options.seed);
        if !is_open {
            // Traces are sorted by the user who recorded them. Without shuffling, the concurrent sessions would be those
            // of a few users.
            order.shuffle(&mut rng);
        }
        for session in order {
            let is_tagged = rng.random_bool(options.tagged_share);
            arrivals.add_session(workload, session, is_tagged, options);
        }
        ensure!(
            !arrivals.jobs.is_empty(),
            "{} has no request that fits into the memory of a worker",
            workload.name
        );
        Ok(arrivals)
    }

    /// Appends a job for each request of `session`, and the range of these jobs to `sessions`. A request that does not
    /// fit into the memory of a worker is left out and counted in `skipped_requests`.
    fn add_session(
        &mut self,
        workload: &Workload,
        session: &Session,
        is_tagged: bool,
        options: ArrivalOptions,
    ) {
        let first_job = self.jobs.len() as u32;
        for (index, request) in session.requests.iter().enumerate() {
            let input_tokens = request.input_tokens.max(1);
            let output_tokens = request.output_tokens.max(1);
            if input_tokens + output_tokens > options.tokens_max {
                self.skipped_requests += 1;
                continue;
            }

            let is_first_job = self.jobs.len() as u32 == first_job;
            let after_s = match (self.arrival_model, session.start) {
                (ArrivalModel::Open { speed }, Some(start)) => {
                    (start.as_secs_f64() + request.at.as_secs_f64()) / speed
                }
                _ if is_first_job => 0.0,
                _ => {
                    let think_time = request.think_time_after(&session.requests[index - 1]);
                    think_time.as_secs_f64().clamp(0.0, options.think_time_max_s)
                }
            };
            self.jobs.push(Job {
                session: self.sessions.len() as u32,
                is_tagged,
                tip: request.prompt.index() as u32,
                input_tokens: input_tokens as u32,
                output_tokens: output_tokens as u32,
                after_ns: ns(after_s),
            });
            self.add_blocks(workload, request.prompt);
        }

        let jobs = first_job..self.jobs.len() as u32;
        if !jobs.is_empty() {
            self.sessions.push(jobs);
        }
    }

    /// Copies the parent and the hash of each block in the chain that ends at `tip` from the workload's tree. The walk
    /// goes backwards, and stops at a block that an earlier request has recorded.
    fn add_blocks(&mut self, workload: &Workload, mut tip: ChainTip) {
        while tip != ChainTip::ROOT && self.hashes[tip.index()] == 0 {
            let parent = workload.tree.parent(tip);
            self.parents[tip.index()] = parent.index() as u32;
            let prefix_hash = workload.tree.prefix_hash(tip);
            let first_bytes = prefix_hash.as_bytes().first_chunk().copied().unwrap_or_default();
            // Zero stands for a block without a hash.
            self.hashes[tip.index()] = u64::from_le_bytes(first_bytes).max(1);
            tip = parent;
        }
    }

    /// Changes the workload so that its load is constant from the start to the last of the `measured_answers`. The first
    /// sessions start at a random request with a warm store. All sessions are repeated with new blocks, so that a session that
    /// ends can always be replaced. A workload with recorded times is returned unchanged.
    pub(super) fn sustained(mut self, measured_answers: Range<usize>, seed: u64) -> Self {
        let ArrivalModel::Closed { sessions: concurrent_sessions } = self.arrival_model else { return self };
        let original = self.clone();
        let copies_for_answers = 2 * measured_answers.end / self.jobs.len();
        // Long sessions stay unfinished, so the short ones alone may have to supply the responses.
        let spare_copies = (3 * concurrent_sessions).div_ceil(self.sessions.len());
        for copy_number in 1..=(copies_for_answers + spare_copies) as u64 {
            self.append_copy(&original, copy_number);
        }

        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        for jobs in &mut self.sessions[..concurrent_sessions] {
            let first_job = rng.random_range(jobs.clone());
            if first_job > jobs.start {
                self.earlier_jobs.push(self.jobs[first_job as usize - 1]);
            }
            jobs.start = first_job;
        }
        Self { measured_answers, ..self }
    }

    /// Appends a copy of all sessions of `original`. The copy has its own block numbers and hashes, so that it shares no
    /// cached block with other copies. `copy_number` counts the copies from 1.
    fn append_copy(&mut self, original: &Self, copy_number: u64) {
        let block_offset = self.parents.len() as u32;
        let job_offset = self.jobs.len() as u32;
        let session_offset = self.sessions.len() as u32;
        // An odd factor keeps different hashes different, and only zero becomes zero.
        let hash_factor = 2 * copy_number + 1;

        self.parents.extend(original.parents.iter().map(|parent| renumber(*parent, block_offset)));
        self.hashes.extend(original.hashes.iter().map(|hash| hash.wrapping_mul(hash_factor)));
        for jobs in &original.sessions {
            self.sessions.push(jobs.start + job_offset..jobs.end + job_offset);
        }
        for job in &original.jobs {
            let session = job.session + session_offset;
            self.jobs.push(Job { session, tip: renumber(job.tip, block_offset), ..*job });
        }
    }

    /// Returns the length that a table needs to be indexed by any block number.
    pub(super) fn blocks_end(&self) -> usize {
        self.parents.len()
    }

    /// Returns the complete blocks of a prompt, from first to last.
    pub(super) fn chain(&self, job: &Job) -> Vec<BlockNumber> {
        let complete_blocks = (job.input_tokens / self.block_tokens) as usize;
        let mut chain = Vec::with_capacity(complete_blocks);
        let mut block = job.tip;
        while block != 0 {
            chain.push(block);
            block = self.parents[block as usize];
        }
        chain.reverse();
        // A trace may contain the last block although it is incomplete.
        chain.truncate(complete_blocks);
        chain
    }

    /// Returns the tokens of the request `number`, whose blocks are `chain`, that the previous one of its session did not have.
    pub(super) fn new_tokens(&self, number: u32, chain: &[BlockNumber]) -> u32 {
        let job = &self.jobs[number as usize];
        let previous = self.jobs[..number as usize].last().filter(|previous| previous.session == job.session);
        let previous_chain = previous.map(|previous| self.chain(previous)).unwrap_or_default();
        let common_blocks =
            chain.iter().zip(&previous_chain).take_while(|(block, other)| block == other).count();
        job.input_tokens - common_blocks as u32 * self.block_tokens
    }

    /// Returns the hashes by which engines identify blocks.
    pub(super) fn hashes(&self, blocks: &[BlockNumber]) -> Vec<u64> {
        blocks.iter().map(|block| self.hashes[*block as usize]).collect()
    }

    /// Returns the hash of the previous block in the chain, or `None` for the first block.
    pub(super) fn hash_before(&self, block: BlockNumber) -> Option<u64> {
        let parent = self.parents[block as usize];
        match self.hashes[parent as usize] {
            0 => None,
            hash => Some(hash),
        }
    }

    /// Returns whether `block` comes right after `before` in a chain.
    pub(super) fn follows(&self, block: BlockNumber, before: BlockNumber) -> bool {
        self.parents[block as usize] == before
    }
}

/// Returns the number of `block` in a copy of the workload whose numbers start at `offset`. Zero is not a block and stays
/// zero.
fn renumber(block: BlockNumber, offset: u32) -> BlockNumber {
    if block == 0 { 0 } else { block + offset }
}

/// Converts seconds to nanoseconds.
pub(super) fn ns(seconds: f64) -> u64 {
    (seconds * 1e9).round() as u64
}

/// Converts nanoseconds to seconds.
pub(super) fn seconds(ns: u64) -> f64 {
    ns as f64 / 1e9
}
