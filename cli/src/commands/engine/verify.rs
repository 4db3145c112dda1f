//! `verify`: checks that an engine stores a new prompt in Hearth, and that an engine without the prompt loads it.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use hearth_client::{CallError, Client, RouteError};
use hearth_proto::router::{Chain, LookupPrefixResponse};
use serde::Serialize;

use super::http::{Completion, HttpEngine, ListedModel};
use crate::args::{OutputFormat, SavedPrompt, VerifyArgs};
use crate::exit::ExitStatus;
use crate::output;

/// Least length of a prompt, unless the model's context is shorter. An engine may compute a shorter prompt faster than
/// it loads that prompt.
const PROMPT_TOKENS_MIN: usize = 2_048;
/// Minimum segments per prompt, unless the model's context is shorter. An engine with a draft model may omit the last
/// segment, and most of the prompt must remain.
const PROMPT_SEGMENTS_MIN: usize = 4;
/// Length of the outputs that are compared.
const OUTPUT_TOKENS: usize = 8;
/// Length of the random pattern that a prompt repeats. Models continue a pattern with confidence.
const PATTERN_TOKENS: usize = 32;
/// Timeout for a save, and for an engine's load report. It has to exceed the interval at which engines report to the router,
/// which is a second and grows with the number of engines.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// Interval at which a save or a load is polled. A save counts as complete when nothing has arrived for one interval.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const _: () = assert!(2 * POLL_INTERVAL.as_millis() < WAIT_MAX.as_millis(), "a save needs two equal lookups");

const ENGINE_FIX: &str = "check the address and the engine's log; with an API key, set --api-key";
const CONFIG_FIX: &str = "start the engine with `hearth run`, with addresses of this cluster, and \
    search its log for warnings of `hearth`";
const NO_LAYOUT_FIX: &str = "if the engine has a tenant's certificate, use that one or add --namespace. Otherwise start \
    the engine with `hearth run`, with addresses of this cluster, and search its log for warnings of `hearth`";
const CLUSTER_FIX: &str =
    "check the cluster with `hearth status`; with TLS, use the engine's or an operator's certificate";
const NO_OWN_NODE_WARNING: &str = "no node was found on the engine's host, so all its blocks cross the network; start \
    hearthd there, and in a container mount the HEARTH_SOCKET_DIR directory";

/// A step that has failed.
#[derive(Debug, Serialize)]
struct StepFailure {
    step: &'static str,
    problem: String,
    fix: &'static str,
}

impl StepFailure {
    /// Returns the failure of a step whose request to an engine has failed.
    fn of_request(step: &'static str, error: &anyhow::Error) -> Self {
        Self { step, problem: format!("{error:#}"), fix: ENGINE_FIX }
    }
}

/// What the steps have shown so far.
#[derive(Default, Serialize)]
struct Verification {
    model: String,
    prompt_tokens: usize,
    /// Time of the request that computed the prompt.
    computed_ms: u64,
    stored_tokens: u64,
    /// The nodes and tiers that have the prompt.
    stored_on: Vec<String>,
    /// Time of the request that loaded the prompt; `None` if no load was tried.
    loaded_ms: Option<u64>,
    loaded_tokens: Option<u64>,
    /// How the bytes have reached the engine, if it reports that.
    paths: Vec<String>,
    /// The value of `--resume` with which a later run proves the load.
    resume: Option<String>,
    /// A problem that makes loads slower, but does not fail a step.
    warning: Option<&'static str>,
    failure: Option<StepFailure>,
}

/// Runs `hearth verify`, which tests that an engine stores a prompt in Hearth and that an engine loads it again. Prints
/// the result of each step. The exit status is "failed" if a step fails.
pub(crate) async fn verify(
    client: &Client,
    format: OutputFormat,
    args: VerifyArgs,
) -> anyhow::Result<ExitStatus> {
    let api_key = args.api_key.as_deref();
    let first = HttpEngine::new(&args.engine, api_key)?;
    let second = match &args.second {
        Some(url) => Some(HttpEngine::new(url, api_key)?),
        None => None,
    };

    let mut result = Verification::default();
    // This process finds the same node as an engine on the same host. It cannot check another engine's host, and without the
    // sockets it cannot distinguish the local node from others.
    if first.is_on_this_host()
        && client.config().socket_dir.is_some()
        && !client.diagnostics().has_node_on_host()
    {
        result.warning = Some(NO_OWN_NODE_WARNING);
    }
    if let Err(failure) = run_steps(client, &args, &first, second.as_ref(), &mut result).await {
        result.failure = Some(failure);
    }

    if format == OutputFormat::Json {
        output::print_json(&result)?;
    } else {
        print_result(&result, &args);
    }
    Ok(if result.failure.is_some() { ExitStatus::Failed } else { ExitStatus::Done })
}

