//! `engine-config`: prints the flags for an engine that `run` cannot start, such as one embedded in another application.

use std::path::Path;

use hearth_client::Client;
use hearth_proto::v1::NodeState;
use serde_json::Map;

use super::flags::{self, ClusterAccess, CommandLine, quote_for_shell};
use crate::args::{Engine, EngineConfigArgs, OutputFormat};
use crate::exit::ExitStatus;
use crate::output;

/// Limit of node addresses in an engine's configuration. The engine discovers the other nodes.
const ADDRESSES_MAX: usize = 8;
/// Advice on the flags of vLLM for agents. They are not in the configuration, because the parsers depend on the
/// model.
const VLLM_ADVICE: &str = "for agents behind hearth-gateway, also set:
  --enable-auto-tool-choice --tool-call-parser NAME --reasoning-parser NAME  (the names depend on the model)
  --enable-prompt-tokens-details  (reports cached tokens in the usage)";
/// Advice on the flags of SGLang for agents. They are not in the configuration, because the parsers depend on
/// the model.
const SGLANG_ADVICE: &str = "for agents behind hearth-gateway, also set:
  --tool-call-parser NAME --reasoning-parser NAME  (the names depend on the model)
  --enable-cache-report  (reports cached tokens in the usage)";
/// Advice on the router of Dynamo.
const DYNAMO_ADVICE: &str =
    "every worker loads what any worker has stored, but Dynamo's router does not see which blocks Hearth has";

/// Prints the configuration with which an engine uses this cluster.
pub(crate) async fn engine_config(
    client: &Client,
    format: OutputFormat,
    args: EngineConfigArgs,
    tls_dir: Option<&Path>,
) -> anyhow::Result<ExitStatus> {
    let cluster = ClusterAccess::new(addresses(client).await?, tls_dir)?;
    let mut command = CommandLine::default();
    flags::add_flags(args.engine, &args.settings, &cluster, &mut command)?;

    if format == OutputFormat::Json {
        let flags = command.added_flags().iter();
        let document: Map<_, _> =
            flags.map(|(name, value)| (name.replace('-', "_"), value.clone())).collect();
        output::print_json(&document)?;
        return Ok(ExitStatus::Done);
    }

    let advice = match args.engine {
        Engine::Vllm => VLLM_ADVICE,
        Engine::Dynamo => DYNAMO_ADVICE,
        Engine::Sglang => SGLANG_ADVICE,
    };
    eprintln!("hearth: {advice}");
    let lines: Vec<String> = command.added_words().map(|words| quote_for_shell(&words)).collect();
    output::print_verbatim(lines.join(" \\\n"));
    Ok(ExitStatus::Done)
}

/// Returns up to [`ADDRESSES_MAX`] node addresses for an engine's configuration. The addresses with which this command
/// was called come first. Nodes that are draining, stopped, removed or replaced are left out.
async fn addresses(client: &Client) -> anyhow::Result<Vec<String>> {
    let mut addresses = Vec::new();
    for node in client.admin().nodes().await?.nodes {
        if matches!(node.state(), NodeState::Up | NodeState::Down) && node.is_expected() {
            addresses.push(node.control_address);
        }
    }

    let seeds = &client.config().seeds;
    if addresses.is_empty() {
        // The first node of the cluster has not registered yet.
        addresses.clone_from(seeds);
    }
    // `false` sorts before `true`, so the seeds come first.
    addresses.sort_by_key(|address| !seeds.contains(address));
    addresses.truncate(ADDRESSES_MAX);
    Ok(addresses)
}
