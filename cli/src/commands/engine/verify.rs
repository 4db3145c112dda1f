//! `verify`: proves that an engine stores a new prompt in Hearth, and that an engine which lacks it loads it.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use hearth_client::{Client, RouteError};
use hearth_proto::router::{Chain, LookupPrefixResponse};
use serde::Serialize;

use super::http::{Completion, HttpEngine};
use crate::args::{OutputFormat, SavedPrompt, VerifyArgs};
use crate::exit::ExitStatus;
use crate::output;

/// Length of a prompt, unless the model's context is shorter: eight usual segments and one token. An engine then
/// continues at the same token after a load and after a hit in its own cache, so the answers have the same rounding.
const PROMPT_TOKENS: usize = 8 * SEGMENT_TOKENS + 1;
const SEGMENT_TOKENS: usize = 256;
const OUTPUT_TOKENS: usize = 8;
/// Length of the random pattern that a prompt repeats. Models continue a pattern with confidence.
const PATTERN_TOKENS: usize = 32;
/// Longest wait for a save, and for the report of an engine.
const WAIT_MAX: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const ENGINE_FIX: &str = "check the address and the engine's log; with an API key, set --api-key";
const CONFIG_FIX: &str = "start the engine with the flags of `hearth engine-config`, with addresses of this cluster, and \
    search its log for warnings of `hearth`";
const CLUSTER_FIX: &str =
    "check the cluster with `hearth status`; with TLS, use a certificate of a reader or an operator";

/// A step that has failed.
#[derive(Debug, Serialize)]
struct StepFailure {
    step: &'static str,
    problem: String,
    fix: &'static str,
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
    failure: Option<StepFailure>,
}

/// Runs the steps, and prints what each has shown.
pub(crate) async fn verify(
    client: &Client,
    format: OutputFormat,
    args: VerifyArgs,
) -> anyhow::Result<ExitStatus> {
    let first = HttpEngine::new(&args.engine, args.api_key.as_deref())?;
    let second = args.second.as_ref().map(|url| HttpEngine::new(url, args.api_key.as_deref())).transpose()?;
    let mut result = Verification::default();
    result.failure = run_steps(client, &args, &first, second.as_ref(), &mut result).await.err();
    if format == OutputFormat::Json {
        output::print_json(&result)?;
    } else {
        print_result(&result, &args);
    }
    Ok(if result.failure.is_some() { ExitStatus::Failed } else { ExitStatus::Done })
}

async fn run_steps(
    client: &Client,
    args: &VerifyArgs,
    first: &HttpEngine,
    second: Option<&HttpEngine>,
    result: &mut Verification,
) -> Result<(), StepFailure> {
    let context_tokens = choose_model(first, args.model.as_deref(), result).await?;
    let segments = context_tokens.saturating_sub(OUTPUT_TOKENS + 2) / SEGMENT_TOKENS;
    if segments == 0 {
        let problem =
            format!("a context of {context_tokens} tokens has no space for a segment of {SEGMENT_TOKENS}");
        return Err(StepFailure { step: "engine", problem, fix: "start the engine with a longer context" });
    }
    result.prompt_tokens = PROMPT_TOKENS.min(segments.saturating_mul(SEGMENT_TOKENS).saturating_add(1));
    let seed = args.resume.map_or_else(|| RandomState::new().hash_one(0), |saved| saved.seed);
    let prompt = prompt_of(seed, result.prompt_tokens);

    let saved = match args.resume {
        Some(saved) => saved,
        None => compute(first, &result.model, &prompt, seed).await?,
    };
    result.computed_ms = saved.computed_ms;
    if let Err(mut failure) = wait_until_stored(client, &prompt, result).await {
        if args.resume.is_some() {
            failure.fix =
                "Hearth does not have the prompt of the earlier run; run the command without --resume";
        }
        return Err(failure);
    }

    if args.reset_cache {
        let fix =
            "start vLLM with VLLM_SERVER_DEV_MODE=1, or use --second, or restart the engine and use --resume";
        first.reset_cache().await.map_err(failure("reset", fix))?;
    } else if second.is_none() && args.resume.is_none() {
        result.resume = Some(saved.to_string());
        return Ok(());
    }
    let answer = load(client, second.unwrap_or(first), &prompt, result).await?;
    if digest_of(&answer.text) != saved.answer_digest {
        return Err(StepFailure {
            step: "compare",
            problem: format!(
                "the answer {:?} differs from that of the engine that computed the prompt",
                answer.text
            ),
            fix: "run the command again, because engines on GPUs round differently in different batches. If the answers \
                  always differ, stop using Hearth with these engines, and report the bug",
        });
    }
    Ok(())
}

