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
    /// Time at which it is sent, relative to the start of the workload or to the previous answer.
    pub(super) after_ns: u64,
}

/// The times at which requests are sent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ArrivalModel {
    /// At the recorded times, divided by `speed`.
    Open { speed: f64 },
    /// After the previous answer and a think time, with at most `sessions` concurrent sessions.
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
    /// Number of answers after which sessions send no further request.
    pub(super) answers_max: usize,
    parents: Vec<BlockNumber>,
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
    /// Maximum number of tokens in prompt and answer, which is the capacity of a worker.
    pub(super) tokens_max: u64,
    pub(super) seed: u64,
}

impl Arrivals {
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
            answers_max: usize::MAX,
            parents: vec![0; blocks],
            hashes: vec![0; blocks],
        };
        let mut order: Vec<&Session> = workload.sessions.iter().collect();
        let mut rng = ChaCha12Rng::seed_from_u64(options.seed);
        if !is_open {
            // Traces are sorted by the user who recorded them.
            order.shuffle(&mut rng);
        }
        for session in order {
            let is_tagged = rng.random_bool(options.tagged_share);
            arrivals.add(workload, session, is_tagged, options);
        }
        ensure!(
            !arrivals.jobs.is_empty(),
            "{} has no request that fits into the memory of a worker",
            workload.name
        );
        Ok(arrivals)
    }

    fn add(&mut self, workload: &Workload, session: &Session, is_tagged: bool, options: ArrivalOptions) {
        let first = self.jobs.len() as u32;
        let mut previous = None;
        for request in &session.requests {
            let at_s = request.at.as_secs_f64();
            let after_s = match (self.arrival_model, session.start) {
                (ArrivalModel::Open { speed }, Some(start)) => (start.as_secs_f64() + at_s) / speed,
                _ => previous.map_or(0.0, |previous| request.think_time_after(previous).as_secs_f64()),
            };
            previous = Some(request);
            let (input, output) = (request.input_tokens.max(1), request.output_tokens.max(1));
            if input + output > options.tokens_max {
                self.skipped_requests += 1;
                continue;
            }
            let is_first = self.jobs.len() as u32 == first;
            let think_s = if is_first { 0.0 } else { after_s.clamp(0.0, options.think_time_max_s) };
            let is_open = matches!(self.arrival_model, ArrivalModel::Open { .. });
            self.jobs.push(Job {
                session: self.sessions.len() as u32,
                is_tagged,
                tip: request.prompt.index() as u32,
                input_tokens: input as u32,
                output_tokens: output as u32,
                after_ns: ns(if is_open { after_s } else { think_s }),
            });
            self.link(workload, request.prompt);
        }
        let jobs = first..self.jobs.len() as u32;
        if !jobs.is_empty() {
            self.sessions.push(jobs);
        }
    }

    fn link(&mut self, workload: &Workload, mut tip: ChainTip) {
        while tip != ChainTip::ROOT && self.hashes[tip.index()] == 0 {
            let parent = workload.tree.parent(tip);
            self.parents[tip.index()] = parent.index() as u32;
            let hash = workload.tree.prefix_hash(tip);
            let first = hash.as_bytes().first_chunk().copied().unwrap_or_default();
            self.hashes[tip.index()] = u64::from_le_bytes(first).max(1);
            tip = parent;
        }
    }

    /// Returns a workload whose load stays constant for `answers` answers. The sessions are repeated with new blocks, so
    /// that one can always replace another that has ended.
    pub(super) fn sustained(mut self, answers: usize) -> Self {
        let ArrivalModel::Closed { sessions: concurrent } = self.arrival_model else { return self };
        let original = self.clone();
        // Long sessions stay unfinished, so the short ones alone may have to supply the answers.
        for copy in 1..=(answers / self.jobs.len() + (3 * concurrent).div_ceil(self.sessions.len())) as u64 {
            let [blocks, jobs, sessions] =
                [self.parents.len(), self.jobs.len(), self.sessions.len()].map(|len| len as u32);
            let renumber = |block: BlockNumber| if block == 0 { 0 } else { block + blocks };
            self.parents.extend(original.parents.iter().copied().map(renumber));
            self.hashes.extend(original.hashes.iter().map(|hash| hash.wrapping_mul(2 * copy + 1)));
            self.sessions.extend(original.sessions.iter().map(|range| range.start + jobs..range.end + jobs));
            let repeat = |job: &Job| Job { session: job.session + sessions, tip: renumber(job.tip), ..*job };
            self.jobs.extend(original.jobs.iter().map(repeat));
        }
        Self { answers_max: answers, ..self }
    }

    /// Returns the number of blocks plus one, above all block numbers.
    pub(super) fn blocks_end(&self) -> usize {
        self.parents.len()
    }

    /// Returns the complete blocks of a prompt, from first to last.
    pub(super) fn chain(&self, job: &Job) -> Vec<BlockNumber> {
        let mut chain = Vec::with_capacity((job.input_tokens / self.block_tokens) as usize);
        let mut block = job.tip;
        while block != 0 {
            chain.push(block);
            block = self.parents[block as usize];
        }
        chain.reverse();
        // A trace may contain the last block although it is incomplete.
        chain.truncate((job.input_tokens / self.block_tokens) as usize);
        chain
    }

    /// Returns the hashes by which engines identify blocks.
    pub(super) fn hashes(&self, blocks: &[BlockNumber]) -> Vec<u64> {
        blocks.iter().map(|block| self.hashes[*block as usize]).collect()
    }

    /// Returns the hash of the previous block in the chain.
    pub(super) fn hash_before(&self, block: BlockNumber) -> Option<u64> {
        Some(self.hashes[self.parents[block as usize] as usize]).filter(|hash| *hash != 0)
    }

    /// Returns whether `block` comes right after `before` in a chain.
    pub(super) fn follows(&self, block: BlockNumber, before: BlockNumber) -> bool {
        self.parents[block as usize] == before
    }
}

/// Converts seconds to nanoseconds.
pub(super) fn ns(seconds: f64) -> u64 {
    (seconds * 1e9).round() as u64
}

/// Converts nanoseconds to seconds.
pub(super) fn seconds(ns: u64) -> f64 {
    ns as f64 / 1e9
}