/// Makes the engine `first` compute a prompt, waits until Hearth has stored it, makes `second` (or else `first`) load it, and
/// compares the two outputs. Each step records its measurements in `result`.
///
/// With `--resume`, the prompt from an earlier run is used and not recomputed. If no engine is missing the prompt, the steps
/// stop after the save, and `result` gets the value for `--resume`.
async fn run_steps(
    client: &Client,
    args: &VerifyArgs,
    first: &HttpEngine,
    second: Option<&HttpEngine>,
    result: &mut Verification,
) -> Result<(), StepFailure> {
    let model = choose_model(first, args.model.as_deref()).await?;
    result.model = model.id;
    // vLLM registers its layout after its first step.
    warm_up(first, &result.model).await.map_err(|error| StepFailure::of_request("compute", &error))?;
    let segment_tokens = wait_for_segment_length(client, &result.model).await?;
    result.prompt_tokens = choose_prompt_length(model.max_model_len.unwrap_or(usize::MAX), segment_tokens)?;
    let seed = match args.resume {
        Some(saved) => saved.seed,
        // The keys of a new `RandomState` are random, and so is any hash.
        None => RandomState::new().hash_one(0),
    };
    let prompt = prompt_of(seed, result.prompt_tokens);

    let saved = match args.resume {
        Some(saved) => saved,
        None => {
            let computed = compute(first, &result.model, &prompt, seed).await;
            computed.map_err(|error| StepFailure::of_request("compute", &error))?
        }
    };
    result.computed_ms = saved.computed_ms;
    if let Err(mut failure) = wait_until_stored(client, &prompt, result).await {
        if args.resume.is_some() {
            failure.fix =
                "Hearth does not have the prompt of the earlier run; run the command without --resume";
        }
        return Err(failure);
    }

    // A load needs an engine without the prompt: one whose cache was reset, a second one, or a restarted one.
    if args.reset_cache {
        reset_cache(first).await?;
    } else if second.is_none() && args.resume.is_none() {
        result.resume = Some(saved.to_string());
        return Ok(());
    }
    let answer = load(client, second.unwrap_or(first), &prompt, result).await?;
    compare_answers(&answer, &saved)
}

/// Returns the engine's model with the served name `wanted`, or without a name its first model. The name of a
/// directory matches with and without a trailing slash.
async fn choose_model(engine: &HttpEngine, wanted: Option<&str>) -> Result<ListedModel, StepFailure> {
    let models = engine.models().await.map_err(|error| StepFailure::of_request("engine", &error))?;
    let mut other_names = Vec::new();
    for model in models {
        if wanted.is_none_or(|name| name.trim_end_matches('/') == model.id.trim_end_matches('/')) {
            return Ok(model);
        }
        other_names.push(model.id);
    }
    let problem = format!("{} serves only these models: {other_names:?}", engine.url());
    Err(StepFailure { step: "engine", problem, fix: "correct or omit --model" })
}

