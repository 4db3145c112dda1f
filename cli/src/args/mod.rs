//! The command line.

mod certs;
mod connect;
mod directory;
mod doctor;
mod engine;
mod overview;
mod router;
mod size;
mod tenancy;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use clap::builder::RangedU64ValueParser;
use clap::{Args, Parser, Subcommand, ValueEnum, ValueHint};
use clap_complete::Shell;
use hearth_client::TLS_DIR_VARIABLE;
use hearth_daemon::settings::{data_path_value, path_value};
use hearth_proto::limits::{BLOCK_BYTES_MAX, CHAIN_BLOCKS_MAX};
use hearth_proto::router::KeySeries;
use hearth_proto::{AckLevel, BlockKey, ClusterId, IdError, Layout, LayoutId, PrefixHash, hex};
use hearth_text::list::{self, CommaList};
use hearth_text::{address, duration};

pub(crate) use certs::{CertificateArgs, CertsCommand};
pub(crate) use connect::{API_KEY_VARIABLE, Agent, ConnectArgs};
pub(crate) use directory::{DirectoryCommand, ResizeArgs};
pub(crate) use doctor::{DoctorArgs, DoctorScope};
pub(crate) use engine::{
    Engine, EngineConfigArgs, EngineRole, EngineSettings, RunArgs, SavedPrompt, VerifyArgs, parse_engine_url,
};
pub(crate) use router::{ChainArgs, CompleteArgs, ExplainArgs, LookupArgs, PlaceArgs, RequestId};
pub(crate) use size::{ModelArgs, SizeArgs};
pub(crate) use tenancy::{
    DemoteArgs, NamespaceCommand, NamespacePutArgs, PinArgs, PinId, PolicyCommand, PolicySetArgs,
    PrefetchArgs, PrefetchTier, PurgeArgs, PurgeWaitArgs, RetainArgs,
};

/// Heading for the options that all commands share. It follows the command-specific headings.
const GLOBAL: &str = "Global options";

/// Starts inference engines with Hearth, their shared KV cache, and operates its cluster.
#[derive(Debug, Parser)]
#[command(name = "hearth", version, help_template = overview::help_template(), after_help = overview::after_help())]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
    /// Output format.
    #[arg(short, long, global = true, help_heading = GLOBAL, value_enum, default_value_t = OutputFormat::Table)]
    pub(crate) output: OutputFormat,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Args)]
pub(crate) struct ConnectionArgs {
    /// Address of any node (its --listen). Several addresses, separated by commas, are tried in order. Default:
    /// 127.0.0.1:7400.
    #[arg(long, global = true, help_heading = GLOBAL, env = "HEARTH_ADDR", value_name = "HOST:PORT")]
    #[arg(value_parser = list::non_empty(address::parse_host_port))]
    pub(crate) addr: Vec<CommaList<String>>,
    /// Id of the expected cluster. Responses from other clusters are rejected.
    #[arg(long, global = true, help_heading = GLOBAL, env = "HEARTH_CLUSTER_ID", value_name = "HEX")]
    pub(crate) cluster_id: Option<ClusterId>,
    /// Time limit of each call, in milliseconds.
    #[arg(long, global = true, help_heading = GLOBAL, env = "HEARTH_DEADLINE_MS", default_value_t = 5_000, value_name = "MS")]
    #[arg(value_parser = duration::parse_ms)]
    pub(crate) deadline_ms: u64,
    /// Directory with ca.crt, tls.crt and tls.key, for a cluster with TLS.
    #[arg(long, global = true, help_heading = GLOBAL, env = TLS_DIR_VARIABLE, value_hint = ValueHint::DirPath, value_name = "DIR")]
    #[arg(value_parser = path_value())]
    pub(crate) tls_dir: Option<PathBuf>,
    /// The namespace in which an operator's command works. Default: that of the certificate, or else `default`.
    #[arg(long, global = true, help_heading = GLOBAL, value_parser = parse_namespace, value_name = "NAME")]
    pub(crate) namespace: Option<String>,
}

