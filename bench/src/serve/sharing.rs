//! Single prompts under special conditions: requested by all engines at once, from a slow store, and after a tool call.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use hearth_proto::AckLevel;
use hearth_tests::blocks::{chain, put_all};
use hearth_workload::{Figure, Goal};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use super::engines::{EngineGroup, EngineOptions, Served, Store};
use crate::measure::percentile;

const SHARING_ENGINES: usize = 4;
const PROMPT_TOKENS: usize = 4_000;
/// The cache of an engine has space for all prompts of a part.
const CACHE_TOKENS: usize = 16_000;
/// Lengths of the prompts with which an engine measures its speed.
const WARMUP_TOKENS: [usize; 2] = [THROTTLED_TOKENS, PROMPT_TOKENS];
/// Pairs of requests with and without a store, for each kind of prompt.
const PAIRS: usize = 20;
const THROTTLED_TOKENS: usize = 1_000;
/// A throttled store runs for one of this many milliseconds.
const THROTTLE: u64 = 100;
/// Goal for a request with the throttled store, compared with one without a store.
const THROTTLED_GOAL: f64 = 1.03;
const TOOL_SECONDS: [u64; 3] = [2, 10, 30];
const JUNK_BLOCK_BYTES: usize = 1 << 20;
/// More than the memory of a node.
const JUNK_BLOCKS: usize = 600;
/// The tokens of prompts. Lower ids have special meanings.
const TOKEN_IDS: std::ops::Range<u32> = 3..8_000;

fn random_tokens(rng: &mut impl Rng, len: usize) -> Vec<u32> {
    (0..len).map(|_| rng.random_range(TOKEN_IDS)).collect()
}

async fn start_warm(options: &EngineOptions, engines: usize, store: Store) -> anyhow::Result<EngineGroup> {
    let group = EngineGroup::start(options, engines, CACHE_TOKENS, store).await?;
    for engine in 0..engines {
        for (index, tokens) in WARMUP_TOKENS.into_iter().enumerate() {
            let mut rng = ChaCha8Rng::seed_from_u64((engine * WARMUP_TOKENS.len() + index) as u64);
            group.serve(engine, &random_tokens(&mut rng, tokens), Value::Null).await?;
        }
    }
    Ok(group)
}

/// Measures four engines that receive the same new prompt at once.
pub(super) async fn measure_shared_prompt(options: &EngineOptions) -> anyhow::Result<Vec<Figure>> {
    let prompt = random_tokens(&mut ChaCha8Rng::seed_from_u64(1_000), PROMPT_TOKENS);
    let mut results: Vec<Vec<Served>> = Vec::new();
    for store in [Store::None, Store::Hearth] {
        let group = start_warm(options, SHARING_ENGINES, store).await?;
        results.push(
            try_join_all((0..SHARING_ENGINES).map(|engine| group.serve(engine, &prompt, Value::Null)))
                .await?,
        );
    }
    let computed = |served: &[Served]| served.iter().map(|one| one.computed_tokens).sum::<usize>() as f64;
    let slowest = |served: &[Served]| served.iter().map(|one| one.first_token_s).fold(0.0, f64::max);
    let (peer, ours) = (&results[0], &results[1]);
    let name = "four engines without a store";
    Ok(vec![
        Figure::new("same prompt on four engines, computed", "tokens", computed(ours))
            .with_peer("one engine", PROMPT_TOKENS as f64)
            .with_goal(Goal::RatioAtMost(1.1)),
        Figure::new("same prompt on four engines, last first token", "s", slowest(ours))
            .with_peer(name, slowest(peer))
            .with_goal(Goal::RatioAtMost(1.0)),
    ])
}

