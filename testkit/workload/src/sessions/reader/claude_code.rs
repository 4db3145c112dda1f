//! Parser for coding-agent sessions from kv-cache-tester, with one session per line.
//!
//! Block ids are only unique within a session, so each session is an [`IdScope`]. The setup at the start of a prompt is the
//! same in all sessions with one agent harness version. `tool_tokens` and `system_tokens` are its lengths. Its blocks are
//! identified by model and lengths instead of session, so that sessions share them. Sub-agents become separate sessions after
//! their parent.

use std::borrow::Cow;

use hearth_proto::Priority;
use rustc_hash::{FxHashMap, FxHashSet};
use serde::Deserialize;

use super::{LineError, TraceParser, check_prompt, trace_time};
use crate::sessions::{BlockTree, ChainTip, IdScope, PriorityRange, Request, Session, TreeFull, Workload};

/// Assumed retention priority of the setup, which every session needs.
const PRIORITY_SETUP: u8 = 90;
/// Assumed retention priority of a conversation, which only its own next turn needs.
const PRIORITY_CONVERSATION: u8 = 60;
/// Tokens in one block until a line states the number.
const BLOCK_TOKENS_DEFAULT: u32 = 64;

/// One line of a trace: a session with its sub-agents.
#[derive(Deserialize)]
struct SessionLine<'a> {
    #[serde(borrow)]
    id: Cow<'a, str>,
    block_size: u32,
    #[serde(borrow)]
    hash_id_scope: Option<Cow<'a, str>>,
    #[serde(default)]
    tool_tokens: u64,
    #[serde(default)]
    system_tokens: u64,
    #[serde(borrow)]
    requests: Vec<RequestEntry<'a>>,
}

/// A request, or a sub-agent with its own requests, whose times are relative to its start.
#[derive(Deserialize)]
struct RequestEntry<'a> {
    /// Seconds since the start of the session.
    t: f64,
    #[serde(borrow)]
    model: Option<Cow<'a, str>>,
    #[serde(rename = "in")]
    input_tokens: Option<u64>,
    #[serde(rename = "out", default)]
    output_tokens: u64,
    hash_ids: Option<Vec<u64>>,
    think_time: Option<f64>,
    #[serde(default)]
    tool_tokens: u64,
    #[serde(default)]
    system_tokens: u64,
    requests: Option<Vec<RequestEntry<'a>>>,
}

/// A setup's identity: the model, the tool definition length and the system prompt length.
#[derive(Clone, PartialEq, Eq, Hash)]
struct SetupKey {
    model: String,
    tool_tokens: u64,
    system_tokens: u64,
}

impl SetupKey {
    /// Returns the setup of `request`, whose agent has tool definitions and a system prompt of these lengths.
    fn new(request: &RequestEntry<'_>, tool_tokens: u64, system_tokens: u64) -> Self {
        let model = request.model.as_deref().unwrap_or("").to_owned();
        Self { model, tool_tokens, system_tokens }
    }

    /// Returns the number of complete blocks that tool definitions and system prompt fill.
    fn complete_blocks(&self, block_tokens: u64) -> usize {
        let tokens = self.tool_tokens.saturating_add(self.system_tokens);
        (tokens / block_tokens) as usize
    }

    /// Returns the scope in which the setup's block at `depth` is identified. The scope of a block of the tool
    /// definitions does not depend on the system prompt, so that setups that differ only in their system prompts share
    /// those blocks.
    fn scope_at(&self, depth: usize, block_tokens: u64) -> IdScope {
        let model = self.model.as_bytes();
        let tool_tokens = self.tool_tokens.to_le_bytes();
        let tool_blocks = (self.tool_tokens / block_tokens) as usize;
        if depth < tool_blocks {
            IdScope::new(&[b"tools", model, &tool_tokens])
        } else {
            IdScope::new(&[b"system", model, &tool_tokens, &self.system_tokens.to_le_bytes()])
        }
    }
}

/// The blocks of one scope, by their ids in the trace.
struct BlockIds {
    scope: IdScope,
    /// Maps a chain and the id after it to the block.
    tips: FxHashMap<(ChainTip, u64), ChainTip>,
    /// The chain of the previous request. The common part of the next one needs no lookups in `tips`.
    last_chain: Vec<TracedBlock>,
    /// Setups that have occurred in this session; `None` for global ids, which sessions share anyway.
    known_setups: Option<FxHashSet<SetupKey>>,
}

/// A block with its id in the trace and its place in the tree.
struct TracedBlock {
    id: u64,
    tip: ChainTip,
}

impl BlockIds {
    /// Creates an empty table for the ids of one line, which mean nothing in other lines.
    fn local(scope: IdScope) -> Self {
        Self {
            scope,
            tips: FxHashMap::default(),
            last_chain: Vec::new(),
            known_setups: Some(FxHashSet::default()),
        }
    }