fn parse_namespace(name: &str) -> Result<String, String> {
    hearth_cluster::check_namespace_name(name)?;
    Ok(name.to_owned())
}

impl ConnectionArgs {
    /// Returns `--addr` or its default, which is not set in clap because `doctor` has another one.
    pub(crate) fn addresses(&self) -> Vec<String> {
        if self.addr.is_empty() { vec!["127.0.0.1:7400".into()] } else { self.addr.concat() }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    Table,
    Json,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Shows the hit rate and the saved work of each model, then the cache and every node.
    #[command(after_help = "Example:\n  hearth --addr 10.0.0.1:7400 status")]
    Status,
    /// Lists the nodes, their state, role, incarnation and addresses.
    #[command(
        after_help = "Example:\n  hearth nodes -o json | jq -r '.nodes[] | select(.state != \"up\") | .name'"
    )]
    Nodes,
    /// Checks this host and the cluster, and prints a fix for each problem. Needs no running node.
    Doctor(DoctorArgs),
    /// Shows whether more capacity would help, or calculates what a workload needs.
    Size(SizeArgs),
    /// Creates the authority of a cluster, and issues and renews certificates. Needs no running node.
    #[command(subcommand, after_help = "Example:\n  hearth certs init && hearth certs issue node")]
    Certs(CertsCommand),
    /// Stores a file as a chain of blocks, and prints the prefix hash of each.
    Put(PutArgs),
    /// Reads blocks by their prefix hashes, in the given order, and verifies their checksums.
    Get(GetArgs),
    /// Shows the nodes and tiers that store each block.
    Locate(LocateArgs),
    /// Shows how much of a prompt each worker and each node has in its cache.
    Lookup(LookupArgs),
    /// Shows which worker would get a request, and its estimated cost. With --reserve, it also reserves the
    /// worker.
    Place(Box<PlaceArgs>),
    /// Explains why blocks of a prompt are not cached.
    Explain(ExplainArgs),
    /// Reports that a placed request has finished.
    Complete(CompleteArgs),
    /// Pins blocks: no node evicts them until the pin expires. Limited by the namespace's pin quota.
    Pin(PinArgs),
    /// Removes a pin.
    #[command(after_help = "Example:\n  hearth unpin 00112233445566778899aabbccddeeff")]
    Unpin {
        /// Id of the pin, as printed by `pin` and `pins`.
        #[arg(value_name = "ID")]
        id: PinId,
    },
    /// Lists the pins and their sizes.
    #[command(after_help = "Example:\n  hearth pins -o json | jq -r '.pins[].pin_id'")]
    Pins,
    /// Changes the eviction priority of blocks on all nodes, also for blocks that are stored later.
    Retain(RetainArgs),
    /// Marks blocks as no longer needed, so that they are evicted first. Their next use cancels this.
    Demote(DemoteArgs),
    /// Brings blocks to memory or to another node before they are requested.
    Prefetch(PrefetchArgs),
    /// Creates, lists and deletes namespaces.
    #[command(after_help = "Example:\n  hearth namespace put team-a --pin-quota 200GiB")]
    Namespace {
        /// The operation.
        #[command(subcommand)]
        command: NamespaceCommand,
    },
    /// Revokes the blocks of a model or a layout, and erases them in memory and on all drives.
    Purge(PurgeArgs),
    /// Shows or changes the cluster policy.
    #[command(after_help = "Example:\n  hearth policy set --replicas 2")]
    Policy {
        /// The operation.
        #[command(subcommand)]
        command: PolicyCommand,
    },
    /// Drains and removes nodes.
    #[command(
        subcommand,
        after_help = "Example:\n  hearth node drain 3 --wait && hearth node remove 3 --wait"
    )]
    Node(NodeCommand),
    /// Shows or changes the nodes that record where the blocks are, and shows their Raft groups.
    #[command(after_help = "Examples:\n  hearth directory\n  hearth directory resize --nodes 7")]
    Directory {
        /// The operation. Default: `show`.
        #[command(subcommand)]
        command: Option<DirectoryCommand>,
    },
    /// Measures the transports of blocks.
    #[command(subcommand, after_help = "Example:\n  hearth fabric probe")]
    Fabric(FabricCommand),
    /// Starts vLLM, SGLang or a worker of Dynamo with Hearth: adds the flags, merges them with yours, and replaces itself by
    /// the engine. Needs no running node.
    Run(Box<RunArgs>),
    /// Prints the flags that `run` would add, for an engine embedded in another application.
    EngineConfig(Box<EngineConfigArgs>),
    /// Verifies that an engine stores a new prompt, and that an engine without it loads it and produces the same output.
    Verify(VerifyArgs),
    /// Starts Claude Code or Codex with the settings for the model of a gateway. Changes no file, and needs no running node.
    Connect(ConnectArgs),
    /// Continues a cluster with one node after the majority of its voters was lost for good. Run it on a directory node,
    /// or on any node if none is left, while its hearthd is stopped.
    Recover(RecoverArgs),
    /// Completes the upgrade of a cluster.
    #[command(subcommand, after_help = "Example:\n  hearth upgrade finalize")]
    Upgrade(UpgradeCommand),
    /// Prints the completion script for a shell.
    #[command(after_help = "Example:\n  hearth completion bash > /etc/bash_completion.d/hearth")]
    Completion {
        /// The shell.
        shell: Shell,
    },
}