/// Waits until an engine has registered a layout for the model, and returns the segment length in tokens. If the model has
/// several layouts, the longest segment counts. Fails after [`WAIT_MAX`].
async fn wait_for_segment_length(client: &Client, model: &str) -> Result<usize, StepFailure> {
    let chain =
        Chain { model: model.to_owned(), token_ids: prompt_of(0, PATTERN_TOKENS), ..Chain::default() };
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        let answer = client.routing().lookup(chain.clone(), None).await;
        if let Ok(lookup) = &answer
            && let Some(tokens) = lookup.layouts.iter().map(|layout| layout.segment_tokens).max()
            && tokens > 0
        {
            return Ok(tokens as usize);
        }

        if Instant::now() >= deadline {
            return Err(explain_missing_save(client, answer, PATTERN_TOKENS));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the test prompt length for a model with a context window of `context_tokens`. Fails if not even one segment fits
/// along with the output.
///
/// The prompt has whole segments plus one token. An engine then resumes at the same token after a load and after a prefix
/// cache hit, so the outputs have the same rounding.
fn choose_prompt_length(context_tokens: usize, segment_tokens: usize) -> Result<usize, StepFailure> {
    let fitting_segments = context_tokens.saturating_sub(OUTPUT_TOKENS + 2) / segment_tokens;
    if fitting_segments == 0 {
        let problem =
            format!("a context of {context_tokens} tokens has no space for a segment of {segment_tokens}");
        return Err(StepFailure { step: "engine", problem, fix: "start the engine with a longer context" });
    }
    let wanted_segments = PROMPT_TOKENS_MIN.div_ceil(segment_tokens).max(PROMPT_SEGMENTS_MIN);
    Ok(wanted_segments.min(fitting_segments) * segment_tokens + 1)
}

/// Makes an engine compute a new prompt, and returns the elapsed time and a digest of the reference output. `seed` is the
/// value from which the prompt was derived.
///
/// The prompt is sent twice, and the second output is the reference. The engine then resumes from its prefix cache at the
/// same token as after a load from Hearth, so both outputs have the same rounding.
async fn compute(engine: &HttpEngine, model: &str, prompt: &[u32], seed: u64) -> anyhow::Result<SavedPrompt> {
    let computed = engine.complete(model, prompt, OUTPUT_TOKENS).await?;
    let cached = engine.complete(model, prompt, OUTPUT_TOKENS).await?;
    Ok(SavedPrompt {
        seed,
        answer_digest: digest_of(&cached.text),
        computed_ms: computed.duration.as_millis() as u64,
    })
}

/// Sends a short prompt before a request is timed, because the first request of an engine is slow.
async fn warm_up(engine: &HttpEngine, model: &str) -> anyhow::Result<()> {
    let prompt = prompt_of(0, PATTERN_TOKENS);
    engine.complete(model, &prompt, 1).await?;
    Ok(())
}

/// Waits until Hearth has more than half of the prompt, and two consecutive lookups find the same length. Records the
/// stored tokens and their nodes in `result`. Fails after [`WAIT_MAX`].
async fn wait_until_stored(
    client: &Client,
    prompt: &[u32],
    result: &mut Verification,
) -> Result<(), StepFailure> {
    let chain = Chain { model: result.model.clone(), token_ids: prompt.to_vec(), ..Chain::default() };
    let deadline = Instant::now() + WAIT_MAX;
    let mut previous_tokens = 0;
    loop {
        let answer = client.routing().lookup(chain.clone(), None).await;
        let tokens = answer.as_ref().map_or(0, stored_tokens);
        let is_complete = tokens == previous_tokens && tokens > prompt.len() as u64 / 2;
        if is_complete && let Ok(lookup) = &answer {
            result.stored_tokens = tokens;
            result.stored_on = describe_nodes(lookup);
            return Ok(());
        }

        if Instant::now() >= deadline {
            return Err(explain_missing_save(client, answer, prompt.len()));
        }
        previous_tokens = tokens;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the most specific reason why a prompt is not stored, from the last lookup response.
fn explain_missing_save(
    client: &Client,
    answer: Result<LookupPrefixResponse, RouteError>,
    prompt_tokens: usize,
) -> StepFailure {
    let lookup = match answer {
        Ok(lookup) if !lookup.layouts.is_empty() => lookup,
        Ok(_) | Err(RouteError::Unknown { .. }) => {
            let namespace = client.config().namespace_of_calls();
            let problem =
                format!("the engine has registered no layout for this model in the namespace {namespace:?}");
            return StepFailure { step: "register", problem, fix: NO_LAYOUT_FIX };
        }
        Err(error) => return StepFailure { step: "save", problem: error.to_string(), fix: CLUSTER_FIX },
    };
    if let Some(layout) = lookup.layouts.iter().find(|layout| !layout.problem.is_empty()) {
        let problem = format!("the router cannot find the blocks of this model: {}", layout.problem);
        return StepFailure { step: "register", problem, fix: CONFIG_FIX };
    }
    StepFailure {
        step: "save",
        problem: format!(
            "{} of {prompt_tokens} tokens are stored after {WAIT_MAX:?}",
            stored_tokens(&lookup)
        ),
        fix: "run `hearth doctor`, which states why an engine serves without Hearth or saves nothing. An engine with the \
              role decode stores nothing",
    }
}

async fn reset_cache(engine: &HttpEngine) -> Result<(), StepFailure> {
    let fix =
        "start vLLM with VLLM_SERVER_DEV_MODE=1, or use --second, or restart the engine and use --resume";
    engine.reset_cache().await.map_err(|error| StepFailure {
        step: "reset",
        problem: format!("{error:#}"),
        fix,
    })
}

/// Sends the prompt to an engine that has not cached it, and returns the response. Waits until the router's counters show
/// that the engine has loaded the prompt from Hearth, and records the measurements in `result`. Fails if less than half of
/// the stored tokens were loaded.
async fn load(
    client: &Client,
    engine: &HttpEngine,
    prompt: &[u32],
    result: &mut Verification,
) -> Result<Completion, StepFailure> {
    warm_up(engine, &result.model).await.map_err(|error| StepFailure::of_request("load", &error))?;
    let total_before = tokens_from_hearth(client, &result.model).await?;
    let bytes_before = engine.loaded_bytes().await;
    let answer = engine.complete(&result.model, prompt, OUTPUT_TOKENS).await;
    let answer = answer.map_err(|error| StepFailure::of_request("load", &error))?;

    // The router's total includes other engines' loads, so two checks attribute its growth to this engine. The growth counts
    // only up to the cached tokens that this engine reports in its response. If this engine has its own loaded-byte counters,
    // one of them must have grown too.
    let loaded_tokens_max = answer.cached_tokens.unwrap_or(u64::MAX).min(result.stored_tokens);
    let has_own_counters = !bytes_before.is_empty();
    let deadline = Instant::now() + WAIT_MAX;
    let mut loaded_tokens = 0;
    while loaded_tokens < loaded_tokens_max / 2 && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        let bytes_after = engine.loaded_bytes().await;
        result.paths = used_paths(&bytes_before, bytes_after);
        if has_own_counters && result.paths.is_empty() {
            continue;
        }
        let total_after = tokens_from_hearth(client, &result.model).await?;
        loaded_tokens = total_after.saturating_sub(total_before).min(loaded_tokens_max);
    }

    if loaded_tokens < result.stored_tokens / 2 {
        return Err(StepFailure {
            step: "load",
            problem: format!(
                "{} has loaded {loaded_tokens} of {} stored tokens",
                engine.url(),
                result.stored_tokens
            ),
            fix: "search that engine's log for warnings of `hearth`: engines with different weights or settings share no \
                  blocks, and the log names the difference. An engine also loads nothing that is still in its own GPU or \
                  host memory, or that it computes faster",
        });
    }
    result.loaded_ms = Some(answer.duration.as_millis() as u64);
    result.loaded_tokens = Some(loaded_tokens);
    Ok(answer)
}

/// Checks that the output after a load matches the output of the engine that computed the prompt (INV-SAME).
fn compare_answers(answer: &Completion, saved: &SavedPrompt) -> Result<(), StepFailure> {
    if digest_of(&answer.text) == saved.answer_digest {
        return Ok(());
    }
    Err(StepFailure {
        step: "compare",
        problem: format!(
            "the answer {:?} differs from that of the engine that computed the prompt",
            answer.text
        ),
        fix: "run the command again, because engines on GPUs round differently in different batches. If the answers \
              always differ, stop using Hearth with these engines, and report the bug",
    })
}

/// Returns the tokens that all engines of a model in the client's namespace have loaded from Hearth.
async fn tokens_from_hearth(client: &Client, model: &str) -> Result<u64, StepFailure> {
    let failure =
        |error: CallError| StepFailure { step: "load", problem: error.to_string(), fix: CLUSTER_FIX };
    // The tokens of an engine are counted under its first served name.
    let layouts = client.engines().layouts(model).await.map_err(failure)?;
    let first_names: Vec<_> = layouts.iter().filter_map(|layout| layout.models.first()).collect();
    let served_models = client.engines().served_models().await.map_err(failure)?;
    let namespace = client.config().namespace_of_calls();
    let matching = served_models
        .iter()
        .filter(|served| first_names.contains(&&served.name) && served.namespace == namespace);
    Ok(matching.map(|served| served.tokens.unwrap_or_default().hearth).sum())
}

/// Returns the transfer paths, such as `shm`, over which an engine has loaded bytes between two readings of its counters.
fn used_paths(before: &BTreeMap<String, u64>, after: BTreeMap<String, u64>) -> Vec<String> {
    let mut paths = Vec::new();
    for (path, bytes_after) in after {
        let bytes_before = before.get(&path).copied().unwrap_or(0);
        if bytes_after > bytes_before {
            paths.push(path);
        }
    }
    paths
}

/// Returns the length in tokens of the prefix that the nodes have together, on any tier.
fn stored_tokens(lookup: &LookupPrefixResponse) -> u64 {
    let Some(cluster) = lookup.cluster else { return 0 };
    u64::from(cluster.disk_blocks) * u64::from(lookup.block_size)
}

/// Names the nodes that have blocks of the prompt. The tier is "memory" only if the whole prefix is in memory.
fn describe_nodes(lookup: &LookupPrefixResponse) -> Vec<String> {
    let is_in_memory = lookup.cluster.is_some_and(|cluster| cluster.host_blocks == cluster.disk_blocks);
    let tier = if is_in_memory { "memory" } else { "disk" };
    lookup.nodes.iter().map(|node| format!("{} ({tier})", node.name)).collect()
}

/// Returns a prompt of `tokens` tokens that repeats a pattern, which is derived from `seed`.
fn prompt_of(seed: u64, tokens: usize) -> Vec<u32> {
    let random_bytes: [u8; PATTERN_TOKENS] = *blake3::hash(&seed.to_le_bytes()).as_bytes();
    // Every vocabulary has the token ids from 32 to 91, usually for single characters.
    let pattern = random_bytes.map(|byte| 32 + u32::from(byte % 60));
    pattern.into_iter().cycle().take(tokens).collect()
}

fn digest_of(answer: &str) -> u64 {
    let digest = blake3::hash(answer.as_bytes());
    let first_bytes = digest.as_bytes().first_chunk().expect("a digest has 32 bytes");
    u64::from_le_bytes(*first_bytes)
}

/// Prints a line for each step that has succeeded, and then the failure or the conclusion.
fn print_result(result: &Verification, args: &VerifyArgs) {
    if result.computed_ms > 0 {
        let Verification { model, prompt_tokens, computed_ms, .. } = result;
        let engine = &args.engine;
        print_step("computed", &format!("{prompt_tokens} tokens of {model} on {engine} in {computed_ms} ms"));
    }
    if result.stored_tokens > 0 {
        print_step("stored", &format!("{} tokens on {}", result.stored_tokens, result.stored_on.join(", ")));
    }
    if let Some(tokens) = result.loaded_tokens
        && let Some(loaded_ms) = result.loaded_ms
    {
        let engine = args.second.as_ref().unwrap_or(&args.engine);
        print_step("loaded", &format!("{tokens} tokens on {engine} in {loaded_ms} ms"));
        if !result.paths.is_empty() {
            print_step("path", &result.paths.join(", "));
        }
    }

    if let Some(warning) = result.warning {
        print_step("warning", warning);
    }
    if let Some(StepFailure { step, problem, fix }) = &result.failure {
        print_step("FAILED", &format!("step {step}: {problem}"));
        print_step("fix", fix);
    } else if let Some(resume) = &result.resume {
        output::print_line(format_args!(
            "The save works. To prove the load, use --second or --reset-cache, or restart the engine and add --resume {resume}"
        ));
    } else {
        print_step("compared", "the answers are equal");
    }
}

fn print_step(label: &str, text: &str) {
    output::print_line(format_args!("{label:<10}{text}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prompt_has_whole_segments_of_any_length_that_fit_into_the_context() {
        for (context_tokens, segment_tokens, expected) in [
            (usize::MAX, 1, Some(2_049)),
            (usize::MAX, 256, Some(2_049)),
            (usize::MAX, 240, Some(9 * 240 + 1)),
            (262_144, 2_112, Some(4 * 2_112 + 1)),
            (32_768, 12_288, Some(2 * 12_288 + 1)),
            (1_024, 256, Some(3 * 256 + 1)),
            (2_048, 2_112, None),
        ] {
            let length = choose_prompt_length(context_tokens, segment_tokens).ok();
            assert_eq!(length, expected, "segments of {segment_tokens} in {context_tokens} tokens");
        }
    }
}
