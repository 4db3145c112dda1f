//! Generation of single sessions into a shared block tree.
//!
//! A seed's workload must never change, so the number and the order of random draws are fixed.

use std::time::Duration;

use hearth_proto::Priority;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha12Rng;
use rustc_hash::FxHashMap;

use super::AgentParams;
use crate::sessions::{BlockTree, ChainTip, IdScope, PriorityRange, Request, Session, TreeFull};

/// Generates sessions, and keeps the state that they share: the block tree and each version's setup.
///
/// The *setup* is the prompt prefix shared by all sessions with one agent harness version: its tool definitions and its
/// system prompt.
pub(super) struct SessionGenerator<'a> {
    params: &'a AgentParams,
    seed: u64,
    tree: BlockTree,
    versions: Vec<HarnessVersion>,
    /// The chain for each setup in the tree, keyed by version index and agent role.
    setups: FxHashMap<(u32, AgentRole), ChainTip>,
}

/// One version of the agent harness.
#[derive(Clone, Copy)]
struct HarnessVersion {
    /// Tokens of the tool definitions and the system prompt.
    setup_tokens: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum AgentRole {
    Main,
    Subagent,
}

/// One conversation's context: its token count and its chain of complete blocks.
struct ConversationContext {
    role: AgentRole,
    /// True if prompts omit the reasoning of earlier turns.
    drops_reasoning: bool,
    scope: IdScope,
    /// The id of the next new block in `scope`.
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
    /// Position of the first reasoning token in the context; `None` while the turn has no reasoning.
    start_tokens: Option<u64>,
    /// Reasoning tokens in all the turn's responses.
    tokens: u64,
}

/// Token counts in the response to a request.
struct OutputTokens {
    /// All tokens, reasoning included.
    tokens: u64,
    /// Reasoning tokens, with which the response starts.
    reasoning: u64,
}

/// How the session of a main agent starts.
#[derive(Clone, Copy)]
enum SessionOrigin {
    New,
    /// The first prompt contains an older context.
    Resumed,
}

impl ConversationContext {
    /// Returns how many complete blocks `tokens` fill.
    fn complete_blocks(&self, tokens: u64) -> usize {
        (tokens / self.block_tokens) as usize
    }

    /// Returns a range with `priority` that ends after the last complete block within the first `end_tokens` tokens of
    /// the context.
    fn priority_range(&self, end_tokens: u64, priority: Priority) -> PriorityRange {
        PriorityRange { end_block: self.complete_blocks(end_tokens) as u32, priority }
    }

    /// Appends `tokens` new tokens to the context, and adds each block that they complete to `tree`. No other context has
    /// these blocks.
    fn grow(&mut self, tree: &mut BlockTree, tokens: u64) -> Result<(), TreeFull> {
        self.tokens += tokens;
        for _ in tree.depth(self.tip)..self.complete_blocks(self.tokens) {
            self.tip = tree.push(self.tip, &self.scope, self.next_id)?;
            self.next_id += 1;
        }
        Ok(())
    }

    /// Shortens the context to its first `tokens` tokens. The removed blocks stay in `tree`, because earlier requests
    /// refer to them.
    fn truncate(&mut self, tree: &BlockTree, tokens: u64) {
        self.tokens = self.tokens.min(tokens);
        self.tip = tree.truncated(self.tip, self.complete_blocks(self.tokens));
    }

    /// Replaces everything after the setup with `tokens` new tokens, whose blocks no earlier prompt has.
    fn restart(&mut self, tree: &mut BlockTree, tokens: u64) -> Result<(), TreeFull> {
        self.tokens = self.setup_tokens;
        self.tip = self.setup_tip;
        self.grow(tree, tokens)
    }
}

impl<'a> SessionGenerator<'a> {
    /// Creates a generator with an empty tree, and draws the setup length for each agent harness version.
    pub(super) fn new(params: &'a AgentParams, seed: u64) -> Self {
        // Random stream 0 is for the state that sessions share.
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        let mut versions = Vec::new();
        for _ in 0..params.versions.max(1) {
            let tool_tokens = params.tool_tokens.draw_count(&mut rng);
            let system_tokens = params.system_tokens.draw_count(&mut rng);
            versions.push(HarnessVersion { setup_tokens: tool_tokens + system_tokens });
        }
        Self { params, seed, tree: BlockTree::new(), versions, setups: FxHashMap::default() }
    }

