//! `agents`: conversations of agents through Hearth's gateway, compared with round robin, sticky sessions, SMG and Dynamo.
//!
//! The engines, the model and its template are real. The lengths of the prompts and the times between requests are those of
//! recorded or generated sessions, reduced so that a small machine can compute them. All gateways use the same engines without a
//! store. Hearth's gateway is then measured again with the store.

mod measured;
mod sessions;

use std::path::PathBuf;

use clap::Args;
use hearth_workload::{Figure, Goal};

use self::measured::{Answered, GatewayKind, MeasuredGateway};
use self::sessions::{InfiniteCacheTokens, ScaledSessions};
use super::engines::{EngineGroup, EngineOptions, Store};
use crate::ReportArgs;
use crate::measure::percentile;
use crate::measure::workloads::{HIT_LOSS_POINTS_MAX, LIMITED_CACHE_PERCENT, WorkloadArgs};

const SMALL_MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";
const ANSWER_TOKENS: usize = 4;
/// Subagents that start at once.
const SUBAGENTS: usize = 4;
/// Length of their instructions. The gateway does not delay requests for fewer than 1,024 common tokens.
const SUBAGENT_WORDS: usize = 1_100;

#[derive(Debug, Args)]
pub(crate) struct GatewaysArgs {
    /// The program `vllm`, in an environment with the package hearth-kv.
    #[arg(long, default_value = "vllm", value_name = "PROGRAM")]
    vllm: PathBuf,
    /// The program `hearth-gateway` [default: beside this one].
    #[arg(long, value_name = "PROGRAM")]
    gateway: Option<PathBuf>,
    /// The program `smg` (`pip install smg`). Without it, SMG is not measured.
    #[arg(long, value_name = "PROGRAM")]
    smg: Option<PathBuf>,
    /// The program `python`, in an environment with the package ai-dynamo. Without it, Dynamo is not measured.
    #[arg(long, value_name = "PROGRAM")]
    dynamo: Option<PathBuf>,
    /// Measures only Hearth's gateway, without and with the store.
    #[arg(long, conflicts_with_all = ["smg", "dynamo"])]
    no_peers: bool,
    /// The model.
    #[arg(long, default_value = SMALL_MODEL, value_name = "NAME")]
    model: String,
    /// Further option of `vllm serve`, such as `--tensor-parallel-size=2`; can be repeated.
    #[arg(long, allow_hyphen_values = true, value_name = "OPTION")]
    engine_option: Vec<String>,
    #[command(flatten)]
    workload: WorkloadArgs,
    /// Number of engines.
    #[arg(long, default_value_t = 2)]
    engines: usize,
    /// Number of sessions.
    #[arg(long, default_value_t = 16)]
    sessions: usize,
    /// Number of sessions at a time.
    #[arg(long, default_value_t = 4)]
    concurrency: usize,
    /// Number of requests of each session.
    #[arg(long, default_value_t = 6)]
    turns: usize,
    /// Average tokens of the last prompt of a session. All lengths are reduced by the same factor.
    #[arg(long, default_value_t = 600)]
    prompt_tokens: usize,
    /// Factor by which the times between an answer and the next request are shortened.
    #[arg(long, default_value_t = 5.0, value_name = "X")]
    speed: f64,
    /// Longest such time after that, in seconds.
    #[arg(long, default_value_t = 3.0)]
    gap_max_s: f64,
    /// Size of the caches of all engines together, in percent of the different tokens. The longest prompt always fits.
    #[arg(long, default_value_t = LIMITED_CACHE_PERCENT)]
    cache_percent: usize,
    #[command(flatten)]
    report: ReportArgs,
}

/// All requests through one gateway.
struct GatewayRun {
    name: String,
    answered: Vec<Answered>,
}

impl GatewayRun {
    fn first_token_s(&self, quantile: f64) -> f64 {
        let seconds: Vec<f64> = self.answered.iter().map(|answered| answered.first_token_s).collect();
        percentile(&seconds, quantile).unwrap_or_default()
    }

    fn prompt_tokens(&self) -> f64 {
        self.answered.iter().map(|answered| answered.prompt.len()).sum::<usize>() as f64
    }

    fn computed_tokens(&self) -> f64 {
        self.prompt_tokens()
            - self.answered.iter().map(|answered| answered.cached_tokens).sum::<usize>() as f64
    }