    /// Creates an empty table for ids that are unique in the whole trace.
    fn global() -> Self {
        Self {
            scope: IdScope::new(&[b"global"]),
            tips: FxHashMap::default(),
            last_chain: Vec::new(),
            known_setups: None,
        }
    }

    fn is_global(&self) -> bool {
        self.known_setups.is_none()
    }

    /// Returns whether the prompt `hash_ids` is the first one of this session with `setup`, and remembers the setup if
    /// so. The caller then gives the prompt the setup's blocks, which all sessions share.
    ///
    /// The result is false for global ids, for a setup without tool definitions, and for a prompt whose first block has
    /// occurred before.
    fn register_setup(&mut self, setup: &SetupKey, hash_ids: &[u64]) -> bool {
        let Some(known_setups) = &mut self.known_setups else { return false };
        let Some(&first_id) = hash_ids.first() else { return false };
        let is_first_block_known = self.tips.contains_key(&(ChainTip::ROOT, first_id));
        if is_first_block_known || setup.tool_tokens == 0 {
            return false;
        }
        // Only the first prompt with a setup defines its blocks. A later prompt with the same lengths and
        // another first block has a different setup.
        known_setups.insert(setup.clone())
    }
}

pub(super) struct ClaudeCodeParser {
    tree: BlockTree,
    sessions: Vec<Session>,
    /// The blocks of all setups, by their parent, scope and depth.
    setup_blocks: FxHashMap<(ChainTip, IdScope, u64), ChainTip>,
    /// The blocks of all lines whose ids are global.
    global_ids: BlockIds,
    /// The block size of the first line, which all lines must have.
    block_tokens: Option<u32>,
}

fn invalid(problem: String, fix: &'static str) -> LineError {
    LineError::Invalid { problem, fix }
}

fn missing_field(field: &str) -> LineError {
    invalid(format!("missing field `{field}` in a request"), "add it to the request")
}

fn priority(value: u8) -> Priority {
    Priority::new(value).expect("the constants are between 0 and 100")
}

impl TraceParser for ClaudeCodeParser {
    fn add_line(&mut self, line: &[u8], number: u64) -> Result<(), LineError> {
        let line: SessionLine<'_> = serde_json::from_slice(line)?;
        self.check_block_size(line.block_size)?;

        let mut ids = match line.hash_id_scope.as_deref() {
            // The line number distinguishes sessions with equal ids.
            None | Some("local") => {
                BlockIds::local(IdScope::new(&[b"session", line.id.as_bytes(), &number.to_le_bytes()]))
            }
            // The global ids leave the parser during this line, because its methods borrow both mutably.
            Some("global") => std::mem::replace(&mut self.global_ids, BlockIds::global()),
            Some(other) => {
                let problem = format!("hash_id_scope is {other:?}");
                return Err(invalid(problem, "use \"local\" or \"global\""));
            }
        };
        self.add_sessions(&line, &mut ids)?;
        if ids.is_global() {
            self.global_ids = ids;
        }
        Ok(())
    }

    fn finished_sessions(&self) -> usize {
        self.sessions.len()
    }

    fn finish(self: Box<Self>, name: String) -> Workload {
        Workload {
            name,
            block_tokens: self.block_tokens.unwrap_or(BLOCK_TOKENS_DEFAULT),
            tree: self.tree,
            sessions: self.sessions,
        }
    }
}

/// Appends `request` to `session`. Fails if the request is earlier than the previous one of the session.
fn push_in_order(session: &mut Session, request: Request) -> Result<(), LineError> {
    if session.requests.last().is_some_and(|previous| previous.at > request.at) {
        return Err(invalid(
            format!("request {} has an earlier time than the previous one", session.requests.len() + 1),
            "sort the requests of the session by `t`",
        ));
    }
    session.requests.push(request);
    Ok(())
}

impl ClaudeCodeParser {
    pub(super) fn new() -> Self {
        Self {
            tree: BlockTree::new(),
            sessions: Vec::new(),
            setup_blocks: FxHashMap::default(),
            global_ids: BlockIds::global(),
            block_tokens: None,
        }
    }

    /// Checks that the block size of a line is positive and equal to that of the first line. The first call stores the
    /// size for the later ones.
    fn check_block_size(&mut self, block_size: u32) -> Result<(), LineError> {
        let first_size = *self.block_tokens.get_or_insert(block_size);
        if block_size == 0 {
            return Err(invalid(
                "block_size is 0".into(),
                "use the number of tokens in one block, such as 64",
            ));
        }
        if block_size != first_size {
            return Err(invalid(
                format!("block_size is {block_size}, but {first_size} in the first line"),
                "use separate traces for different block sizes",
            ));
        }
        Ok(())
    }