impl Command {
    /// Whether the command, or the engine that it configures, uses the data port. Only the certificate decides the namespace
    /// there.
    pub(crate) fn uses_data_port(&self) -> bool {
        matches!(
            self,
            Self::Put(_)
                | Self::Get(_)
                | Self::Retain(_)
                | Self::Demote(_)
                | Self::Fabric(_)
                | Self::Run(_)
                | Self::EngineConfig(_)
        )
    }

    /// Returns the layout and the prefix hashes of a command about stored blocks.
    pub(crate) fn blocks_mut(&mut self) -> Option<(&mut LayoutArgs, &mut Vec<PrefixHash>)> {
        match self {
            Self::Get(GetArgs { layout, hashes, .. })
            | Self::Locate(LocateArgs { layout, hashes, .. })
            | Self::Pin(PinArgs { layout, hashes, .. })
            | Self::Retain(RetainArgs { layout, hashes, .. })
            | Self::Demote(DemoteArgs { layout, hashes, .. })
            | Self::Prefetch(PrefetchArgs { layout, hashes, .. }) => Some((layout, hashes)),
            _ => None,
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Starts to drain a node: its blocks are copied to other nodes, and another node replaces it as a
    /// directory node where possible.
    #[command(after_help = "Example:\n  hearth node drain node-7400 --wait")]
    Drain {
        /// Id or name of the node.
        node: String,
        /// Waits until other nodes have all of its blocks, and shows the progress.
        #[arg(long)]
        wait: bool,
    },
    /// Shows the progress of drains and repairs, and the estimated remaining time.
    #[command(after_help = "Example:\n  hearth node progress")]
    Progress,
    /// Cancels a drain. The node stores new blocks again.
    #[command(after_help = "Example:\n  hearth node undrain node-7400")]
    Undrain {
        /// Id or name of the node.
        node: String,
    },
    /// Removes a node permanently. A running node erases its drives and then stops, and the command shows how long that
    /// takes. Neither the node nor its data directory can join again.
    #[command(after_help = "Example:\n  hearth node drain 3 --wait && hearth node remove 3 --wait")]
    Remove {
        /// Id or name of the node.
        node: String,
        /// Removes the node even if it is not drained. Blocks without a replica on another node are lost.
        #[arg(long)]
        force: bool,
        /// Waits until the node has erased its drives, and fails if it stops or does not respond before that.
        #[arg(long)]
        wait: bool,
    },
    /// Records that the drives of removed or replaced nodes were destroyed or sanitized, so that erasures no longer wait
    /// for them. This command erases nothing.
    #[command(after_help = "Example:\n  hearth node declare-destroyed 3 7")]
    DeclareDestroyed {
        /// Ids of the nodes, as `hearth purge --status` lists them.
        #[arg(value_name = "ID", value_parser = parse_node_id, required_unless_present = "all", conflicts_with = "all")]
        node_ids: Vec<u64>,
        /// Covers all nodes that are removed or replaced at present.
        #[arg(long)]
        all: bool,
    },
}

fn parse_node_id(text: &str) -> Result<u64, &'static str> {
    text.parse()
        .map_err(|_| "use the node's ID from `hearth purge --status`, because a later node may have its name")
}

#[derive(Debug, Subcommand)]
pub(crate) enum FabricCommand {
    /// Measures the latency and throughput of every transport to every node. The blocks used for this are
    /// removed afterwards.
    #[command(after_help = "Example:\n  hearth fabric probe --block-bytes 2560KiB")]
    Probe(ProbeArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ProbeArgs {
    /// Size of one block.
    #[arg(long, default_value = "1MiB", value_parser = parse_block_bytes, value_name = "SIZE")]
    pub(crate) block_bytes: u64,
    /// Number of blocks per transfer.
    #[arg(long, default_value_t = 32, value_name = "N")]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..=CHAIN_BLOCKS_MAX as u64))]
    pub(crate) blocks: usize,
}

fn parse_block_bytes(text: &str) -> Result<u64, String> {
    let bytes = hearth_text::size::parse_bytes(text)?;
    if !(1..=BLOCK_BYTES_MAX as u64).contains(&bytes) {
        return Err(format!("use a size from 1 B to {}", hearth_text::size::format(BLOCK_BYTES_MAX as u64)));
    }
    Ok(bytes)
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  hearth recover --data-dir /var/lib/hearth")]
pub(crate) struct RecoverArgs {
    /// The node's data directory.
    #[arg(long, value_hint = ValueHint::DirPath, value_parser = path_value(), value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// Addresses of other nodes, like --join of hearthd. Needed if their addresses have changed.
    #[arg(long, value_parser = list::non_empty(address::parse_host_port), value_name = "HOST:PORT")]
    pub(crate) join: Vec<CommaList<String>>,
    /// Recovers the cluster. Without this flag the command only shows what would be lost.
    #[arg(long)]
    pub(crate) yes: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Allows commands of a newer version in the Raft logs, once every node supports them. A downgrade to
    /// older builds is impossible afterwards.
    #[command(after_help = "Example:\n  hearth upgrade finalize")]
    Finalize {
        /// The version; 0 selects the newest version that the responding node supports.
        #[arg(long, default_value_t = 0, value_name = "N")]
        version: u32,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  hearth put kv.bin --block-bytes 1MiB\n  \
    hearth put kv.bin -o json | jq -r '.blocks[].hash' | xargs hearth get --out copy.bin")]
pub(crate) struct PutArgs {
    /// The file, or - for standard input.
    #[arg(value_parser = data_path_value())]
    pub(crate) file: PathBuf,
    /// Size of one block; the last one may be shorter.
    #[arg(long, default_value = "1MiB", value_parser = parse_block_bytes, value_name = "SIZE")]
    pub(crate) block_bytes: u64,
    /// Prefix hash of each block, in order. Default: chained digests of the content.
    #[arg(long = "hash", value_name = "HEX")]
    pub(crate) hashes: Vec<PrefixHash>,
    /// Acknowledgement to wait for: `host` (in memory) or `durable` (on disk, synced).
    #[arg(long, default_value = "durable", value_name = "LEVEL")]
    pub(crate) ack: AckLevel,
    /// Eviction priority, 0 to 100. Blocks with the lowest priority are evicted first.
    #[arg(long, default_value_t = 35, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) priority: u8,
    /// Seconds after which the priority falls back to 35. Default: never, or above 35 a day after the last use.
    #[arg(long, value_parser = duration::parse_seconds, value_name = "SECONDS")]
    pub(crate) ttl: Option<u64>,
    #[command(flatten)]
    pub(crate) layout: LayoutArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  hearth get 00112233445566778899aabbccddeeff --out block.bin")]
pub(crate) struct GetArgs {
    /// Prefix hashes of the blocks, in chain order.
    #[arg(required = true, value_name = "HASH")]
    pub(crate) hashes: Vec<PrefixHash>,
    /// File for the concatenated blocks; - is standard output. Default: only the report. The file is written
    /// or replaced only if all blocks were read.
    #[arg(long, value_parser = data_path_value(), value_name = "FILE")]
    pub(crate) out: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) layout: LayoutArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  hearth locate 00112233445566778899aabbccddeeff -o json")]
pub(crate) struct LocateArgs {
    /// Requires a response that reflects all earlier acknowledged writes. Fails if that takes too long.
    #[arg(long)]
    pub(crate) linearizable: bool,
    /// Prefix hashes of the blocks, in chain order.
    #[arg(required = true, value_name = "HASH")]
    pub(crate) hashes: Vec<PrefixHash>,
    #[command(flatten)]
    pub(crate) layout: LayoutArgs,
}

#[derive(Debug, Args)]
pub(crate) struct LayoutArgs {
    /// Block layout id (`Layout.id` in the Python package), in hexadecimal.
    #[arg(long, value_name = "HEX", conflicts_with = "model")]
    layout: Option<LayoutId>,
    /// Served model name: the blocks are segments in the model's newest layout. Any other name derives a layout for blocks
    /// that belong to no engine.
    #[arg(long, default_value = RAW_MODEL, value_name = "NAME")]
    model: String,
    /// The segments of the served model, once it is known to be one.
    #[arg(skip)]
    segments: Option<KeySeries>,
}

/// The default name for blocks that belong to no engine.
const RAW_MODEL: &str = "raw";

impl LayoutArgs {
    /// Returns the `--model` value, which may name a served model. `None` with `--layout` or the default name.
    pub(crate) fn model(&self) -> Option<&str> {
        if self.layout.is_some() || self.model == RAW_MODEL {
            return None;
        }
        Some(&self.model)
    }

    /// Selects a served model's segments, and replaces `hashes` with their blocks' prefix hashes. Each stored segment part is
    /// a block, so each hash is repeated once per part.
    pub(crate) fn select_segments(
        &mut self,
        segments: KeySeries,
        hashes: &mut Vec<PrefixHash>,
    ) -> Result<(), IdError> {
        self.layout = Some(hex::encode(&segments.layout_id).parse()?);

        let mut block_hashes = Vec::new();
        for hash in hashes.iter() {
            let segment_key = [&segments.key_prefix[..], hash.as_bytes(), &segments.key_suffix[..]].concat();
            let segment_hash = PrefixHash::new(&segment_key)?;
            block_hashes.extend(std::iter::repeat_n(segment_hash, segments.stored_parts as usize));
        }
        *hashes = block_hashes;
        self.segments = Some(segments);
        Ok(())
    }

    /// Returns the number of blocks for each hash on the command line.
    pub(crate) fn stored_parts(&self) -> usize {
        self.segments.as_ref().map_or(1, |segments| segments.stored_parts as usize)
    }

    /// Returns the key of each block. For a served model, `hashes` are those that [`Self::select_segments`] has set.
    pub(crate) fn keys(&self, hashes: &[PrefixHash]) -> Vec<BlockKey> {
        let layout = self.layout.unwrap_or_else(|| derive_raw_layout(&self.model));
        let part_count = self.segments.as_ref().map_or(1, |segments| segments.parts as u16);
        // The repetitions of a hash are the parts 0, 1, 2, ... of its segment.
        let part_indices = (0..self.stored_parts() as u16).cycle();

        let mut keys = Vec::new();
        for (hash, part_index) in hashes.iter().zip(part_indices) {
            keys.push(BlockKey::derive(layout, hash).part(part_index, part_count));
        }
        keys
    }
}

/// Derives a layout from a name, for blocks that belong to no engine.
fn derive_raw_layout(name: &str) -> LayoutId {
    let layout = Layout {
        model: name.to_owned(),
        revision: String::new(),
        dtype: "raw".into(),
        block_tokens: 1,
        tensor_parallel: (0, 1),
        pipeline_parallel: (0, 1),
        shape: Vec::new(),
        page_order: "raw".into(),
    };
    layout.id()
}
