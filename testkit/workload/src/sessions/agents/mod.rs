//! Generator of coding-agent sessions with measured distributions.
//!
//! A session alternates between model calls and tool calls. Its context usually grows. Sometimes it is compacted near the
//! context window limit, rebuilt after the setup (tool definitions and system prompt), or shortened because a finished turn's
//! reasoning is dropped. Sub-agents are separate sessions with shorter prompts.

mod generator;

use hearth_proto::Priority;
use rand::SeedableRng;
use rand_chacha::ChaCha12Rng;

use super::{Quantiles, Session, TreeFull, Workload};
use generator::SessionGenerator;

/// The agent that generated sessions resemble.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum AgentShape {
    /// Claude Code with a user, fitted to a trace.
    #[default]
    ClaudeCode,
    /// Codex without a user, fitted to published statistics.
    Codex,
}

impl AgentShape {
    /// Returns the parameters of the agent's sessions.
    pub fn params(self) -> AgentParams {
        match self {
            Self::ClaudeCode => AgentParams::default(),
            Self::Codex => AgentParams::codex(),
        }
    }
}

/// Parameters of generated sessions. The defaults are fitted to a trace.
///
/// *Source*: 348 anonymised Claude Code sessions with 21,359 requests (callanjfox/kv-cache-tester, Apache-2.0), measured in
/// complete blocks of 64 tokens. The quantile tables are rounded measurements. Some tails are reduced, because linear
/// interpolation would overstate them. *Assumed* marks parameters that the trace does not contain. The context-to-output
/// ratio matches the roughly 100 to 1 that Manus reports ("Context Engineering for AI Agents", 2025).
#[derive(Clone, Debug)]
pub struct AgentParams {
    /// Name of the agent, for reports.
    pub name: &'static str,
    /// Tokens in one block.
    pub block_tokens: u32,
    /// Number of agent harness versions. Sessions with the same version share their setup.
    pub versions: u32,
    /// Tokens in a version's tool definitions, which start every prompt.
    pub tool_tokens: Quantiles,
    /// Tokens in a version's system prompt, which follows the tool definitions.
    pub system_tokens: Quantiles,
    /// Requests per session, excluding sub-agent requests.
    pub requests: Quantiles,
    /// Tokens after the setup in the first prompt of a new session.
    pub opening_tokens: Quantiles,
    /// Share of resumed sessions among those with at most [`AgentParams::long_session_requests`] requests.
    /// The first prompt of a resumed session contains an older context.
    pub resumed_share_short: f64,
    /// Share of resumed sessions among longer ones.
    pub resumed_share_long: f64,
    /// Maximum requests in a short session.
    pub long_session_requests: u64,
    /// Tokens in a resumed session's first prompt.
    pub resumed_tokens: Quantiles,
    /// Tokens per response, including reasoning.
    pub output_tokens: Quantiles,
    /// Tokens that tools or the user add between two requests.
    pub result_tokens: Quantiles,
    /// Factor for `result_tokens` in the first two steps of a new session, because an agent reads much at the
    /// start.
    pub first_steps_result_factor: f64,
    /// Factor for `result_tokens` in the third to fifth step of a new session.
    pub next_steps_result_factor: f64,
    /// Share of requests that start a new turn, which means that they contain new user input.
    pub turn_share: f64,
    /// Seconds from one request to the next within a turn: model time plus tool time.
    pub tool_gap_s: Quantiles,
    /// Seconds from one request to the next after a pause of the user.
    pub pause_s: Quantiles,
    /// Share of requests that follow a user pause.
    pub pause_share: f64,
    /// Context size at which a session is compacted, in tokens.
    pub compact_at_tokens: Quantiles,
    /// Context size at which a session with a large context window is compacted, in tokens.
    pub compact_at_tokens_large: Quantiles,
    /// Share of sessions that are given a large context window at random. A session whose first prompt exceeds the
    /// small window always has a large one.
    pub large_window_share: f64,
    /// Tokens of the summary that replaces the conversation.
    pub summary_tokens: Quantiles,
    /// Share of requests at which everything after the setup changes, for example because a reminder is
    /// inserted at the front or an early message is edited.
    pub rebuild_share: f64,
    /// Share of sessions whose prompts omit the reasoning of earlier turns. All blocks after it change when
    /// the next turn starts. Templates such as Qwen3's always do this.
    pub reasoning_dropped_share: f64,
    /// Share of responses that start with reasoning.
    pub reasoning_share: f64,
    /// Share of such a response's tokens that are reasoning. *Assumed.*
    pub reasoning_token_share: Quantiles,
    /// Share of sessions that use sub-agents.
    pub subagent_session_share: f64,
    /// Number of sub-agents in such a session.
    pub subagents: Quantiles,
    /// Requests of a sub-agent.
    pub subagent_requests: Quantiles,
    /// Tokens in a sub-agent's tool definitions. Sub-agents with the same version share their setup with each other, but not
    /// with their parents.
    pub subagent_tool_tokens: u64,
    /// Tokens in a sub-agent's system prompt.
    pub subagent_system_tokens: u64,
    /// Tokens after the setup in the first prompt of a sub-agent.
    pub subagent_opening_tokens: Quantiles,
    /// Factor for `result_tokens` in sub-agents, whose main task is reading.
    pub subagent_result_factor: f64,
    /// Retention priority of the setup. *Assumed.*
    pub priority_setup: Priority,
    /// Retention priority of the conversation. *Assumed.*
    pub priority_conversation: Priority,
    /// Retention priority for a sub-agent's conversation. *Assumed.*
    pub priority_subagent: Priority,
    /// Retention priority of reasoning that later prompts omit. *Assumed.*
    pub priority_dropped: Priority,
}

