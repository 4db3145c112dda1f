//! Arguments of `lookup`, `place`, `explain` and `complete`.

mod number_file;

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum, ValueHint};
use hearth_daemon::settings::data_path_value;
use hearth_proto::json::Hash64;
use hearth_proto::{LayoutId, PrefixHash, hex, router};
use hearth_text::list::{self, CommaList};
use hearth_text::url::BaseUrl;
use serde_json::{Map, Value, json};

use self::number_file::{InputText, read_numbers, read_text};
use super::{derive_raw_layout, parse_engine_url};
use crate::exit::BadRequest;

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  hearth lookup --model llama --tokens-file prompt.json\n  \
    hearth lookup --model llama --block-size 16 17 -4 0xff -o json | jq '.workers[0].gpu_blocks'\n\n\
    Exit status 3: at least one block is not cached.")]
pub(crate) struct LookupArgs {
    #[command(flatten)]
    pub(crate) chain: ChainArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  hearth place --explain --model llama --tokens-file prompt.json\n  \
    hearth place --model llama --tokens 1,2,3 --output-tokens 500 --urgency urgent --session chat-17\n  \
    id=$(hearth place --reserve --model llama --tokens 1,2,3 -o json | jq -r .request_id)")]
pub(crate) struct PlaceArgs {
    /// Shows the cost and the plan of every candidate, and why others are excluded.
    #[arg(long)]
    pub(crate) explain: bool,
    /// Reserves the worker: later placements take this request into account until it completes or expires.
    /// Without this flag the placement is only a query.
    #[arg(long)]
    reserve: bool,
    /// Id of the request, unique in the cluster. Default: a random id.
    #[arg(long, value_name = "HEX")]
    request_id: Option<RequestId>,
    /// Urgency of the request.
    #[arg(long, value_enum, default_value_t = UrgencyArg::Normal, value_name = "HOW")]
    urgency: UrgencyArg,
    /// Session of the request, such as a conversation. Its requests prefer the same worker.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAME")]
    session: String,
    /// Expected number of generated tokens.
    #[arg(long, value_name = "COUNT")]
    output_tokens: Option<u32>,
    /// Candidate instances. Default: all.
    #[arg(long, value_parser = list::non_empty(str::parse::<String>), value_name = "NAME,...")]
    instances: Vec<CommaList<String>>,
    #[command(flatten)]
    pub(crate) chain: ChainArgs,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  hearth explain --model llama --engine http://10.0.0.7:8000 --request chat.json\n  \
    hearth explain --model llama --tokens-file prompt.json\n\n\
    Exit status 3: at least one block is not cached."
)]
pub(crate) struct ExplainArgs {
    #[command(flatten)]
    pub(crate) chain: ChainArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  hearth complete 00112233445566778899aabbccddeeff --prefill-done")]
pub(crate) struct CompleteArgs {
    /// Id of the request, as printed by `place`.
    #[arg(value_name = "ID")]
    pub(crate) request: RequestId,
    /// Reports that the prefill has finished and the output is being generated. Default: the request has
    /// finished.
    #[arg(long)]
    pub(crate) prefill_done: bool,
}

/// The blocks of a prompt from its start.
#[derive(Debug, Args)]
#[command(next_help_heading = "Chain")]
pub(crate) struct ChainArgs {
    /// Served name of the model.
    #[arg(long, value_name = "NAME")]
    model: String,
    /// Routing group: the `tenant_id` that workers registered with. For a namespace, see --namespace.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAME")]
    tenant: String,
    /// LoRA adapter. Default: none.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAME")]
    lora: String,
    /// Tokens per block. Default: the block size of the model's workers, if they agree.
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "TOKENS")]
    block_size: u32,
    /// Salt for the model's block hashes: the `additional_salt` that workers registered with.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
    additional_salt: String,
    #[command(flatten)]
    prompt: PromptArgs,
    /// The engine whose /tokenize converts --text and --request to tokens.
    #[arg(long, value_parser = parse_engine_url, value_name = "URL")]
    pub(crate) engine: Option<BaseUrl>,
    /// API key of that engine.
    #[arg(long, env = "HEARTH_ENGINE_API_KEY", hide_env_values = true, value_name = "KEY")]
    pub(crate) api_key: Option<String>,
    /// Salt of this prompt's block hashes. Only used with tokens.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
    pub(crate) cache_salt: String,
    /// The gateway's tenant that sent the prompt, if it has the default salt.
    #[arg(long, value_name = "NAME")]
    pub(crate) gateway_tenant: Option<String>,
    /// For blocks that no engine has stored: the id of their layout, or the --model name that `put` stored them
    /// under.
    #[arg(long, value_name = "HEX|NAME")]
    layout: Option<LayoutName>,
    /// Prefix hashes of the blocks on the nodes, in chain order. Default: each HASH as 8 bytes.
    #[arg(long, value_parser = list::non_empty(str::parse::<PrefixHash>), requires = "layout", value_name = "HEX,...")]
    prefix_hashes: Vec<CommaList<PrefixHash>>,
}

