//! An engine's data-parallel ranks, cache size and utilization, which vLLM and SGLang report differently.
//!
//! *Source*: `/kv_event_sources` and the metric `cache_config_info` in vLLM 0.32; `/server_info` and `/v1/loads` in SGLang
//! 0.5.23.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hearth_proto::router::WorkerLoad;
use hearth_router::queue::QUEUED_REQUESTS_MIN;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::{Engine, EngineRank};

/// Maximum ranks per engine.
const RANKS_MAX: usize = 1_024;
/// No rank has a queue of this length. Such a report is ignored, because it would limit an engine that may be idle.
const ABSURD_QUEUE_REQUESTS: u64 = 1 << 20;
pub(super) const TOOL_PARSER_ADVICE: &str = "the engine has no tool call parser, so agents cannot use it; start it with \
    --tool-call-parser NAME, and vLLM also with --enable-auto-tool-choice";

/// The engine settings that requests to it depend on.
#[derive(Debug, Default, Clone, Copy)]
pub struct EngineTraits {
    /// Whether the engine is SGLang. Other engines are treated as vLLM.
    pub is_sglang: bool,
    /// Whether the engine has Hearth's adapter.
    pub has_adapter: bool,
    /// The sign of a `priority` that the engine serves first: 0 if it ignores priorities; `None` if it does not report this.
    pub priority_sign: Option<i64>,
    /// Bytes that a token occupies in Hearth. Hearth's connector reports them after the engine's first request.
    pub token_bytes: Option<u64>,
    /// Tokens in a block of the engine.
    pub block_tokens: Option<u32>,
    /// The size of the engine's steps.
    pub step: StepLimits,
}

/// A rank's per-step limits, as far as the engine reports them. vLLM does so only with Hearth's adapter.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct StepLimits {
    /// The tokens of all requests.
    pub tokens: Option<u32>,
    /// The requests.
    pub requests: Option<u32>,
    /// The tokens of one prompt.
    pub prompt_tokens: Option<u32>,
}

/// What an engine reports about itself.
#[derive(Debug, Default)]
pub struct EngineDescription {
    /// Tokens in a block of its KV events.
    pub block_tokens: Option<u32>,
    /// KV cache capacity per rank, in tokens.
    cache_tokens: Option<u32>,
    /// The tokenizer's directory or model hub name, if the model list does not have it.
    pub tokenizer: Option<String>,
    /// The id under which Hearth's adapter reports each rank; empty for an engine without the adapter.
    pub engine_ids: BTreeMap<u32, String>,
    /// Request counts per rank, if vLLM's metrics have them.
    pub loads: BTreeMap<u32, WorkerLoad>,
    /// The numbers of the ranks in ascending order. They start above 0 if other servers have the lower ones.
    pub ranks: Vec<u32>,
    traits: EngineTraits,
    /// Whether the engine is known to have no parser for tool calls.
    lacks_tool_parser: bool,
    /// Whether the engine has been put to sleep. It then accepts requests, and computes none.
    is_asleep: bool,
}

#[derive(Deserialize)]
struct SglangInfo {
    tokenizer_path: Option<String>,
    dp_size: Option<u16>,
    attn_dp_size: Option<u16>,
    max_total_num_tokens: Option<u32>,
    /// If true, the cache capacity is a multiple of `max_total_num_tokens`.
    enable_kv_cache_sharding: Option<bool>,
    kv_events: Option<SglangEvents>,
    page_size: Option<u32>,
    /// -1 if prompts are not divided.
    chunked_prefill_size: Option<i64>,
    max_running_requests: Option<u32>,
    tool_call_parser: Option<String>,
    enable_priority_scheduling: Option<bool>,
    schedule_low_priority_values_first: Option<bool>,
    #[serde(default)]
    internal_states: Vec<SglangRankState>,
}

#[derive(Deserialize)]
struct SglangEvents {
    block_size: u32,
}

#[derive(Deserialize)]
struct SglangRankState {
    /// Added by Hearth's adapter.
    hearth: Option<AdapterNames>,
}

#[derive(Deserialize)]
struct AdapterNames {
    engine_id: String,
    dp_rank: u32,
}

/// One SGLang rank's utilization.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct SglangUtilization {
    dp_rank: u32,
    num_waiting_reqs: u64,
    num_used_tokens: u64,
    total_prefill_uncached_tokens: u64,
}

