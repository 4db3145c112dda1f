//! Parser for Mooncake's chat traces, with one request per line. Block ids are unique in the whole file, blocks have 512
//! tokens, and there are no session ids.
//!
//! Sessions are derived from prefixes. A request belongs to the session of the request that introduced its
//! deepest known block. The first block is ignored, because it is a system prompt that all sessions share.

use std::time::Duration;

use rustc_hash::FxHashMap;
use serde::Deserialize;

use super::{LineError, TraceParser, check_prompt, trace_time};
use crate::sessions::{BlockTree, ChainTip, IdScope, Request, Session, TreeFull, Workload};

const BLOCK_TOKENS: u64 = 512;

#[derive(Deserialize)]
struct RequestLine {
    /// Milliseconds since the start of the trace.
    timestamp: f64,
    input_length: u64,
    #[serde(default)]
    output_length: u64,
    hash_ids: Vec<u64>,
}

pub(super) struct MooncakeParser {
    tree: BlockTree,
    scope: IdScope,
    sessions: Vec<Session>,
    /// Maps a chain and the id after it to the block.
    tips: FxHashMap<(ChainTip, u64), ChainTip>,
    /// The session that introduced each block, indexed by [`ChainTip::index`].
    owners: Vec<u32>,
    /// The time of the previous line.
    last_at: Duration,
}

/// A prompt's chain, and its request's session.
struct PlacedPrompt {
    tip: ChainTip,
    /// The index of the request's session. It equals the number of sessions so far if the request starts a new one.
    session_index: usize,
}

impl MooncakeParser {
    pub(super) fn new() -> Self {
        Self {
            tree: BlockTree::new(),
            scope: IdScope::new(&[b"mooncake"]),
            sessions: Vec::new(),
            tips: FxHashMap::default(),
            owners: vec![0],
            last_at: Duration::ZERO,
        }
    }

    /// Adds the new blocks of the prompt `hash_ids` to the tree, and returns its chain and its session. The request
    /// belongs to the session that introduced its deepest known block. It starts a new session if at most its first block
    /// is known.
    fn add_prompt(&mut self, hash_ids: &[u64]) -> Result<PlacedPrompt, TreeFull> {
        let mut tip = ChainTip::ROOT;
        // The request starts a new session unless a known block belongs to an earlier one.
        let mut session_index = self.sessions.len() as u32;
        for (depth, &id) in hash_ids.iter().enumerate() {
            let parent = tip;
            if let Some(&known_block) = self.tips.get(&(parent, id)) {
                tip = known_block;
                // The first block is a system prompt that all sessions share.
                if depth > 0 {
                    session_index = self.owners[known_block.index()];
                }
            } else {
                tip = self.tree.push(parent, &self.scope, id)?;
                self.tips.insert((parent, id), tip);
                self.owners.push(session_index);
            }
        }
        Ok(PlacedPrompt { tip, session_index: session_index as usize })
    }
}

impl TraceParser for MooncakeParser {
    fn add_line(&mut self, line: &[u8], _number: u64) -> Result<(), LineError> {
        let line: RequestLine = serde_json::from_slice(line)?;
        let at = trace_time(line.timestamp / 1_000.0)?;
        if at < self.last_at {
            let problem = "the time is earlier than that of the previous line".into();
            return Err(LineError::Invalid { problem, fix: "sort the lines by `timestamp`" });
        }
        self.last_at = at;
        check_prompt(line.hash_ids.len(), BLOCK_TOKENS, line.input_length)?;

        let prompt = self.add_prompt(&line.hash_ids)?;
        if prompt.session_index == self.sessions.len() {
            self.sessions.push(Session { start: Some(at), requests: Vec::new() });
        }
        let session = &mut self.sessions[prompt.session_index];
        let session_start = session.start.unwrap_or_default();
        session.requests.push(Request {
            at: at - session_start,
            think_time: None,
            prompt: prompt.tip,
            // The trace has no ids for output blocks, so the chain ends with the prompt.
            output: prompt.tip,
            input_tokens: line.input_length,
            output_tokens: line.output_length,
            ranges: Box::new([]),
        });
        Ok(())
    }

    /// Always returns 0, because any later line can continue any session.
    fn finished_sessions(&self) -> usize {
        0
    }

    fn finish(self: Box<Self>, name: String) -> Workload {
        Workload { name, block_tokens: BLOCK_TOKENS as u32, tree: self.tree, sessions: self.sessions }
    }
}