    /// Adds the session of `line`, followed by its sub-agents. Sessions without requests are omitted.
    fn add_sessions(&mut self, line: &SessionLine<'_>, ids: &mut BlockIds) -> Result<(), LineError> {
        let mut parent = Session { start: None, requests: Vec::new() };
        let mut subagents = Vec::new();
        for entry in &line.requests {
            if let Some(subagent_entries) = &entry.requests {
                let mut subagent =
                    Session { start: None, requests: Vec::with_capacity(subagent_entries.len()) };
                for subagent_entry in subagent_entries {
                    let setup = SetupKey::new(subagent_entry, entry.tool_tokens, entry.system_tokens);
                    let request = self.parse_request(subagent_entry, &setup, ids)?;
                    push_in_order(&mut subagent, request)?;
                }
                subagents.push(subagent);
            } else {
                let setup = SetupKey::new(entry, line.tool_tokens, line.system_tokens);
                let request = self.parse_request(entry, &setup, ids)?;
                push_in_order(&mut parent, request)?;
            }
        }

        for session in std::iter::once(parent).chain(subagents) {
            if !session.requests.is_empty() {
                self.sessions.push(session);
            }
        }
        Ok(())
    }

    /// Converts `entry` into a request, and adds the new blocks of its prompt to the tree. The blocks of `setup` get a
    /// higher retention priority than the conversation. Fails if a field is missing or implausible.
    fn parse_request(
        &mut self,
        entry: &RequestEntry<'_>,
        setup: &SetupKey,
        ids: &mut BlockIds,
    ) -> Result<Request, LineError> {
        let hash_ids = entry.hash_ids.as_deref().ok_or_else(|| missing_field("hash_ids"))?;
        let input_tokens = entry.input_tokens.ok_or_else(|| missing_field("in"))?;
        let block_tokens = u64::from(self.block_tokens.unwrap_or(BLOCK_TOKENS_DEFAULT));
        check_prompt(hash_ids.len(), block_tokens, input_tokens)?;
        let at = trace_time(entry.t)?;
        let think_time = entry.think_time.map(trace_time).transpose()?;

        let prompt = self.add_chain(hash_ids, setup, block_tokens, ids)?;
        let setup_blocks = setup.complete_blocks(block_tokens).min(hash_ids.len());
        let ranges = [
            PriorityRange { end_block: setup_blocks as u32, priority: priority(PRIORITY_SETUP) },
            PriorityRange { end_block: hash_ids.len() as u32, priority: priority(PRIORITY_CONVERSATION) },
        ];
        Ok(Request {
            at,
            think_time,
            prompt,
            // The trace has no ids for output blocks, so the chain ends with the prompt.
            output: prompt,
            input_tokens,
            output_tokens: entry.output_tokens,
            ranges: Box::new(ranges),
        })
    }

    /// Translates the trace's block ids `hash_ids` into a chain of the tree, and returns its last block. Blocks that
    /// `ids` does not know yet are added to the tree. If this is the session's first prompt with `setup`, its first
    /// blocks are those that all sessions with this setup share.
    fn add_chain(
        &mut self,
        hash_ids: &[u64],
        setup: &SetupKey,
        block_tokens: u64,
        ids: &mut BlockIds,
    ) -> Result<ChainTip, TreeFull> {
        let defines_setup = ids.register_setup(setup, hash_ids);
        let shared_blocks = if defines_setup { setup.complete_blocks(block_tokens) } else { 0 };

        // The walk starts after the part that this prompt has in common with the previous one.
        let pairs = ids.last_chain.iter().zip(hash_ids);
        let common_blocks = pairs.take_while(|(block, id)| block.id == **id).count();
        ids.last_chain.truncate(common_blocks);
        let mut tip = ids.last_chain.last().map_or(ChainTip::ROOT, |block| block.tip);

        for (depth, &id) in hash_ids.iter().enumerate().skip(common_blocks) {
            let parent = tip;
            if let Some(&known_block) = ids.tips.get(&(parent, id)) {
                tip = known_block;
            } else {
                tip = if depth < shared_blocks {
                    self.setup_block(parent, setup.scope_at(depth, block_tokens), depth as u64)?
                } else {
                    self.tree.push(parent, &ids.scope, id)?
                };
                ids.tips.insert((parent, id), tip);
            }
            ids.last_chain.push(TracedBlock { id, tip });
        }
        Ok(tip)
    }

    /// Returns the block of a setup that follows `parent` at `depth` in `scope`. Adds the block to the tree unless an
    /// earlier session has added it.
    fn setup_block(&mut self, parent: ChainTip, scope: IdScope, depth: u64) -> Result<ChainTip, TreeFull> {
        if let Some(&tip) = self.setup_blocks.get(&(parent, scope, depth)) {
            return Ok(tip);
        }
        let tip = self.tree.push(parent, &scope, depth)?;
        self.setup_blocks.insert((parent, scope, depth), tip);
        Ok(tip)
    }
}