impl SglangUtilization {
    /// Returns the rank's token counts as a text. The health check compares two such texts to find out whether the rank
    /// has computed in between.
    pub(super) fn describe_work(&self) -> String {
        format!("{} {};", self.num_used_tokens, self.total_prefill_uncached_tokens)
    }
}

impl Engine {
    /// Requests the engine's description, and stores its ranks, its traits and whether it sleeps for later requests.
    ///
    /// Call [`models`](Self::models) first, because the model list shows whether the engine is SGLang or vLLM.
    ///
    /// # Errors
    /// The engine does not respond, or its response is invalid.
    pub async fn describe(&self) -> anyhow::Result<EngineDescription> {
        let is_sglang = self.lists_sglang_models();
        let description =
            if is_sglang { self.describe_sglang().await? } else { self.describe_vllm().await? };
        if description.lacks_tool_parser {
            self.advise(TOOL_PARSER_ADVICE);
        }

        let mut state = self.state();
        state.ranks.clone_from(&description.ranks);
        state.health.is_asleep = description.is_asleep;
        state.traits = EngineTraits {
            is_sglang,
            has_adapter: !description.engine_ids.is_empty(),
            block_tokens: description.block_tokens,
            ..description.traits
        };
        Ok(description)
    }

    /// Returns how many requests are waiting for capacity on each rank. The number is 0 if the engine does not report it, and
    /// an engine with few requests from this gateway is not queried.
    pub async fn read_queues(self: &Arc<Self>) -> Vec<(EngineRank, usize)> {
        let waiting = if self.request_count() < QUEUED_REQUESTS_MIN {
            BTreeMap::new()
        } else if self.lists_sglang_models() {
            let loads = self.read_sglang_loads().await.unwrap_or_default();
            loads.iter().map(|load| (load.dp_rank, load.num_waiting_reqs)).collect()
        } else {
            vllm_queues(&self.get_if_served("/metrics").await.ok().flatten().unwrap_or_default())
        };
        let numbers = self.state().ranks.clone();
        let waiting_in = |index: usize| {
            let reported = waiting.get(numbers.get(index).unwrap_or(&0)).copied();
            reported.filter(|requests| *requests < ABSURD_QUEUE_REQUESTS).unwrap_or(0)
        };
        EngineRank::all(self).enumerate().map(|(index, rank)| (rank, waiting_in(index) as usize)).collect()
    }

    /// Requests the description of an SGLang engine. An engine without the path `/server_info` gets the defaults.
    async fn describe_sglang(&self) -> anyhow::Result<EngineDescription> {
        let info = self.get_if_served("/server_info").await?;
        let info = serde_json::from_str(info.as_deref().unwrap_or("{}"))?;
        Ok(EngineDescription::of_sglang(info))
    }

    /// Requests a vLLM engine's description. If the engine does not serve one of the two paths, the facts from that path stay
    /// unknown.
    async fn describe_vllm(&self) -> anyhow::Result<EngineDescription> {
        let sources = self.get_if_served("/kv_event_sources").await?;
        let metrics = self.get_if_served("/metrics").await?.unwrap_or_default();
        let publishers = serde_json::from_str(sources.as_deref().unwrap_or("{}"))?;
        Ok(EngineDescription::of_vllm(publishers, &metrics))
    }

    /// Requests each SGLang rank's utilization; `None` if the request fails. The health check reads `/v1/loads`, because
    /// SGLang always serves that path, whereas `/metrics` needs a flag.
    pub(super) async fn read_sglang_loads(&self) -> Option<Vec<SglangUtilization>> {
        #[derive(Deserialize)]
        struct SglangUtilizations {
            loads: Vec<SglangUtilization>,
        }
        let Ok(Some(text)) = self.get_if_served("/v1/loads").await else { return None };
        let answer: SglangUtilizations = serde_json::from_str(&text).ok()?;
        Some(answer.loads)
    }
}

impl EngineDescription {
    /// Returns the bytes that one engine block occupies in Hearth; `None` until the engine has reported its tokens per block,
    /// and Hearth's connector its bytes per token.
    pub fn block_bytes(&self) -> Option<u64> {
        let token_bytes = self.traits.token_bytes?;
        let block_tokens = self.block_tokens?;
        token_bytes.checked_mul(block_tokens.into())
    }

    /// Returns the KV cache capacity per rank in blocks, if the engine reports it.
    pub fn cache_blocks(&self) -> Option<u32> {
        self.cache_tokens?.checked_div(self.block_tokens?)
    }