impl Default for AgentParams {
    /// Returns the parameters of Claude Code. [`AgentParams`] names their source.
    fn default() -> Self {
        // Each table has the values at 0, 1, 5, 10, 25, 50, 75, 90, 95, 99 and 100 percent.
        let table = Quantiles::from_percentiles;
        Self {
            name: "Claude Code",
            block_tokens: 64,
            versions: 6,
            tool_tokens: table([
                7_401., 7_655., 9_056., 9_292., 10_667., 12_439., 12_589., 12_974., 13_136., 15_184., 16_022.,
            ]),
            system_tokens: table([
                498., 699., 1_573., 1_906., 2_227., 2_770., 2_988., 3_515., 4_283., 5_964., 6_530.,
            ]),
            requests: table([3., 3., 4., 6., 15., 36., 87., 144., 198., 306., 440.]),
            opening_tokens: table([
                110., 159., 458., 563., 2_620., 3_779., 5_183., 6_889., 10_739., 15_778., 16_300.,
            ]),
            resumed_share_short: 0.60,
            resumed_share_long: 0.21,
            long_session_requests: 60,
            resumed_tokens: table([
                35_760., 37_982., 43_254., 57_018., 70_943., 113_888., 216_739., 370_773., 479_161.,
                716_145., 790_000.,
            ]),
            output_tokens: table([20., 59., 90., 105., 139., 215., 423., 869., 1_510., 3_606., 16_000.]),
            result_tokens: table([4., 8., 12., 20., 50., 250., 1_000., 2_900., 5_600., 15_500., 60_000.]),
            first_steps_result_factor: 9.0,
            next_steps_result_factor: 4.0,
            turn_share: 0.16,
            tool_gap_s: table([3., 6., 7., 8., 11., 17., 34., 92., 165., 620., 4_000.]),
            pause_s: table([2., 5., 10., 19., 70., 222., 892., 2_795., 6_826., 46_359., 77_000.]),
            pause_share: 0.03,
            compact_at_tokens: table([
                70_000., 105_000., 140_000., 144_000., 150_000., 155_000., 163_000., 165_000., 167_000.,
                168_000., 170_000.,
            ]),
            compact_at_tokens_large: table([
                330_000., 335_000., 345_000., 370_000., 430_000., 520_000., 640_000., 740_000., 800_000.,
                880_000., 950_000.,
            ]),
            large_window_share: 0.04,
            summary_tokens: table([
                100., 300., 1_500., 3_000., 14_000., 26_000., 38_000., 52_000., 60_000., 67_000., 70_000.,
            ]),
            rebuild_share: 0.010,
            reasoning_dropped_share: 0.05,
            reasoning_share: 0.45,
            reasoning_token_share: table([0.1, 0.1, 0.15, 0.2, 0.35, 0.5, 0.65, 0.8, 0.85, 0.9, 0.9]),
            subagent_session_share: 0.03,
            subagents: table([1., 1., 1., 1., 2., 4., 5., 6., 8., 8., 8.]),
            subagent_requests: table([2., 2., 2., 4., 7., 11., 14., 22., 24., 38., 38.]),
            subagent_tool_tokens: 7_771,
            subagent_system_tokens: 952,
            subagent_opening_tokens: table([
                100., 150., 200., 400., 800., 1_500., 3_000., 6_000., 8_000., 9_500., 10_000.,
            ]),
            subagent_result_factor: 3.0,
            priority_setup: priority(90),
            priority_conversation: priority(60),
            priority_subagent: priority(40),
            priority_dropped: priority(5),
        }
    }
}