    pub(super) fn into_tree(self) -> BlockTree {
        self.tree
    }

    /// Generates session `number` with a random agent harness version, and appends it to `sessions`. If it has sub-agents,
    /// each of them follows as a separate session.
    pub(super) fn generate_session(
        &mut self,
        number: u64,
        rng: &mut ChaCha12Rng,
        sessions: &mut Vec<Session>,
    ) -> Result<(), TreeFull> {
        let version = rng.random_range(0..self.versions.len()) as u32;
        sessions.push(self.generate_main_agent(version, number, rng)?);

        if rng.random_bool(self.params.subagent_session_share) {
            let subagent_count = self.params.subagents.draw_count(rng);
            for agent_index in 1..=subagent_count {
                sessions.push(self.generate_subagent(version, number, agent_index, rng)?);
            }
        }
        Ok(())
    }

    /// Generates the conversation of the agent that the user talks to.
    ///
    /// After each request, the context grows by the response and the tool results. Instead of growing, it is compacted if it
    /// would exceed its limit, and occasionally it is rebuilt. In some sessions, a new turn also drops the reasoning of the
    /// previous turn.
    fn generate_main_agent(
        &mut self,
        version: u32,
        session_number: u64,
        rng: &mut ChaCha12Rng,
    ) -> Result<Session, TreeFull> {
        let params = self.params;
        let request_count = params.requests.draw_count(rng).max(1);
        let origin = self.draw_origin(request_count, rng);
        let mut context = self.open_context(version, AgentRole::Main, session_number, 0)?;
        let opening_tokens = self.draw_opening_tokens(origin, context.setup_tokens, rng);
        context.grow(&mut self.tree, opening_tokens)?;
        let compact_at_tokens = self.draw_compaction_limit(context.tokens, rng);
        context.drops_reasoning = rng.random_bool(params.reasoning_dropped_share);

        let mut requests = Vec::with_capacity(request_count as usize);
        let mut reasoning = TurnReasoning::default();
        let mut at = Duration::ZERO;
        for step in 0..request_count {
            let answer = self.draw_answer(rng);
            let request = self.build_request(&mut context, at, &answer)?;
            if answer.reasoning > 0 {
                reasoning.start_tokens.get_or_insert(request.input_tokens);
                reasoning.tokens += answer.reasoning;
            }
            requests.push(request);
            at += self.draw_request_gap(rng);

            let starts_turn = rng.random_bool(params.turn_share);
            if starts_turn {
                if context.drops_reasoning {
                    self.drop_reasoning(&mut context, &reasoning)?;
                }
                reasoning = TurnReasoning::default();
            }

            let result_tokens = self.draw_result_tokens(origin, step, rng);
            let next_prompt_tokens = context.tokens + result_tokens;
            if next_prompt_tokens > compact_at_tokens {
                // Compaction: a summary replaces the conversation.
                let summary_tokens = params.summary_tokens.draw_count(rng);
                context.restart(&mut self.tree, summary_tokens)?;
                reasoning = TurnReasoning::default();
            } else if rng.random_bool(params.rebuild_share) {
                // Rebuild: the conversation keeps its length, but all its blocks are new.
                let conversation_tokens = next_prompt_tokens - context.setup_tokens;
                context.restart(&mut self.tree, conversation_tokens)?;
                reasoning = TurnReasoning::default();
            } else {
                context.grow(&mut self.tree, result_tokens)?;
            }
        }
        Ok(Session { start: None, requests })
    }

