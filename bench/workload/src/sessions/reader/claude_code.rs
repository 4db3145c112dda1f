//! Parser for coding-agent sessions of kv-cache-tester, with one session per line.
//!
//! Block ids are only unique within a session, so each session is an [`IdScope`]. The setup at the start of a
//! prompt is the same in all sessions of one version of the agent harness. `tool_tokens` and `system_tokens`
//! are its lengths. Its blocks are identified by model and lengths instead of session, so that sessions share
//! them. Sub-agents become separate sessions after their parent.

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

/// Identity of a setup: the model, and the lengths of tool definitions and system prompt.
#[derive(Clone, PartialEq, Eq, Hash)]
struct SetupKey {
    model: String,
    tool_tokens: u64,
    system_tokens: u64,
}

/// The blocks of one scope, by their ids in the trace.
struct BlockIds {
    scope: IdScope,
    tips: FxHashMap<(ChainTip, u64), ChainTip>,
    /// The chain of the previous request. The common part of the next one needs no lookups in `tips`.
    last_chain: Vec<(u64, ChainTip)>,
    /// Setups that have occurred in this session; `None` for global ids, which sessions share anyway.
    known_setups: Option<FxHashSet<SetupKey>>,
}

impl BlockIds {
    fn local(scope: IdScope) -> Self {
        Self {
            scope,
            tips: FxHashMap::default(),
            last_chain: Vec::new(),
            known_setups: Some(FxHashSet::default()),
        }
    }

    fn global() -> Self {
        Self {
            scope: IdScope::new(&[b"global"]),
            tips: FxHashMap::default(),
            last_chain: Vec::new(),
            known_setups: None,
        }
    }
}

pub(super) struct ClaudeCodeParser {
    tree: BlockTree,
    sessions: Vec<Session>,
    shared: FxHashMap<(ChainTip, IdScope, u64), ChainTip>,
    global: BlockIds,
    block_tokens: Option<u32>,
}

fn invalid(problem: String, fix: &'static str) -> LineError {
    LineError::Invalid { problem, fix }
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
            Some("global") => std::mem::replace(&mut self.global, BlockIds::global()),
            Some(other) => {
                let problem = format!("hash_id_scope is {other:?}");
                return Err(invalid(problem, "use \"local\" or \"global\""));
            }
        };
        let parent = self.sessions.len();
        self.sessions.push(Session { start: None, requests: Vec::new() });
        for entry in &line.requests {
            match &entry.requests {
                Some(requests) => {
                    let mut session = Session { start: None, requests: Vec::with_capacity(requests.len()) };
                    for request in requests {
                        let read =
                            self.parse_request(request, entry.tool_tokens, entry.system_tokens, &mut ids)?;
                        push_in_order(&mut session, read)?;
                    }
                    if !session.requests.is_empty() {
                        self.sessions.push(session);
                    }
                }
                None => {
                    let read = self.parse_request(entry, line.tool_tokens, line.system_tokens, &mut ids)?;
                    push_in_order(&mut self.sessions[parent], read)?;
                }
            }
        }
        // Sessions without requests are omitted.
        if self.sessions[parent].requests.is_empty() {
            self.sessions.remove(parent);
        }
        if ids.known_setups.is_none() {
            self.global = ids;
        }
        Ok(())
    }

    fn finished_sessions(&self) -> usize {
        self.sessions.len()
    }

    fn finish(self: Box<Self>, name: String) -> Workload {
        Workload {
            name,
            block_tokens: self.block_tokens.unwrap_or(64),
            tree: self.tree,
            sessions: self.sessions,
        }
    }
}

/// Appends a request, whose time must not be before that of the previous one.
fn push_in_order(session: &mut Session, request: Request) -> Result<(), LineError> {
    match session.requests.last() {
        Some(before) if before.at > request.at => Err(invalid(
            format!("request {} has an earlier time than the previous one", session.requests.len() + 1),
            "sort the requests of the session by `t`",
        )),
        _ => {
            session.requests.push(request);
            Ok(())
        }
    }
}

impl ClaudeCodeParser {
    pub(super) fn new() -> Self {
        Self {
            tree: BlockTree::new(),
            sessions: Vec::new(),
            shared: FxHashMap::default(),
            global: BlockIds::global(),
            block_tokens: None,
        }
    }

    fn check_block_size(&mut self, block_size: u32) -> Result<(), LineError> {
        let first = *self.block_tokens.get_or_insert(block_size);
        if block_size == 0 {
            return Err(invalid(
                "block_size is 0".into(),
                "use the number of tokens in one block, such as 64",
            ));
        }
        if block_size != first {
            return Err(invalid(
                format!("block_size is {block_size}, but {first} in the first line"),
                "use separate traces for different block sizes",
            ));
        }
        Ok(())
    }