/// Measures an engine whose store runs at 1% of its speed, in turns with one without a store.
pub(super) async fn measure_throttled_store(options: &EngineOptions) -> anyhow::Result<Vec<Figure>> {
    let (ours, plain) =
        (start_warm(options, 1, Store::Hearth).await?, start_warm(options, 1, Store::None).await?);
    let prompts: Vec<Vec<u32>> = (0..2 * PAIRS as u64)
        .map(|pair| random_tokens(&mut ChaCha8Rng::seed_from_u64(2_000 + pair), THROTTLED_TOKENS))
        .collect();
    // Every second prompt is stored, and all are missing in the engines.
    for prompt in prompts.iter().step_by(2) {
        ours.serve(0, prompt, Value::Null).await?;
    }
    ours.clear_cache(0).await?;
    let throttle = async {
        loop {
            let step = |act: fn(&hearth_tests::NodeProcess) -> anyhow::Result<()>| {
                ours.cluster.nodes.iter().try_for_each(act)
            };
            step(hearth_tests::NodeProcess::pause)?;
            tokio::time::sleep(Duration::from_millis(THROTTLE - 1)).await;
            step(hearth_tests::NodeProcess::resume)?;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let measure = async {
        let mut ratios = [Vec::new(), Vec::new()];
        for (index, prompt) in prompts.iter().enumerate() {
            let mut seconds = [0.0; 2];
            for side in [index / 2 % 2, 1 - index / 2 % 2] {
                let group = [&ours, &plain][side];
                seconds[side] = group.serve(0, prompt, Value::Null).await?.first_token_s;
            }
            ratios[index % 2].push(seconds[0] / seconds[1]);
        }
        anyhow::Ok(ratios)
    };
    let ratios: [Vec<f64>; 2] = tokio::select! {
        stopped = throttle => { let never: anyhow::Result<()> = stopped; never?; Default::default() }
        ratios = measure => ratios?,
    };
    let figures = ["stored prompt", "new prompt"].iter().zip(&ratios).map(|(kind, ratios)| {
        let quantile = |share| percentile(ratios, share).unwrap_or_default();
        // The confidence interval of a median of 20 values, at 95%, ends at the 6th and the 15th.
        let (low, high) = (quantile(0.29), quantile(0.71));
        let name = format!("{kind} with a store at 1%, median of {PAIRS} (95%: {low:.2} to {high:.2})");
        Figure::new(name, "", quantile(0.5))
            .with_peer("no store", 1.0)
            .with_goal(Goal::RatioAtMost(THROTTLED_GOAL))
    });
    Ok(figures.collect())
}

/// Measures a session that continues after a tool call, during which its blocks were evicted to disk.
pub(super) async fn measure_prefetch(options: &EngineOptions) -> anyhow::Result<Vec<Figure>> {
    let group = start_warm(options, 1, Store::Hearth).await?;
    let node = group.cluster.client(0).await?;
    let mut figures = Vec::new();
    for (index, tool_s) in TOOL_SECONDS.into_iter().enumerate() {
        let mut seconds = Vec::new();
        for (variant, (is_evicted, is_prefetched)) in
            [(false, false), (true, false), (true, true)].into_iter().enumerate()
        {
            let seed = 3_000 + 10 * index as u64 + variant as u64;
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let mut prompt = random_tokens(&mut rng, PROMPT_TOKENS);
            // The tool usually takes as long as before, so the blocks are requested at half of this time.
            let hints = json!({"protocol_version": "1.0", "message_id": seed.to_string(), "actions": [{
                "action_id": "1", "action_type": "kv.prefetch", "action_version": "1.0",
                "payload": {"delay_ms": 500 * tool_s},
            }]});
            group.serve(0, &prompt, if is_prefetched { hints } else { Value::Null }).await?;
            let returns = Instant::now() + Duration::from_secs(tool_s);
            if is_evicted {
                put_all(&node, &chain(seed, JUNK_BLOCKS), JUNK_BLOCK_BYTES, AckLevel::Host).await?;
            }
            group.clear_cache(0).await?;
            tokio::time::sleep_until(returns.into()).await;
            prompt.extend(random_tokens(&mut rng, 100));
            seconds.push(group.serve(0, &prompt, Value::Null).await?.first_token_s);
        }
        let name = format!("first token after a tool call of {tool_s} s, evicted to disk");
        figures.push(
            Figure::new(format!("{name}, prefetched"), "s", seconds[2]).with_peer("in memory", seconds[0]),
        );
        figures.push(
            Figure::new(format!("{name}, not prefetched"), "s", seconds[1])
                .with_peer("in memory", seconds[0]),
        );
    }
    Ok(figures)
}