    /// Generates a sub-agent, which has its own setup, one task, a few requests and no user input.
    fn generate_subagent(
        &mut self,
        version: u32,
        session_number: u64,
        agent_index: u64,
        rng: &mut ChaCha12Rng,
    ) -> Result<Session, TreeFull> {
        let params = self.params;
        let mut context = self.open_context(version, AgentRole::Subagent, session_number, agent_index)?;
        let opening_tokens = params.subagent_opening_tokens.draw_count(rng);
        context.grow(&mut self.tree, opening_tokens)?;
        let request_count = params.subagent_requests.draw_count(rng).max(1);

        let mut requests = Vec::new();
        let mut at = Duration::ZERO;
        for _ in 0..request_count {
            let answer = self.draw_answer(rng);
            requests.push(self.build_request(&mut context, at, &answer)?);
            at += Duration::from_secs_f64(params.tool_gap_s.draw(rng));
            let result_tokens = params.result_tokens.draw(rng) * params.subagent_result_factor;
            context.grow(&mut self.tree, result_tokens as u64)?;
        }
        Ok(Session { start: None, requests })
    }

    /// Creates a context that contains only the setup of `version`. `agent_index` is 0 for the main agent of a
    /// session, and counts its sub-agents from 1.
    fn open_context(
        &mut self,
        version: u32,
        role: AgentRole,
        session_number: u64,
        agent_index: u64,
    ) -> Result<ConversationContext, TreeFull> {
        let block_tokens = u64::from(self.params.block_tokens);
        let setup_tokens = match role {
            AgentRole::Main => self.versions[version as usize].setup_tokens,
            AgentRole::Subagent => self.params.subagent_tool_tokens + self.params.subagent_system_tokens,
        };
        let setup_tip = self.setup_chain(version, role, setup_tokens / block_tokens)?;
        let scope = IdScope::new(&[
            b"agent",
            &self.seed.to_le_bytes(),
            &session_number.to_le_bytes(),
            &agent_index.to_le_bytes(),
        ]);
        Ok(ConversationContext {
            role,
            drops_reasoning: false,
            scope,
            next_id: 0,
            block_tokens,
            tokens: setup_tokens,
            tip: setup_tip,
            setup_tokens,
            setup_tip,
        })
    }

    /// Returns the chain of the setup that agents with `version` and `role` share, which has `blocks` blocks. Only the
    /// first call for a version and a role adds these blocks to the tree.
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

    /// Draws whether a session is new or resumed. Short and long sessions have different shares of resumed ones.
    fn draw_origin(&self, request_count: u64, rng: &mut ChaCha12Rng) -> SessionOrigin {
        let resumed_share = if request_count > self.params.long_session_requests {
            self.params.resumed_share_long
        } else {
            self.params.resumed_share_short
        };
        if rng.random_bool(resumed_share) { SessionOrigin::Resumed } else { SessionOrigin::New }
    }

    /// Draws the tokens that follow the setup in the first prompt of a main agent. They fill at least one block.
    fn draw_opening_tokens(&self, origin: SessionOrigin, setup_tokens: u64, rng: &mut ChaCha12Rng) -> u64 {
        let opening_tokens = match origin {
            SessionOrigin::New => self.params.opening_tokens.draw_count(rng),
            // This distribution describes the whole prompt, including its setup.
            SessionOrigin::Resumed => self.params.resumed_tokens.draw_count(rng).saturating_sub(setup_tokens),
        };
        opening_tokens.max(u64::from(self.params.block_tokens))
    }