impl AgentParams {
    /// Returns the parameters of Codex, which solves one task in each session without a user.
    ///
    /// *Source*: statistics of 610 sessions with 20,230 requests on SWE-bench Pro, in "Serving Agentic Workloads at Scale
    /// with vLLM x Mooncake" (vLLM blog, May 2026) and the card of its data set Inferact/codex_swebenchpro_traces. They give
    /// the requests per session, the first and last prompts, the mean response length, the growth per request, the
    /// prompt-to-output ratio, and two quantiles of the gaps. The other points in the tables are fitted to these.
    ///
    /// *Assumed*: the gaps are measured between request start times. All sessions share a setup of 10,000 tokens, which
    /// matches the 41 KB of Codex's first request. Prompts only grow, and there are no sub-agents.
    pub fn codex() -> Self {
        let table = Quantiles::from_percentiles;
        Self {
            name: "Codex",
            versions: 1,
            tool_tokens: constant(5_000.),
            system_tokens: constant(5_000.),
            requests: table([6., 8., 11., 14., 20., 30.5, 42., 57., 68., 90., 100.]),
            opening_tokens: table([
                1_500., 1_600., 1_750., 1_850., 2_050., 2_278., 2_600., 3_000., 3_300., 4_000., 5_000.,
            ]),
            resumed_share_short: 0.0,
            resumed_share_long: 0.0,
            output_tokens: table([20., 40., 70., 90., 150., 280., 530., 1_050., 1_600., 3_500., 7_000.]),
            result_tokens: table([10., 20., 40., 70., 150., 380., 850., 1_700., 2_600., 4_800., 8_000.]),
            first_steps_result_factor: 11.0,
            next_steps_result_factor: 8.0,
            turn_share: 0.0,
            tool_gap_s: table([1., 1.5, 2., 2.5, 3.5, 5.2, 10., 22., 35., 81.4, 200.]),
            pause_share: 0.0,
            compact_at_tokens: constant(250_000.),
            large_window_share: 0.0,
            rebuild_share: 0.0,
            reasoning_dropped_share: 0.0,
            subagent_session_share: 0.0,
            ..Self::default()
        }
    }
}

/// Returns a distribution that has only one value.
fn constant(value: f64) -> Quantiles {
    Quantiles::from_percentiles([value; 11])
}

fn priority(value: u8) -> Priority {
    Priority::new(value).expect("the defaults are between 0 and 100")
}

/// Generates `sessions` coding-agent sessions and their sub-agents from `seed`.
///
/// Equal arguments give equal workloads, including all hashes. Workloads with different seeds share no block.
///
/// # Errors
/// [`TreeFull`] if there are too many blocks. The caller must generate fewer sessions.
pub fn generate(params: &AgentParams, sessions: usize, seed: u64) -> Result<Workload, TreeFull> {
    let mut generator = SessionGenerator::new(params, seed);
    let mut generated: Vec<Session> = Vec::new();
    for number in 0..sessions {
        // Each session has its own random stream, so that it does not depend on the number of sessions.
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        rng.set_stream(number as u64 + 1);
        generator.generate_session(number as u64, &mut rng, &mut generated)?;
    }
    Ok(Workload {
        name: format!("{sessions} generated {} session(s), seed {seed}", params.name),
        block_tokens: params.block_tokens,
        tree: generator.into_tree(),
        sessions: generated,
    })
}

#[cfg(test)]
mod tests;
