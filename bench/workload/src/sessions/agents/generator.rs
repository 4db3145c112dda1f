//! Generation of single sessions into a shared block tree.

use std::time::Duration;

use hearth_proto::Priority;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha12Rng;
use rustc_hash::FxHashMap;

use super::AgentParams;
use crate::sessions::{BlockTree, ChainTip, IdScope, PriorityRange, Request, Session, TreeFull};

/// Generates sessions, and keeps the state that they share: the block tree and the setup of each version.
pub(super) struct SessionGenerator<'a> {
    params: &'a AgentParams,
    seed: u64,
    tree: BlockTree,
    versions: Vec<HarnessVersion>,
    setups: FxHashMap<(u32, AgentRole), ChainTip>,
}

/// One version of the agent harness. `setup_tokens` counts tool definitions and system prompt.
#[derive(Clone, Copy)]
struct HarnessVersion {
    setup_tokens: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum AgentRole {
    Main,
    Subagent,
}

/// The context of one conversation: its number of tokens and the chain of its complete blocks.
struct ConversationContext {
    scope: IdScope,
    next_id: u64,
    block_tokens: u64,
    tokens: u64,
    tip: ChainTip,
    setup_tokens: u64,
    setup_tip: ChainTip,
}

/// The reasoning of the current turn, which later prompts may omit.
#[derive(Default)]
struct TurnReasoning {
    start_tokens: Option<u64>,
    tokens: u64,
}

/// Numbers of tokens in the answer to a request.
struct AnswerTokens {
    tokens: u64,
    reasoning: u64,
}

impl ConversationContext {
    /// Appends `tokens` that are different from those of all other contexts.
    fn grow(&mut self, tree: &mut BlockTree, tokens: u64) -> Result<(), TreeFull> {
        self.tokens += tokens;
        for _ in tree.depth(self.tip) as u64..self.tokens / self.block_tokens {
            self.tip = tree.push(self.tip, &self.scope, self.next_id)?;
            self.next_id += 1;
        }
        Ok(())
    }

    /// Removes everything after the first `tokens`.
    fn truncate(&mut self, tree: &BlockTree, tokens: u64) {
        self.tokens = self.tokens.min(tokens);
        self.tip = tree.truncated(self.tip, (self.tokens / self.block_tokens) as usize);
    }

    /// Replaces everything after the setup with `tokens` new ones.
    fn restart(&mut self, tree: &mut BlockTree, tokens: u64) -> Result<(), TreeFull> {
        self.tokens = self.setup_tokens;
        self.tip = self.setup_tip;
        self.grow(tree, tokens)
    }
}

impl<'a> SessionGenerator<'a> {
    pub(super) fn new(params: &'a AgentParams, seed: u64) -> Self {
        // Random stream 0 is for the state that sessions share.
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        let versions = (0..params.versions.max(1))
            .map(|_| HarnessVersion {
                setup_tokens: params.tool_tokens.draw_count(&mut rng)
                    + params.system_tokens.draw_count(&mut rng),
            })
            .collect();
        Self { params, seed, tree: BlockTree::new(), versions, setups: FxHashMap::default() }
    }

    pub(super) fn into_tree(self) -> BlockTree {
        self.tree
    }