    fn hit_percent(&self) -> f64 {
        100.0 * (1.0 - self.computed_tokens() / self.prompt_tokens())
    }

    fn infinite_cache(&self) -> InfiniteCacheTokens {
        InfiniteCacheTokens::of(
            &self.answered.iter().map(|answered| &answered.prompt[..]).collect::<Vec<_>>(),
        )
    }
}

/// Runs the benchmark. Returns false if `--check` is set and a goal was missed.
pub(crate) async fn run(mut args: GatewaysArgs) -> anyhow::Result<bool> {
    if args.report.quick {
        (args.sessions, args.turns, args.prompt_tokens) = (2, 3, 200);
    }
    let sessions = ScaledSessions::new(&args)?;
    let cache_tokens = sessions.cache_tokens(args.cache_percent, args.engines);
    // Most CPUs compute the small model's own type many times slower.
    let dtype = (args.model == SMALL_MODEL).then(|| "--dtype=float32".to_owned());
    let engine_options = args.engine_option.iter().cloned().chain(dtype).collect();
    let mut options = EngineOptions::new(args.vllm.clone(), None, Some(args.model.clone()), engine_options)?;
    options.is_chat = true;
    options.has_own_cores = true;
    let mut all = if args.no_peers { Vec::new() } else { vec![GatewayKind::RoundRobin, GatewayKind::Sticky] };
    all.extend(args.smg.clone().map(GatewayKind::Smg));
    all.extend(args.dynamo.clone().map(GatewayKind::Dynamo));
    all.push(GatewayKind::Hearth);
    let (mut runs, mut subagents) = (Vec::new(), None);
    for (store, kinds) in [(Store::None, all), (Store::Hearth, vec![GatewayKind::Hearth])] {
        let group = EngineGroup::start(&options, args.engines, cache_tokens, store).await?;
        for kind in kinds {
            let name = format!(
                "{}, {}",
                kind.name(),
                if store == Store::None { "no store" } else { "with the store" }
            );
            eprintln!("{name}");
            let gateway = MeasuredGateway::open(&args, &group, kind).await?;
            runs.push(GatewayRun {
                name,
                answered: gateway.serve(&sessions, runs.len(), args.concurrency).await?,
            });
            if store == Store::Hearth {
                let one = gateway.start_subagents(1).await?;
                let all = gateway.start_subagents(SUBAGENTS).await?;
                let name = format!("{SUBAGENTS} subagents with one new prefix, computed tokens");
                subagents = Some(Figure::new(name, "", all as f64).with_peer("one subagent", one as f64));
            }
        }
    }
    let figures = figures(&runs, cache_tokens * args.engines).into_iter().chain(subagents).collect();
    args.report.conclude(figures, 0, None)
}

/// Compares the last run with the others, and both runs of Hearth with an infinite cache.
fn figures(runs: &[GatewayRun], cache_tokens: usize) -> Vec<Figure> {
    let (ours, peers) = runs.split_last().expect("Hearth is measured last");
    let mut figures = Vec::new();
    for peer in peers {
        for (percent, quantile) in [("p50", 0.5), ("p99", 0.99)] {
            let figure = Figure::new(format!("first token, {percent}"), "s", ours.first_token_s(quantile));
            let figure = figure.with_peer(&peer.name, peer.first_token_s(quantile));
            let is_other_gateway = !peer.name.starts_with(GatewayKind::Hearth.name());
            figures.push(if is_other_gateway { figure.with_goal(Goal::RatioAtMost(1.0)) } else { figure });
        }
        let figure = Figure::new("computed tokens", "", ours.computed_tokens());
        figures.push(figure.with_peer(&peer.name, peer.computed_tokens()));
        let figure = Figure::new("cached prompt tokens", "%", ours.hit_percent());
        figures.push(figure.with_peer(&peer.name, peer.hit_percent()));
    }
    for run in &runs[runs.len() - 2..] {
        let bound = 100.0 * run.infinite_cache().cached as f64 / run.prompt_tokens();
        let figure = Figure::new(format!("cached prompt tokens, {}", run.name), "%", run.hit_percent());
        figures.push(
            figure.with_peer("infinite cache", bound).with_goal(Goal::WithinOfPeer(HIT_LOSS_POINTS_MAX)),
        );
    }
    let figure = Figure::new("caches of the engines", "tokens", cache_tokens as f64);
    figures.push(figure.with_peer("different blocks", ours.infinite_cache().stored as f64));
    figures
}