    /// Builds the description from vLLM's `/kv_event_sources` and the text of its `/metrics`.
    fn of_vllm(publishers: BTreeMap<u32, IgnoredAny>, metrics: &str) -> Self {
        // This metric has one line for each rank, even if the engine publishes no KV events.
        let cache_labels: Vec<&str> = metrics
            .lines()
            .filter_map(|line| line.split_once("cache_config_info{"))
            .map(|(_, labels)| labels)
            .collect();
        let mut ranks: BTreeSet<u32> = publishers.into_keys().collect();
        ranks.extend(cache_labels.iter().filter_map(|labels| number_label(labels, "engine")));

        // With context parallelism, a block in the KV events spans several GPUs' blocks.
        let block_tokens = cache_labels.iter().find_map(|labels| {
            number_label(labels, "effective_attention_block_size")
                .or_else(|| number_label(labels, "block_size"))
        });
        // The capacity is not derived from `num_gpu_blocks`, which is summed over all ranks, and in hybrid models also over
        // all layer groups.
        let cache_tokens =
            cache_labels.iter().find_map(|labels| number_label(labels, "kv_cache_size_tokens"));

        let token_bytes = series_of(metrics, "vllm:hearth_token_bytes")
            .filter_map(value_of)
            .map(|bytes| bytes as u64)
            .filter(|bytes| *bytes > 0)
            .max();
        let engine_id = series_of(metrics, "vllm:hearth_engine_info").find_map(engine_id_label);
        let step_label = |name| {
            let values = series_of(metrics, "vllm:hearth_step_info{")
                .filter_map(|series| number_label(series.split_once('{')?.1, name));
            values.filter(|value| *value > 0).max()
        };
        let step = StepLimits {
            tokens: step_label("max_num_batched_tokens"),
            requests: step_label("max_num_seqs"),
            prompt_tokens: step_label("long_prefill_token_threshold"),
        };
        let is_asleep = series_of(metrics, "vllm:engine_sleep_state{")
            .any(|series| series.contains("sleep_state=\"awake\"") && value_of(series) == Some(0.0));

        let ranks: Vec<u32> = ranks.into_iter().take(RANKS_MAX).collect();
        Self {
            block_tokens,
            cache_tokens,
            engine_ids: ranks.iter().filter_map(|rank| Some((*rank, engine_id?.to_owned()))).collect(),
            loads: vllm_loads(metrics),
            ranks,
            traits: EngineTraits { token_bytes, step, ..EngineTraits::default() },
            is_asleep,
            ..Self::default()
        }
    }

    /// Builds the description from SGLang's `/server_info`.
    fn of_sglang(info: SglangInfo) -> Self {
        let replica_count = u32::from(info.dp_size.unwrap_or(1));
        let attention_group_count = u32::from(info.attn_dp_size.unwrap_or(1));
        let ranks: Vec<u32> = (0..replica_count * attention_group_count).take(RANKS_MAX).collect();
        let adapters = info.internal_states.into_iter().filter_map(|state| state.hearth);

        let priority_sign = match info.enable_priority_scheduling {
            None => None,
            Some(false) => Some(0),
            Some(true) if info.schedule_low_priority_values_first == Some(true) => Some(-1),
            Some(true) => Some(1),
        };
        let step = StepLimits {
            tokens: info
                .chunked_prefill_size
                .and_then(|size| u32::try_from(size).ok())
                .filter(|size| *size > 0),
            requests: info.max_running_requests,
            prompt_tokens: None,
        };
        let is_cache_sharded = info.enable_kv_cache_sharding == Some(true);
        let cache_tokens = if is_cache_sharded { None } else { info.max_total_num_tokens };
        // An engine without `/server_info` has neither field, and nothing is known about its parser.
        let lacks_tool_parser = info.tokenizer_path.is_some() && info.tool_call_parser.is_none();

        Self {
            engine_ids: adapters.map(|names| (names.dp_rank, names.engine_id)).collect(),
            block_tokens: info.kv_events.map(|events| events.block_size).or(info.page_size),
            cache_tokens,
            tokenizer: info.tokenizer_path,
            ranks,
            traits: EngineTraits { priority_sign, step, ..EngineTraits::default() },
            lacks_tool_parser,
            ..Self::default()
        }
    }
}

/// Returns the waiting and running request counts for each vLLM rank.
fn vllm_loads(metrics: &str) -> BTreeMap<u32, WorkerLoad> {
    let mut loads = BTreeMap::<u32, WorkerLoad>::new();
    for (rank, count) in counts_by_rank(series_of(metrics, "vllm:num_requests_waiting{")) {
        loads.entry(rank).or_default().waiting_requests = count;
    }
    for (rank, count) in counts_by_rank(series_of(metrics, "vllm:num_requests_running{")) {
        loads.entry(rank).or_default().running_sequences = count;
    }
    loads
}