    /// Appends session `number` and its sub-agents to `sessions`.
    pub(super) fn generate_session(
        &mut self,
        number: u64,
        rng: &mut ChaCha12Rng,
        sessions: &mut Vec<Session>,
    ) -> Result<(), TreeFull> {
        let params = self.params;
        let version = rng.random_range(0..self.versions.len()) as u32;
        let count = params.requests.draw_count(rng).max(1);
        let long = count > params.long_session_requests;
        let resumed =
            rng.random_bool(if long { params.resumed_share_long } else { params.resumed_share_short });
        let opening = if resumed { &params.resumed_tokens } else { &params.opening_tokens }.draw_count(rng);
        let mut context = self.open_context(version, AgentRole::Main, number, 0)?;
        let opening = if resumed { opening.saturating_sub(context.setup_tokens) } else { opening };
        context.grow(&mut self.tree, opening.max(params.block_tokens.into()))?;
        let limit = self.compaction_limit(context.tokens, rng);
        let drops_reasoning = rng.random_bool(params.reasoning_dropped_share);

        let mut requests = Vec::with_capacity(count as usize);
        let mut reasoning = TurnReasoning::default();
        let mut at = Duration::ZERO;
        for step in 0..count {
            let answer = self.draw_answer(rng);
            let request =
                self.build_request(&mut context, at, &answer, drops_reasoning, params.priority_conversation)?;
            if answer.reasoning > 0 {
                reasoning.start_tokens.get_or_insert(request.input_tokens);
                reasoning.tokens += answer.reasoning;
            }
            requests.push(request);
            at += self.draw_request_gap(rng);
            if rng.random_bool(params.turn_share) {
                let finished = std::mem::take(&mut reasoning);
                if drops_reasoning {
                    self.drop_reasoning(&mut context, &finished)?;
                }
            }
            let factor = match step {
                0 | 1 if !resumed => params.early_result_factors.0,
                2..=4 if !resumed => params.early_result_factors.1,
                _ => 1.0,
            };
            let result = (params.result_tokens.draw(rng) * factor) as u64;
            if context.tokens + result > limit {
                context.restart(&mut self.tree, params.summary_tokens.draw_count(rng))?;
                reasoning = TurnReasoning::default();
            } else if rng.random_bool(params.rebuild_share) {
                let tokens = context.tokens + result - context.setup_tokens;
                context.restart(&mut self.tree, tokens)?;
                reasoning = TurnReasoning::default();
            } else {
                context.grow(&mut self.tree, result)?;
            }
        }
        sessions.push(Session { start: None, requests });
        if rng.random_bool(params.subagent_session_share) {
            for index in 0..params.subagents.draw_count(rng) {
                let session = self.generate_subagent(version, number, index + 1, rng)?;
                sessions.push(session);
            }
        }
        Ok(())
    }

    /// Generates a sub-agent, which has its own setup, one task, a few requests and no user input.
    fn generate_subagent(
        &mut self,
        version: u32,
        number: u64,
        index: u64,
        rng: &mut ChaCha12Rng,
    ) -> Result<Session, TreeFull> {
        let params = self.params;
        let mut context = self.open_context(version, AgentRole::Subagent, number, index)?;
        context.grow(&mut self.tree, params.subagent_opening_tokens.draw_count(rng))?;
        let mut requests = Vec::new();
        let mut at = Duration::ZERO;
        for _ in 0..params.subagent_requests.draw_count(rng).max(1) {
            let answer = self.draw_answer(rng);
            requests.push(self.build_request(&mut context, at, &answer, false, params.priority_subagent)?);
            at += Duration::from_secs_f64(params.tool_gap_s.draw(rng));
            context.grow(
                &mut self.tree,
                (params.result_tokens.draw(rng) * params.subagent_result_factor) as u64,
            )?;
        }
        Ok(Session { start: None, requests })
    }

    /// Creates a context that contains only the setup of `version`.
    fn open_context(
        &mut self,
        version: u32,
        role: AgentRole,
        number: u64,
        index: u64,
    ) -> Result<ConversationContext, TreeFull> {
        let block_tokens = u64::from(self.params.block_tokens);
        let setup_tokens = match role {
            AgentRole::Main => self.versions[version as usize].setup_tokens,
            AgentRole::Subagent => self.params.subagent_setup_tokens.0 + self.params.subagent_setup_tokens.1,
        };
        let setup_tip = self.setup_chain(version, role, setup_tokens / block_tokens)?;
        let scope =
            IdScope::new(&[b"agent", &self.seed.to_le_bytes(), &number.to_le_bytes(), &index.to_le_bytes()]);
        Ok(ConversationContext {
            scope,
            next_id: 0,
            block_tokens,
            tokens: setup_tokens,
            tip: setup_tip,
            setup_tokens,
            setup_tip,
        })
    }