    fn parse_request(
        &mut self,
        entry: &RequestEntry<'_>,
        tool_tokens: u64,
        system_tokens: u64,
        ids: &mut BlockIds,
    ) -> Result<Request, LineError> {
        let missing =
            |field: &str| invalid(format!("missing field `{field}` in a request"), "add it to the request");
        let hash_ids = entry.hash_ids.as_deref().ok_or_else(|| missing("hash_ids"))?;
        let input_tokens = entry.input_tokens.ok_or_else(|| missing("in"))?;
        let block_tokens = u64::from(self.block_tokens.unwrap_or(64));
        check_prompt(hash_ids.len(), block_tokens, input_tokens)?;
        let at = trace_time(entry.t)?;
        let think_time = entry.think_time.map(trace_time).transpose()?;
        let setup =
            SetupKey { model: entry.model.as_deref().unwrap_or("").into(), tool_tokens, system_tokens };
        let prompt = self.add_chain(hash_ids, setup, block_tokens, ids)?;
        let setup_blocks =
            (tool_tokens.saturating_add(system_tokens) / block_tokens).min(hash_ids.len() as u64) as u32;
        let priority = |value| Priority::new(value).expect("the constants are between 0 and 100");
        let ranges = [
            PriorityRange { end_block: setup_blocks, priority: priority(PRIORITY_SETUP) },
            PriorityRange { end_block: hash_ids.len() as u32, priority: priority(PRIORITY_CONVERSATION) },
        ];
        let output_tokens = entry.output_tokens;
        Ok(Request {
            at,
            think_time,
            prompt,
            output: prompt,
            input_tokens,
            output_tokens,
            ranges: Box::new(ranges),
        })
    }

    /// Returns the chain of `hash_ids`. Adds its new blocks to the tree.
    fn add_chain(
        &mut self,
        hash_ids: &[u64],
        setup: SetupKey,
        block_tokens: u64,
        ids: &mut BlockIds,
    ) -> Result<ChainTip, TreeFull> {
        let known = ids.last_chain.iter().zip(hash_ids).take_while(|((id, _), asked)| id == *asked).count();
        ids.last_chain.truncate(known);
        let mut tip = ids.last_chain.last().map_or(ChainTip::ROOT, |&(_, tip)| tip);
        // Only the first prompt with a setup defines its blocks. A later prompt with the same lengths and
        // another first block has a different setup.
        let starts_chain = hash_ids.first().is_some_and(|&id| !ids.tips.contains_key(&(ChainTip::ROOT, id)));
        let is_new_setup = |known_setups: &mut FxHashSet<SetupKey>| known_setups.insert(setup.clone());
        let shares_setup =
            starts_chain && setup.tool_tokens > 0 && ids.known_setups.as_mut().is_some_and(is_new_setup);
        let tool_blocks = (setup.tool_tokens / block_tokens) as usize;
        let setup_blocks = (setup.tool_tokens.saturating_add(setup.system_tokens) / block_tokens) as usize;
        let tools = [setup.model.as_bytes(), &setup.tool_tokens.to_le_bytes()];
        let tools_scope = IdScope::new(&[b"tools", tools[0], tools[1]]);
        let system_scope = IdScope::new(&[b"system", tools[0], tools[1], &setup.system_tokens.to_le_bytes()]);
        for (index, &id) in hash_ids.iter().enumerate().skip(known) {
            tip = match ids.tips.get(&(tip, id)) {
                Some(&tip) => tip,
                None => {
                    let parent = tip;
                    let added = if shares_setup && index < setup_blocks {
                        let scope = if index < tool_blocks { tools_scope } else { system_scope };
                        self.shared_block(parent, scope, index as u64)?
                    } else {
                        self.tree.push(parent, &ids.scope, id)?
                    };
                    ids.tips.insert((parent, id), added);
                    added
                }
            };
            ids.last_chain.push((id, tip));
        }
        Ok(tip)
    }

    fn shared_block(&mut self, parent: ChainTip, scope: IdScope, index: u64) -> Result<ChainTip, TreeFull> {
        if let Some(&tip) = self.shared.get(&(parent, scope, index)) {
            return Ok(tip);
        }
        let tip = self.tree.push(parent, &scope, index)?;
        self.shared.insert((parent, scope, index), tip);
        Ok(tip)
    }
}