/// A prompt's blocks, identified in exactly one way.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct PromptArgs {
    /// Hash of each block and all blocks before it, decimal or hexadecimal with 0x.
    #[arg(allow_negative_numbers = true, value_name = "HASH")]
    hashes: Vec<Hash64>,
    /// Token ids of the prompt.
    #[arg(long, value_parser = list::non_empty(str::parse::<u32>), value_name = "ID,...")]
    tokens: Vec<CommaList<u32>>,
    /// File with the token ids: a JSON array, or numbers separated by spaces or commas. - is standard input.
    #[arg(long, value_hint = ValueHint::FilePath, value_parser = data_path_value(), value_name = "FILE")]
    tokens_file: Option<PathBuf>,
    /// Text of the prompt, as for /v1/completions.
    #[arg(long, requires = "engine", value_name = "TEXT")]
    text: Option<String>,
    /// File with the JSON of a request to /v1/chat/completions or /v1/completions. - is standard input.
    #[arg(long, requires = "engine", value_hint = ValueHint::FilePath, value_parser = data_path_value(), value_name = "FILE")]
    request: Option<PathBuf>,
    /// File with the hashes, in the format of --tokens-file.
    #[arg(long, value_hint = ValueHint::FilePath, value_parser = data_path_value(), value_name = "FILE")]
    seq_hashes_file: Option<PathBuf>,
    /// Hash of each block's own tokens, as used by Dynamo.
    #[arg(long, value_parser = list::non_empty(str::parse::<Hash64>), allow_hyphen_values = true, value_name = "HASH,...")]
    block_hashes: Vec<CommaList<Hash64>>,
}

impl ChainArgs {
    /// Returns the request for the engine's `/tokenize`, if the prompt is text or a request.
    ///
    /// # Errors
    /// [`BadRequest`] with the name of the file and the problem.
    pub(crate) fn tokenize_request(&self) -> Result<Option<Value>, BadRequest> {
        let mut request = if let Some(text) = &self.prompt.text {
            json!({ "prompt": text })
        } else if let Some(path) = &self.prompt.request {
            read_json_object(path)?
        } else {
            return Ok(None);
        };

        // An engine serves a LoRA adapter as a model with the adapter's name.
        let served_name = if self.lora.is_empty() { &self.model } else { &self.lora };
        request["model"] = json!(served_name);
        Ok(Some(request))
    }

    /// Sets the tokens of a request from [`Self::tokenize_request`], and its salt unless the command line has one.
    pub(crate) fn set_tokens(&mut self, request: &Value, tokens: Vec<u32>) {
        self.prompt.tokens = vec![tokens];
        if self.cache_salt.is_empty() {
            self.cache_salt = request["cache_salt"].as_str().unwrap_or_default().to_owned();
        }
    }