    /// Draws the token count at which a session's context is compacted. The limit is that of a large context window for a
    /// random share of the sessions, and for every session whose first prompt exceeds the small limit.
    fn draw_compaction_limit(&self, first_prompt_tokens: u64, rng: &mut ChaCha12Rng) -> u64 {
        // All three values are drawn even if they are not used. Skipping a draw would change the workload of every seed.
        let small_limit = self.params.compact_at_tokens.draw_count(rng);
        let large_limit = self.params.compact_at_tokens_large.draw_count(rng);
        let has_large_window = rng.random_bool(self.params.large_window_share);
        if has_large_window || first_prompt_tokens > small_limit {
            // The context can grow by at least a tenth before it is compacted.
            large_limit.max(first_prompt_tokens + first_prompt_tokens / 10)
        } else {
            small_limit
        }
    }

    /// Draws a response's length, and how much of it is reasoning. `reasoning_share` is the probability that a response has
    /// any reasoning, and `reasoning_token_share` is the fraction of its tokens that the reasoning then takes.
    fn draw_answer(&self, rng: &mut ChaCha12Rng) -> OutputTokens {
        let tokens = self.params.output_tokens.draw_count(rng);
        // The share is drawn even if it is not used. Skipping a draw would change the workload of every seed.
        let reasoning_token_share = self.params.reasoning_token_share.draw(rng);
        let has_reasoning = rng.random_bool(self.params.reasoning_share);
        let reasoning = if has_reasoning { (tokens as f64 * reasoning_token_share) as u64 } else { 0 };
        OutputTokens { tokens, reasoning }
    }

    /// Draws the number of tokens that tools or the user add to the context of a main agent after its request with the
    /// index `step`.
    fn draw_result_tokens(&self, origin: SessionOrigin, step: u64, rng: &mut ChaCha12Rng) -> u64 {
        // An agent reads much at the start of a new session.
        let factor = match (origin, step) {
            (SessionOrigin::New, 0..=1) => self.params.first_steps_result_factor,
            (SessionOrigin::New, 2..=4) => self.params.next_steps_result_factor,
            _ => 1.0,
        };
        (self.params.result_tokens.draw(rng) * factor) as u64
    }

    /// Draws the time from one request of a main agent to the next.
    fn draw_request_gap(&self, rng: &mut ChaCha12Rng) -> Duration {
        let is_pause = rng.random_bool(self.params.pause_share);
        let table = if is_pause { &self.params.pause_s } else { &self.params.tool_gap_s };
        Duration::from_secs_f64(table.draw(rng))
    }

    /// Returns the request that is sent at `at` with the whole context as its prompt, and appends the response to the
    /// context. The request has a retention priority for each part of its chain: the setup, the conversation, and reasoning
    /// that later prompts omit.
    fn build_request(
        &mut self,
        context: &mut ConversationContext,
        at: Duration,
        answer: &OutputTokens,
    ) -> Result<Request, TreeFull> {
        let input_tokens = context.tokens;
        let prompt = context.tip;
        context.grow(&mut self.tree, answer.tokens)?;

        let conversation_priority = match context.role {
            AgentRole::Main => self.params.priority_conversation,
            AgentRole::Subagent => self.params.priority_subagent,
        };
        let mut ranges = vec![
            context.priority_range(context.setup_tokens, self.params.priority_setup),
            context.priority_range(input_tokens, conversation_priority),
        ];
        if context.drops_reasoning && answer.reasoning > 0 {
            ranges
                .push(context.priority_range(input_tokens + answer.reasoning, self.params.priority_dropped));
        }
        ranges.push(context.priority_range(context.tokens, conversation_priority));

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

    /// Removes the reasoning of the finished `turn` from the context. The tokens after the start of the reasoning move
    /// forward, so all their blocks are replaced by new ones.
    fn drop_reasoning(
        &mut self,
        context: &mut ConversationContext,
        turn: &TurnReasoning,
    ) -> Result<(), TreeFull> {
        let Some(start_tokens) = turn.start_tokens else { return Ok(()) };
        let moved_tokens = context.tokens - start_tokens - turn.tokens;
        context.truncate(&self.tree, start_tokens);
        context.grow(&mut self.tree, moved_tokens)
    }
}
