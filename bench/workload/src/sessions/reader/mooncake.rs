//! Parser for the chat traces of Mooncake, with one request per line. Block ids are unique in the whole file,
//! blocks have 512 tokens, and there are no session ids.
//!
//! Sessions are derived from prefixes. A request belongs to the session of the request that introduced its
//! deepest known block. The first block is ignored, because it is a system prompt that all sessions share.

use std::time::Duration;

use rustc_hash::FxHashMap;
use serde::Deserialize;

use super::{LineError, TraceParser, check_prompt, trace_time};
use crate::sessions::{BlockTree, ChainTip, IdScope, Request, Session, Workload};

const BLOCK_TOKENS: u64 = 512;

#[derive(Deserialize)]
struct RequestLine {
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
    last_at: Duration,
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
        let mut tip = ChainTip::ROOT;
        let mut session = None;
        let mut owner = self.sessions.len() as u32;
        for (index, &id) in line.hash_ids.iter().enumerate() {
            match self.tips.get(&(tip, id)) {
                Some(&known) => {
                    tip = known;
                    if index > 0 {
                        session = Some(self.owners[known.index()]);
                    }
                }
                None => {
                    owner = session.unwrap_or(owner);
                    let added = self.tree.push(tip, &self.scope, id)?;
                    self.tips.insert((tip, id), added);
                    self.owners.push(owner);
                    tip = added;
                }
            }
        }
        let session = session.unwrap_or(self.sessions.len() as u32) as usize;
        if session == self.sessions.len() {
            self.sessions.push(Session { start: Some(at), requests: Vec::new() });
        }
        let session = &mut self.sessions[session];
        let start = session.start.unwrap_or_default();
        session.requests.push(Request {
            at: at - start,
            think_time: None,
            prompt: tip,
            output: tip,
            input_tokens: line.input_length,
            output_tokens: line.output_length,
            ranges: Box::new([]),
        });
        Ok(())
    }

    /// Any later line can continue any session.
    fn finished_sessions(&self) -> usize {
        0
    }

    fn finish(self: Box<Self>, name: String) -> Workload {
        Workload { name, block_tokens: BLOCK_TOKENS as u32, tree: self.tree, sessions: self.sessions }
    }
}