    fn setup_chain(&mut self, version: u32, role: AgentRole, blocks: u64) -> Result<ChainTip, TreeFull> {
        if let Some(&tip) = self.setups.get(&(version, role)) {
            return Ok(tip);
        }
        let role_name: &[u8] = match role {
            AgentRole::Main => b"main",
            AgentRole::Subagent => b"subagent",
        };
        let scope = IdScope::new(&[b"setup", &self.seed.to_le_bytes(), &version.to_le_bytes(), role_name]);
        let mut tip = ChainTip::ROOT;
        for id in 0..blocks {
            tip = self.tree.push(tip, &scope, id)?;
        }
        self.setups.insert((version, role), tip);
        Ok(tip)
    }

    /// Returns the context size at which the session is compacted. A session that starts with a larger
    /// context has a large window.
    fn compaction_limit(&self, tokens: u64, rng: &mut ChaCha12Rng) -> u64 {
        let small = self.params.compact_at_tokens.draw_count(rng);
        let large = self.params.compact_at_tokens_large.draw_count(rng);
        let has_large_window = rng.random_bool(self.params.large_window_share);
        if has_large_window || tokens > small { large.max(tokens + tokens / 10) } else { small }
    }

    fn draw_answer(&self, rng: &mut ChaCha12Rng) -> AnswerTokens {
        let tokens = self.params.output_tokens.draw_count(rng);
        let part = self.params.reasoning_token_share.draw(rng);
        let has_reasoning = rng.random_bool(self.params.reasoning_share);
        AnswerTokens { tokens, reasoning: if has_reasoning { (tokens as f64 * part) as u64 } else { 0 } }
    }

    fn draw_request_gap(&self, rng: &mut ChaCha12Rng) -> Duration {
        let is_pause = rng.random_bool(self.params.pause_share);
        let table = if is_pause { &self.params.pause_s } else { &self.params.tool_gap_s };
        Duration::from_secs_f64(table.draw(rng))
    }

    /// Creates the request for the current context, then appends the answer to the context.
    fn build_request(
        &mut self,
        context: &mut ConversationContext,
        at: Duration,
        answer: &AnswerTokens,
        drops_reasoning: bool,
        conversation: Priority,
    ) -> Result<Request, TreeFull> {
        let (input_tokens, prompt) = (context.tokens, context.tip);
        context.grow(&mut self.tree, answer.tokens)?;
        let block = |tokens: u64| (tokens / context.block_tokens) as u32;
        let mut ranges = vec![
            PriorityRange { end_block: block(context.setup_tokens), priority: self.params.priority_setup },
            PriorityRange { end_block: block(input_tokens), priority: conversation },
        ];
        if drops_reasoning && answer.reasoning > 0 {
            let end_block = block(input_tokens + answer.reasoning);
            ranges.push(PriorityRange { end_block, priority: self.params.priority_dropped });
        }
        ranges.push(PriorityRange { end_block: block(context.tokens), priority: conversation });
        Ok(Request {
            at,
            think_time: None,
            prompt,
            output: context.tip,
            input_tokens,
            output_tokens: answer.tokens,
            ranges: ranges.into_boxed_slice(),
        })
    }

    /// Removes the reasoning of a finished turn from the context. The tokens after it move, so their blocks
    /// are new.
    fn drop_reasoning(
        &mut self,
        context: &mut ConversationContext,
        turn: &TurnReasoning,
    ) -> Result<(), TreeFull> {
        let Some(start_tokens) = turn.start_tokens else { return Ok(()) };
        let kept = context.tokens - start_tokens - turn.tokens;
        context.truncate(&self.tree, start_tokens);
        context.grow(&mut self.tree, kept)
    }
}