/// Returns the waiting request count for each vLLM rank that is out of capacity, and 0 if they are all waiting for their
/// blocks.
///
/// vLLM counts a request as deferred from its lookup on, also if it then waits for capacity.
fn vllm_queues(metrics: &str) -> BTreeMap<u32, u64> {
    let by_reason = series_of(metrics, "vllm:num_requests_waiting_by_reason{");
    let deferred = counts_by_rank(by_reason.filter(|series| series.contains("reason=\"deferred\"")));
    let mut waiting = counts_by_rank(series_of(metrics, "vllm:num_requests_waiting{"));
    for (rank, count) in &mut waiting {
        if deferred.get(rank).is_some_and(|deferred| deferred >= count) {
            *count = 0;
        }
    }
    waiting
}

/// Returns the values of Prometheus lines by their label `engine`.
fn counts_by_rank<'a>(lines: impl Iterator<Item = &'a str>) -> BTreeMap<u32, u64> {
    let counts = lines.filter_map(|series| {
        let (_, labels) = series.split_once('{')?;
        Some((number_label(labels, "engine")?, value_of(series)? as u64))
    });
    counts.collect()
}

/// Returns the Prometheus lines that start with `start`. Each has the form `NAME{LABELS} VALUE`.
fn series_of<'a>(metrics: &'a str, start: &str) -> impl Iterator<Item = &'a str> {
    metrics.lines().filter(move |line| line.starts_with(start))
}

/// Returns the value in a Prometheus line with the form `NAME{LABELS} VALUE`.
fn value_of(series: &str) -> Option<f64> {
    series.rsplit(' ').next()?.parse().ok()
}

/// Returns the `engine_id` label's value in a Prometheus line.
fn engine_id_label(series: &str) -> Option<&str> {
    let (_, rest) = series.split_once("engine_id=\"")?;
    rest.split('"').next()
}

/// Returns the number in the label `name` of a list such as `block_size="16",engine="0"`.
fn number_label(labels: &str, name: &str) -> Option<u32> {
    let mut pairs = labels.split(',').filter_map(|label| label.split_once("=\""));
    let (_, rest) = pairs.find(|(label_name, _)| *label_name == name)?;
    let value = rest.split('"').next()?;
    value.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_ids_and_the_loads_are_read_for_each_rank() {
        let metrics = r#"vllm:cache_config_info{engine="3"} 1.0
vllm:hearth_engine_info{engine="3",engine_id="a-1"} 1.0
vllm:num_requests_running{engine="3",model_name="m"} 40.0
vllm:num_requests_waiting_by_reason{engine="3",model_name="m"} 9.0"#;
        let vllm = EngineDescription::of_vllm(BTreeMap::new(), metrics);
        assert_eq!(vllm.engine_ids[&3], "a-1");
        assert_eq!(vllm.loads[&3], WorkerLoad { running_sequences: 40, ..WorkerLoad::default() });

        let info = json!({ "internal_states": [{}, { "hearth": { "engine_id": "b", "dp_rank": 1 } }] });
        let sglang = EngineDescription::of_sglang(serde_json::from_value(info).expect("valid"));
        assert_eq!(sglang.engine_ids, BTreeMap::from([(1, "b".into())]));
    }

    #[test]
    fn the_cache_size_is_that_of_one_rank_in_blocks_of_the_events() {
        let vllm = |labels: &str| {
            let metrics =
                format!("vllm:cache_config_info{{block_size=\"16\",num_gpu_blocks=\"800\",{labels}}} 1.0");
            EngineDescription::of_vllm(BTreeMap::new(), &metrics).cache_blocks()
        };
        assert_eq!(vllm(r#"effective_attention_block_size="32",kv_cache_size_tokens="6400""#), Some(200));
        assert_eq!(vllm(r#"kv_cache_size_tokens="None""#), None);
        let sglang = |is_sharded: bool| {
            let events = json!({ "block_size": 64 });
            let info = json!({ "max_total_num_tokens": 3_200, "enable_kv_cache_sharding": is_sharded, "kv_events": events });
            EngineDescription::of_sglang(serde_json::from_value(info).expect("valid")).cache_blocks()
        };
        assert_eq!([false, true].map(sglang), [Some(50), None]);
    }
}
