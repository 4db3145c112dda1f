//! Workloads: sessions of requests over one tree of prefix blocks.
//!
//! The generator and each trace format's parser produce the same [`Workload`]. Prompts with a common prefix share tree nodes,
//! so a trace with 40 million block references only needs memory for its 1.5 million distinct blocks. This module does not
//! measure time and does not access a store.

pub mod agents;
mod distribution;
mod reader;
mod tree;

use std::time::Duration;

use hearth_proto::Priority;

pub use distribution::Quantiles;
pub use reader::{ReadTraceError, TraceFormat, read_trace};
pub use tree::{BlockTree, ChainTip, IdScope, TreeFull};

/// Assumed time to first token, for sources that do not record think times.
const FIRST_TOKEN_S: f64 = 2.0;
/// Assumed time per output token, for sources that do not record think times.
const OUTPUT_TOKEN_S: f64 = 0.015;

/// Sessions of requests, and the blocks of their prompts.
#[derive(Clone, Debug)]
pub struct Workload {
    /// Name of the workload for reports. It contains no path.
    pub name: String,
    /// Tokens in one block.
    pub block_tokens: u32,
    /// The blocks of all requests.
    pub tree: BlockTree,
    /// The sessions, in the order in which they start.
    pub sessions: Vec<Session>,
}

/// One conversation. Its requests are sent in order, each after the previous one completes.
#[derive(Clone, Debug)]
pub struct Session {
    /// Session start time, relative to the workload start. `None` if the source does not record it: the session then starts
    /// as soon as the limit on concurrent sessions permits.
    pub start: Option<Duration>,
    /// The requests, oldest first.
    pub requests: Vec<Request>,
}

/// One request to an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Time at which the request is sent, relative to the start of its session.
    pub at: Duration,
    /// Time from the previous request's response until this one is sent, during which tools run or the user reads. `None` if
    /// the source does not record it.
    pub think_time: Option<Duration>,
    /// The last block of the prompt.
    pub prompt: ChainTip,
    /// The last block of the prompt plus output; equal to `prompt` if the source does not record which blocks the output
    /// fills.
    pub output: ChainTip,
    /// Tokens of the prompt.
    pub input_tokens: u64,
    /// Output token count.
    pub output_tokens: u64,
    /// Retention priorities that the agent harness requests, in order, from the start of the chain.
    pub ranges: Box<[PriorityRange]>,
}

/// Consecutive blocks of a chain with the same retention priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PriorityRange {
    /// Index of the first block after the range. The range starts at the end of the previous one.
    pub end_block: u32,
    /// The priority of these blocks.
    pub priority: Priority,
}

/// The part of a workload that is replayed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkloadSlice {
    /// Number of sessions that are skipped at the start.
    pub skip: usize,
    /// Maximum number of sessions after those; `None` selects all.
    pub sessions: Option<usize>,
    /// Maximum number of requests, counted session by session; `None` selects all.
    pub requests: Option<usize>,
}

impl Request {
    /// Returns the time from the response to `previous` until this request is sent. If the source has not recorded that time,
    /// it is estimated as the gap between the two requests minus an assumed response time.
    pub fn think_time_after(&self, previous: &Self) -> Duration {
        if let Some(recorded) = self.think_time {
            return recorded;
        }
        let request_gap = self.at.saturating_sub(previous.at);
        let answer_s = FIRST_TOKEN_S + OUTPUT_TOKEN_S * previous.output_tokens as f64;
        request_gap.saturating_sub(Duration::from_secs_f64(answer_s))
    }

    /// Returns the priority of the block at `index` in the chain.
    pub fn priority_at(&self, index: usize) -> Priority {
        match self.ranges.iter().find(|range| index < range.end_block as usize) {
            Some(range) => range.priority,
            None => Priority::DEFAULT,
        }
    }
}

impl Workload {
    /// Returns the number of requests in all sessions.
    pub fn request_count(&self) -> usize {
        self.sessions.iter().map(|session| session.requests.len()).sum()
    }

    /// Returns the part that `slice` selects. The tree remains complete, because chains refer to it.
    #[must_use]
    pub fn slice(mut self, slice: WorkloadSlice) -> Self {
        let skipped_sessions = slice.skip.min(self.sessions.len());
        self.sessions.drain(..skipped_sessions);
        if let Some(sessions) = slice.sessions {
            self.sessions.truncate(sessions);
        }
        if let Some(mut remaining_requests) = slice.requests {
            for session in &mut self.sessions {
                session.requests.truncate(remaining_requests);
                remaining_requests -= session.requests.len();
            }
            self.sessions.retain(|session| !session.requests.is_empty());
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(requests: usize) -> Session {
        let request = Request {
            at: Duration::ZERO,
            think_time: None,
            prompt: ChainTip::ROOT,
            output: ChainTip::ROOT,
            input_tokens: 1,
            output_tokens: 1,
            ranges: Box::new([]),
        };
        Session { start: None, requests: vec![request; requests] }
    }

    fn workload(sessions: &[usize]) -> Workload {
        Workload {
            name: "test".into(),
            block_tokens: 64,
            tree: BlockTree::new(),
            sessions: sessions.iter().map(|&requests| session(requests)).collect(),
        }
    }

    #[test]
    fn a_slice_keeps_its_sessions_and_requests() {
        let sizes = |slice| {
            let sliced = workload(&[3, 4, 5]).slice(slice);
            sliced.sessions.iter().map(|session| session.requests.len()).collect::<Vec<_>>()
        };
        assert_eq!(sizes(WorkloadSlice::default()), [3, 4, 5]);
        assert_eq!(sizes(WorkloadSlice { skip: 1, ..WorkloadSlice::default() }), [4, 5]);
        assert_eq!(sizes(WorkloadSlice { skip: 9, ..WorkloadSlice::default() }), [0; 0]);
        assert_eq!(sizes(WorkloadSlice { skip: 1, sessions: Some(1), requests: None }), [4]);
        assert_eq!(sizes(WorkloadSlice { requests: Some(5), ..WorkloadSlice::default() }), [3, 2]);
        assert_eq!(sizes(WorkloadSlice { requests: Some(3), ..WorkloadSlice::default() }), [3]);
    }

    #[test]
    fn blocks_after_the_last_range_have_the_default_priority() {
        let priority = |value| Priority::new(value).expect("in range");
        let mut request = session(1).requests.remove(0);
        request.ranges = Box::new([
            PriorityRange { end_block: 2, priority: priority(90) },
            PriorityRange { end_block: 3, priority: priority(5) },
        ]);
        let values: Vec<u8> = (0..4).map(|index| request.priority_at(index).value()).collect();
        assert_eq!(values, [90, 90, 5, 35]);
    }
}