/// Sets the served name, and returns the length of the model's context.
async fn choose_model(
    engine: &HttpEngine,
    wanted: Option<&str>,
    result: &mut Verification,
) -> Result<usize, StepFailure> {
    let models = engine.models().await.map_err(failure("engine", ENGINE_FIX))?;
    let Some(model) = models.iter().find(|model| wanted.is_none_or(|wanted| wanted == model.id)) else {
        let names: Vec<&str> = models.iter().map(|model| model.id.as_str()).collect();
        let problem = format!("{} serves only these models: {names:?}", engine.url());
        return Err(StepFailure { step: "engine", problem, fix: "correct or omit --model" });
    };
    result.model.clone_from(&model.id);
    Ok(model.max_model_len.unwrap_or(usize::MAX))
}

/// Lets an engine compute a new prompt. The answer to compare is the second one, which comes from the engine's own cache.
async fn compute(
    engine: &HttpEngine,
    model: &str,
    prompt: &[u32],
    seed: u64,
) -> Result<SavedPrompt, StepFailure> {
    let answers = async {
        warm_up(engine, model).await?;
        let computed = engine.complete(model, prompt, OUTPUT_TOKENS).await?;
        anyhow::Ok((computed, engine.complete(model, prompt, OUTPUT_TOKENS).await?))
    };
    let (computed, cached) = answers.await.map_err(failure("compute", ENGINE_FIX))?;
    Ok(SavedPrompt {
        seed,
        answer_digest: digest_of(&cached.text),
        computed_ms: computed.duration.as_millis() as u64,
    })
}

/// Sends a short prompt, because the first request of an engine is slow.
async fn warm_up(engine: &HttpEngine, model: &str) -> anyhow::Result<()> {
    engine.complete(model, &prompt_of(0, PATTERN_TOKENS), 1).await.map(drop)
}