    /// Builds the chain, and reads the file with its tokens or hashes if one is given.
    ///
    /// # Errors
    /// [`BadRequest`] with the name of the file and the problem.
    pub(crate) fn chain(self) -> Result<router::Chain, BadRequest> {
        let stored = self.stored_chain();
        let prompt = self.prompt;
        let token_ids = values_or_file(prompt.tokens.concat(), prompt.tokens_file.as_deref())?;
        let seq_hashes = values_or_file(prompt.hashes, prompt.seq_hashes_file.as_deref())?;
        Ok(router::Chain {
            model: self.model,
            tenant: self.tenant,
            lora: self.lora,
            block_size: self.block_size,
            additional_salt: self.additional_salt,
            token_ids,
            seq_hashes: hash_bits(seq_hashes),
            block_hashes: hash_bits(prompt.block_hashes.concat()),
            cache_salt: self.cache_salt,
            stored,
        })
    }

    /// Returns the layout and the prefix hashes under which the nodes store the blocks, if `--layout` is given.
    fn stored_chain(&self) -> Option<router::StoredChain> {
        let LayoutName(LayoutId(layout_id)) = self.layout?;
        let prefix_hashes =
            self.prefix_hashes.iter().flatten().map(|hash| hash.as_bytes().to_vec().into()).collect();
        Some(router::StoredChain { layout_id: layout_id.to_vec().into(), prefix_hashes })
    }
}

impl PlaceArgs {
    /// Builds the request for the router.
    ///
    /// # Errors
    /// As [`ChainArgs::chain`].
    pub(crate) fn request(self) -> Result<router::PlacePromptRequest, BadRequest> {
        Ok(router::PlacePromptRequest {
            chain: Some(self.chain.chain()?),
            request_id: self.request_id.map(|RequestId(id)| id).unwrap_or_default(),
            output_tokens: self.output_tokens,
            urgency: self.urgency.into(),
            session: self.session,
            instances: self.instances.concat(),
            explain: self.explain,
            dry_run: !self.reserve,
            ..router::PlacePromptRequest::default()
        })
    }
}

fn read_json_object(path: &Path) -> Result<Value, BadRequest> {
    let InputText { name, text } = read_text(path)?;
    match serde_json::from_str::<Map<String, Value>>(&text) {
        Ok(fields) => Ok(Value::Object(fields)),
        Err(error) => Err(BadRequest(format!("{name} is not a JSON object: {error}"))),
    }
}

/// Returns the numbers in `file` if there is one, or else the `values` of the command line.
fn values_or_file<T>(values: Vec<T>, file: Option<&Path>) -> Result<Vec<T>, BadRequest>
where
    T: std::str::FromStr<Err: std::fmt::Display> + serde::de::DeserializeOwned,
{
    match file {
        Some(path) => read_numbers(path),
        None => Ok(values),
    }
}

fn hash_bits(hashes: Vec<Hash64>) -> Vec<u64> {
    hashes.into_iter().map(|Hash64(bits)| bits).collect()
}

/// Urgency of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum UrgencyArg {
    /// Default
    Normal,
    /// Served before others, for example while a user waits for the first token
    Urgent,
    /// Served after others, because no user waits for it
    Background,
}

impl From<UrgencyArg> for i32 {
    fn from(urgency: UrgencyArg) -> Self {
        let urgency = match urgency {
            UrgencyArg::Normal => router::Urgency::Normal,
            UrgencyArg::Urgent => router::Urgency::Urgent,
            UrgencyArg::Background => router::Urgency::Background,
        };
        urgency.into()
    }
}

/// Id of a request: 32 hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RequestId(pub(crate) String);

impl std::str::FromStr for RequestId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match hex::decode_array::<16>(text) {
            Some(id) => Ok(Self(hex::encode(&id))),
            None => Err(format!("{text:?} is not a request id; use 32 hexadecimal digits")),
        }
    }
}

/// The layout of stored blocks, by its id or by a name from which it is derived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LayoutName(LayoutId);

impl std::str::FromStr for LayoutName {
    type Err = std::convert::Infallible;

    /// Parses a layout id. Any other text is a name, from which the id is derived.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.parse::<LayoutId>() {
            Ok(id) => Ok(Self(id)),
            Err(_) => Ok(Self(derive_raw_layout(text))),
        }
    }
}

#[cfg(test)]
mod tests;
