//! The data-parallel ranks, the cache size and the KV events of an engine, which vLLM and SGLang report in different ways.
//!
//! *Source*: `/kv_event_sources` and the metric `cache_config_info` of vLLM 0.32; `/server_info` and `/v1/loads` of SGLang 0.5.23.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::{Engine, EngineModel};

/// Limit of the ranks of an engine.
const RANKS_MAX: usize = 1_024;
/// Hosts in the addresses of sockets that listen on all interfaces.
const WILDCARDS: [&str; 4] = ["*", "0.0.0.0", "::", "[::]"];
pub(super) const TOOL_PARSER_ADVICE: &str = "the engine has no parser for tool calls, so agents cannot use it; start it with \
    --tool-call-parser NAME, and vLLM also with --enable-auto-tool-choice";

/// The settings of an engine on which its requests depend.
#[derive(Debug, Default, Clone, Copy)]
pub struct EngineTraits {
    /// Whether the engine is SGLang. Other engines are treated as vLLM.
    pub is_sglang: bool,
    /// The sign of a `priority` that the engine serves first: 0 if it ignores priorities; `None` if it does not report this.
    pub priority_sign: Option<i64>,
    /// Bytes that a token occupies in Hearth. Hearth's connector reports them after the engine's first request.
    pub token_bytes: Option<u64>,
    /// Tokens in a block of the engine.
    pub block_tokens: Option<u32>,
}

/// What an engine reports about itself.
#[derive(Debug, Default)]
pub struct EngineDescription {
    /// The publishers of KV events by their data-parallel rank.
    pub publishers: BTreeMap<u32, EventPublisher>,
    /// Tokens in a block of these events.
    pub block_tokens: Option<u32>,
    /// Capacity of the KV cache of each rank in tokens.
    cache_tokens: Option<u32>,
    /// The folder of the tokenizer, or its name on a model hub, if the list of models lacks it.
    pub tokenizer: Option<String>,
    /// The id under which Hearth's connector reports this engine; empty if its metrics do not show one.
    pub engine_id: String,
    /// The numbers of the ranks in ascending order. They start above 0 if other servers have the lower ones.
    pub ranks: Vec<u32>,
    traits: EngineTraits,
    /// Whether the engine is known to have no parser for tool calls.
    lacks_tool_parser: bool,
    /// Whether the engine has been put to sleep. It then accepts requests, and computes none.
    is_asleep: bool,
}

/// The sockets of one rank.
#[derive(Debug, Deserialize)]
pub struct EventPublisher {
    /// Address of the events, such as `tcp://10.0.0.7:5557`.
    pub endpoint: String,
    /// Address for requests of missed events.
    pub replay_endpoint: Option<String>,
}

#[derive(Deserialize)]
struct SglangInfo {
    tokenizer_path: Option<String>,
    dp_size: Option<u16>,
    attn_dp_size: Option<u16>,
    max_total_num_tokens: Option<u32>,
    /// If true, the capacity of the cache is a multiple of `max_total_num_tokens`.
    enable_kv_cache_sharding: Option<bool>,
    kv_events: Option<SglangEvents>,
    tool_call_parser: Option<String>,
    enable_priority_scheduling: Option<bool>,
    schedule_low_priority_values_first: Option<bool>,
}

#[derive(Deserialize)]
struct SglangEvents {
    endpoint_host: String,
    endpoint_port_base: u16,
    replay_endpoint_port_base: Option<u16>,
    block_size: u32,
}

/// The load of one rank of SGLang.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct SglangLoad {
    num_used_tokens: u64,
    total_prefill_uncached_tokens: u64,
}

impl SglangLoad {
    /// Returns a text that changes while the rank computes.
    pub(super) fn describe_work(&self) -> String {
        format!("{} {};", self.num_used_tokens, self.total_prefill_uncached_tokens)
    }
}

impl Engine {
    /// Requests the engine's description, and updates the list of its ranks. Call [`models`](Self::models) first.
    ///
    /// # Errors
    /// The engine does not answer, or its answer is invalid.
    pub async fn describe(&self) -> anyhow::Result<EngineDescription> {
        let is_sglang = self.state().models.iter().any(EngineModel::is_of_sglang);
        let mut description = if is_sglang {
            let info = self.get_if_served("/server_info").await?;
            EngineDescription::of_sglang(serde_json::from_str(info.as_deref().unwrap_or("{}"))?)
        } else {
            let sources = self.get_if_served("/kv_event_sources").await?;
            let metrics = self.get_if_served("/metrics").await?.unwrap_or_default();
            EngineDescription::of_vllm(serde_json::from_str(sources.as_deref().unwrap_or("{}"))?, &metrics)
        };
        for EventPublisher { endpoint, replay_endpoint } in description.publishers.values_mut() {
            for address in std::iter::once(endpoint).chain(replay_endpoint) {
                let parts = address.strip_prefix("tcp://").and_then(|rest| rest.rsplit_once(':'));
                if let Some((_, port)) = parts.filter(|(host, _)| WILDCARDS.contains(host)) {
                    *address = format!("tcp://{}:{port}", self.host());
                }
            }
        }
        if description.lacks_tool_parser {
            self.advise(TOOL_PARSER_ADVICE);
        }
        let mut state = self.state();
        state.ranks.clone_from(&description.ranks);
        state.health.is_asleep = description.is_asleep;
        state.traits =
            EngineTraits { is_sglang, block_tokens: description.block_tokens, ..description.traits };
        Ok(description)
    }