/// Waits until the directory has most of the prompt, and no more of it arrives.
async fn wait_until_stored(
    client: &Client,
    prompt: &[u32],
    result: &mut Verification,
) -> Result<(), StepFailure> {
    let chain = Chain { model: result.model.clone(), token_ids: prompt.to_vec(), ..Chain::default() };
    let deadline = Instant::now() + WAIT_MAX;
    let mut previous_tokens = 0;
    loop {
        let found = client.routing().lookup(chain.clone(), None).await;
        let tokens = found.as_ref().map_or(0, stored_tokens);
        if let Ok(found) = &found
            && tokens == previous_tokens
            && tokens > prompt.len() as u64 / 2
        {
            result.stored_tokens = tokens;
            result.stored_on = describe_nodes(found);
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(explain_missing_save(found, prompt.len()));
        }
        previous_tokens = tokens;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn explain_missing_save(
    found: Result<LookupPrefixResponse, RouteError>,
    prompt_tokens: usize,
) -> StepFailure {
    let unregistered = || {
        StepFailure {
        step: "register",
        problem: "the engine has registered no layout for this model in the default namespace; vLLM registers only its first \
                  served name".into(),
        fix: CONFIG_FIX,
    }
    };
    let found = match found {
        Ok(found) => found,
        Err(RouteError::Unknown { .. }) => return unregistered(),
        Err(error) => return StepFailure { step: "save", problem: error.to_string(), fix: CLUSTER_FIX },
    };
    if found.layouts.is_empty() {
        return unregistered();
    }
    if let Some(layout) = found.layouts.iter().find(|layout| !layout.problem.is_empty()) {
        let problem = format!("the router cannot find the blocks of this model: {}", layout.problem);
        return StepFailure { step: "register", problem, fix: CONFIG_FIX };
    }
    StepFailure {
        step: "save",
        problem: format!("{} of {prompt_tokens} tokens are stored after {WAIT_MAX:?}", stored_tokens(&found)),
        fix: "search the engine's log for warnings of `hearth`, and `hearth status` for findings. An engine with the role \
              decode stores nothing",
    }
}

/// Sends the prompt to an engine that lacks it, and waits until the engine has reported the load.
async fn load(
    client: &Client,
    engine: &HttpEngine,
    prompt: &[u32],
    result: &mut Verification,
) -> Result<Completion, StepFailure> {
    warm_up(engine, &result.model).await.map_err(failure("load", ENGINE_FIX))?;
    let tokens_before = tokens_from_hearth(client, &result.model).await?;
    let bytes_before = engine.loaded_bytes().await;
    let answer =
        engine.complete(&result.model, prompt, OUTPUT_TOKENS).await.map_err(failure("load", ENGINE_FIX))?;

    // The total includes the loads of other engines. The engine's own figures limit it, if it has any.
    let deadline = Instant::now() + WAIT_MAX;
    let tokens_max = answer.cached_tokens.unwrap_or(u64::MAX).min(result.stored_tokens);
    let mut tokens = 0;
    while tokens < tokens_max / 2 && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        result.paths = used_paths(&bytes_before, engine.loaded_bytes().await);
        if bytes_before.is_empty() || !result.paths.is_empty() {
            let total = tokens_from_hearth(client, &result.model).await?;
            tokens = total.saturating_sub(tokens_before).min(tokens_max);
        }
    }
    if tokens < result.stored_tokens / 2 {
        return Err(StepFailure {
            step: "load",
            problem: format!(
                "{} has loaded {tokens} of {} stored tokens",
                engine.url(),
                result.stored_tokens
            ),
            fix: "search that engine's log for warnings of `hearth`: engines with different weights or settings share no \
                  blocks, and the log names the difference. An engine also loads nothing that is still in its own GPU or \
                  host memory, or that it computes faster",
        });
    }
    result.loaded_ms = Some(answer.duration.as_millis() as u64);
    result.loaded_tokens = Some(tokens);
    Ok(answer)
}

/// Returns the tokens that all engines of a model have loaded.
async fn tokens_from_hearth(client: &Client, model: &str) -> Result<u64, StepFailure> {
    let failed = |error: hearth_client::CallError| StepFailure {
        step: "load",
        problem: error.to_string(),
        fix: CLUSTER_FIX,
    };
    let models = client.served_models().await.map_err(failed)?;
    Ok(models
        .iter()
        .filter(|served| served.name == model && served.namespace == "default")
        .filter_map(|model| model.tokens)
        .map(|tokens| tokens.hearth)
        .sum())
}

fn used_paths(before: &BTreeMap<String, u64>, after: BTreeMap<String, u64>) -> Vec<String> {
    let has_grown = |(path, bytes): &(String, u64)| *bytes > before.get(path).copied().unwrap_or(0);
    after.into_iter().filter(has_grown).map(|(path, _)| path).collect()
}

fn stored_tokens(found: &LookupPrefixResponse) -> u64 {
    found.cluster.map_or(0, |cluster| u64::from(cluster.disk_blocks) * u64::from(found.block_size))
}

fn describe_nodes(found: &LookupPrefixResponse) -> Vec<String> {
    let is_in_memory = found.cluster.is_some_and(|cluster| cluster.host_blocks == cluster.disk_blocks);
    let tier = if is_in_memory { "memory" } else { "disk" };
    found.nodes.iter().map(|node| format!("{} ({tier})", node.name)).collect()
}

/// Returns a prompt that repeats a random pattern. Every vocabulary has these token ids, usually for single characters.
fn prompt_of(seed: u64, tokens: usize) -> Vec<u32> {
    let pattern: [u8; PATTERN_TOKENS] = *blake3::hash(&seed.to_le_bytes()).as_bytes();
    pattern.iter().cycle().take(tokens).map(|byte| 32 + u32::from(byte % 60)).collect()
}

fn digest_of(answer: &str) -> u64 {
    u64::from_le_bytes(
        *blake3::hash(answer.as_bytes()).as_bytes().first_chunk().expect("a digest has 32 bytes"),
    )
}

/// Returns a function that turns an error into the failure of a step.
fn failure(step: &'static str, fix: &'static str) -> impl Fn(anyhow::Error) -> StepFailure {
    move |error| StepFailure { step, problem: format!("{error:#}"), fix }
}

fn print_result(result: &Verification, args: &VerifyArgs) {
    let print = |label: &str, text: String| output::print_line(format_args!("{label:<10}{text}"));
    if result.computed_ms > 0 {
        let Verification { model, prompt_tokens, computed_ms, .. } = result;
        print(
            "computed",
            format!("{prompt_tokens} tokens of {model} on {} in {computed_ms} ms", args.engine),
        );
    }
    if result.stored_tokens > 0 {
        print("stored", format!("{} tokens on {}", result.stored_tokens, result.stored_on.join(", ")));
    }
    if let (Some(tokens), Some(loaded_ms)) = (result.loaded_tokens, result.loaded_ms) {
        let engine = args.second.as_ref().unwrap_or(&args.engine);
        print("loaded", format!("{tokens} tokens on {engine} in {loaded_ms} ms"));
        if !result.paths.is_empty() {
            print("path", result.paths.join(", "));
        }
    }
    match (&result.failure, &result.resume) {
        (Some(StepFailure { step, problem, fix }), _) => {
            print("FAILED", format!("step {step}: {problem}"));
            print("fix", (*fix).to_owned());
        }
        (None, Some(resume)) => output::print_line(format_args!(
            "The save works. To prove the load, use --second or --reset-cache, or restart the engine and add --resume {resume}"
        )),
        (None, None) => print("compared", "the answers are equal".to_owned()),
    }
}