    /// Returns the load of each rank. Unlike its metrics, SGLang reports these without a flag.
    pub(super) async fn read_sglang_loads(&self) -> Option<Vec<SglangLoad>> {
        #[derive(Deserialize)]
        struct Loads {
            loads: Vec<SglangLoad>,
        }
        let text = self.get_if_served("/v1/loads").await.ok()??;
        Some(serde_json::from_str::<Loads>(&text).ok()?.loads)
    }

    /// Returns the host part of the engine's address.
    fn host(&self) -> &str {
        let address = self.url.split('/').nth(2).unwrap_or_default();
        address.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).map_or(address, |(host, _)| host)
    }
}

impl EngineDescription {
    /// The bytes of a block, once Hearth's connector has reported those of a token.
    pub fn block_bytes(&self) -> Option<u64> {
        self.traits.token_bytes?.checked_mul(self.block_tokens?.into())
    }

    /// Returns the capacity of the KV cache of each rank in blocks, if the engine reports it.
    pub fn cache_blocks(&self) -> Option<u32> {
        self.cache_tokens?.checked_div(self.block_tokens?)
    }

    fn of_vllm(publishers: BTreeMap<u32, EventPublisher>, metrics: &str) -> Self {
        // The metric has one line for each rank, even if the engine publishes no KV events.
        let caches = || metrics.lines().filter_map(|line| Some(line.split_once("cache_config_info{")?.1));
        let number = |labels: &str, name: &str| {
            let mut labels = labels.split(',').filter_map(|label| label.split_once("=\""));
            labels.find(|label| label.0 == name)?.1.split('"').next()?.parse::<u32>().ok()
        };
        let ranks: BTreeSet<u32> = caches()
            .filter_map(|labels| number(labels, "engine"))
            .chain(publishers.keys().copied())
            .collect();
        // With context parallelism, a block of the events spans those of several GPUs.
        let block_tokens = caches().find_map(|labels| {
            number(labels, "effective_attention_block_size").or_else(|| number(labels, "block_size"))
        });
        // `num_gpu_blocks` is the sum of all ranks, and in hybrid models also of all groups of layers.
        let cache_tokens = caches().find_map(|labels| number(labels, "kv_cache_size_tokens"));
        let ranks = ranks.into_iter().take(RANKS_MAX).collect();
        let sizes = metrics.lines().filter(|line| line.starts_with("vllm:hearth_token_bytes"));
        let sizes = sizes.filter_map(|line| Some(line.rsplit(' ').next()?.parse::<f64>().ok()? as u64));
        let traits =
            EngineTraits { token_bytes: sizes.max().filter(|bytes| *bytes > 0), ..EngineTraits::default() };
        let id_of = |line: &str| {
            let (_, rest) = line.strip_prefix("vllm:hearth_engine_info")?.split_once("engine_id=\"")?;
            Some(rest.split('"').next()?.to_owned())
        };
        let engine_id = metrics.lines().find_map(id_of).unwrap_or_default();
        let is_asleep =
            values_of(metrics, "vllm:engine_sleep_state{", "sleep_state=\"awake\"").contains(&0.0);
        Self {
            publishers,
            block_tokens,
            cache_tokens,
            engine_id,
            ranks,
            traits,
            is_asleep,
            ..Self::default()
        }
    }

    fn of_sglang(info: SglangInfo) -> Self {
        let [replicas, groups] = [info.dp_size, info.attn_dp_size].map(|size| u32::from(size.unwrap_or(1)));
        let ranks: Vec<u32> = (0..replicas * groups).take(RANKS_MAX).collect();
        let publisher = |rank: &u32| {
            let events = info.kv_events.as_ref()?;
            let address = |port: u16| format!("tcp://{}:{}", events.endpoint_host, u32::from(port) + rank);
            let replay_endpoint = events.replay_endpoint_port_base.map(address);
            Some((*rank, EventPublisher { endpoint: address(events.endpoint_port_base), replay_endpoint }))
        };
        let sign = if info.schedule_low_priority_values_first == Some(true) { -1 } else { 1 };
        let priority_sign = info.enable_priority_scheduling.map(|is_on| if is_on { sign } else { 0 });
        Self {
            traits: EngineTraits { priority_sign, ..EngineTraits::default() },
            engine_id: String::new(),
            is_asleep: false,
            lacks_tool_parser: info.tokenizer_path.is_some() && info.tool_call_parser.is_none(),
            publishers: ranks.iter().filter_map(publisher).collect(),
            block_tokens: info.kv_events.map(|events| events.block_size),
            cache_tokens: info.max_total_num_tokens.filter(|_| info.enable_kv_cache_sharding != Some(true)),
            tokenizer: info.tokenizer_path,
            ranks,
        }
    }
}

/// Returns the values of the series that begin with `start` and have a `label`.
fn values_of(metrics: &str, start: &str, label: &str) -> Vec<f64> {
    let series = metrics.lines().filter(|line| line.starts_with(start) && line.contains(label));
    series.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_id_of_an_engine_is_read_from_its_metrics() {
        let metrics = "# TYPE vllm:hearth_engine_info gauge\nvllm:hearth_engine_info{engine=\"0\",engine_id=\"a-1\"} 1.0";
        assert_eq!(EngineDescription::of_vllm(BTreeMap::new(), metrics).engine_id, "a-1");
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
            let events = json!({ "endpoint_host": "*", "endpoint_port_base": 2, "block_size": 64 });
            let info = json!({ "max_total_num_tokens": 3_200, "enable_kv_cache_sharding": is_sharded, "kv_events": events });
            EngineDescription::of_sglang(serde_json::from_value(info).expect("valid")).cache_blocks()
        };
        assert_eq!([false, true].map(sglang), [Some(50), None]);
    }
}
