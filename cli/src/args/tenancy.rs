//! Arguments of `namespace`, `purge`, `pin`, `retain`, `demote`, `prefetch` and `policy`.

use clap::{Args, Subcommand, ValueEnum};
use hearth_proto::{LayoutId, PrefixHash, hex};
use hearth_text::{duration, size};

use super::LayoutArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum NamespaceCommand {
    /// Creates a namespace, or changes the given settings of an existing one.
    Put(NamespacePutArgs),
    /// Lists the namespaces with their settings, and their bytes, hits, writes and evictions on all nodes.
    #[command(after_help = "Example:\n  hearth namespace list -o json | jq '.namespaces[].name'")]
    List,
    /// Deletes a namespace without pins, and erases its blocks in memory and on all drives.
    #[command(after_help = "Example:\n  hearth namespace delete team-a")]
    Delete {
        /// Name of the namespace.
        name: String,
        #[command(flatten)]
        wait: PurgeWaitArgs,
    },
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("blocks").required(true))]
#[command(after_help = "Examples:\n  hearth purge --model llama\n  hearth purge --status")]
pub(crate) struct PurgeArgs {
    /// Revokes and erases everything that engines with this served name have stored, and lists the engines whose prefix
    /// caches must be reset. Other names for the same weights are affected too.
    #[arg(long, value_name = "NAME", group = "blocks")]
    pub(crate) model: Option<String>,
    /// Like --model, for all engines of the namespace.
    #[arg(long, group = "blocks")]
    pub(crate) all_models: bool,
    /// Erases all layouts with this `Layout.model` (Python package) or this --model (`put`), in all namespaces. Clients can
    /// store the blocks again.
    #[arg(long, value_name = "NAME", group = "blocks")]
    pub(crate) layout_model: Option<String>,
    /// Erases one layout (`Layout.id` in the Python package). For an engine's layout, erases all layouts with the same
    /// weights.
    #[arg(long, value_name = "HEX", group = "blocks")]
    pub(crate) layout: Option<LayoutId>,
    /// Erases nothing, and shows the earlier purges and the engines that must be emptied. The exit status is 1 while a
    /// node has not finished them.
    #[arg(long, group = "blocks")]
    status: bool,
    #[command(flatten)]
    pub(crate) wait: PurgeWaitArgs,
}

#[derive(Debug, Args)]
pub(crate) struct PurgeWaitArgs {
    /// Waits until the running nodes have overwritten the blocks, and not only until they have stopped serving them.
    /// Fails if a node that is down, removed or replaced may still have them.
    #[arg(long)]
    pub(crate) wait_for_zeros: bool,
    /// How long to wait for the running nodes. They continue after that.
    #[arg(long, default_value_t = 600, value_parser = duration::parse_seconds, value_name = "SECONDS")]
    pub(crate) timeout_seconds: u64,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  hearth namespace put team-a --quota 2TiB --pin-quota 200GiB\n  \
    hearth namespace put default --pin-quota 10GiB")]
pub(crate) struct NamespacePutArgs {
    /// Name of the namespace: 1 to 64 letters, digits, '-', '_' or '.'.
    pub(crate) name: String,
    /// Storage quota over all nodes, including replicas; 0 is unlimited.
    #[arg(long, value_parser = with_zero_as("none", size::parse), value_name = "SIZE")]
    pub(crate) quota: Option<u64>,
    /// Limit of pinned bytes; 0 allows no pins.
    #[arg(long, value_parser = size::parse, value_name = "SIZE")]
    pub(crate) pin_quota: Option<u64>,
    /// Default eviction priority of its blocks, 0 to 100.
    #[arg(long, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) priority: Option<u8>,
    /// Seconds after which that priority falls back to 35; 0 is never, or above 35 a day after the last use.
    #[arg(long, value_parser = duration::parse_seconds, value_name = "SECONDS")]
    pub(crate) ttl: Option<u64>,
    /// Time after its first put by which a block is removed and then overwritten, even if it is used or pinned, such as
    /// 24h. At most 30 days; 0 is never.
    #[arg(long, value_parser = with_zero_as("none", duration::parse_seconds), value_name = "SECONDS")]
    pub(crate) max_age: Option<u64>,
    /// Replicas per block; 0 uses the cluster policy.
    #[arg(long, value_parser = with_zero_as("policy", str::parse::<u32>))]
    pub(crate) replicas: Option<u32>,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  hearth pin 00112233445566778899aabbccddeeff --ttl 3600")]
pub(crate) struct PinArgs {
    /// Prefix hashes of the blocks, in chain order.
    #[arg(required = true, value_name = "HASH")]
    pub(crate) hashes: Vec<PrefixHash>,
    /// Seconds until the pin expires, unless it is renewed.
    #[arg(long, default_value_t = 3_600, value_parser = duration::parse_seconds, value_name = "SECONDS")]
    pub(crate) ttl: u64,
    /// Pin id. Default: a digest of the blocks, so that pinning them again renews the pin.
    #[arg(long, value_name = "HEX")]
    pub(crate) id: Option<PinId>,
    #[command(flatten)]
    pub(crate) layout: LayoutArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  hearth retain 00112233445566778899aabbccddeeff --priority 90 --ttl 600")]
pub(crate) struct RetainArgs {
    /// Prefix hashes of the blocks, in chain order.
    #[arg(required = true, value_name = "HASH")]
    pub(crate) hashes: Vec<PrefixHash>,
    /// New eviction priority, 0 to 100.
    #[arg(long, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) priority: u8,
    /// Seconds after which the priority falls back to 35. Default: never, or above 35 a day after the last use.
    #[arg(long, value_parser = duration::parse_seconds, value_name = "SECONDS")]
    pub(crate) ttl: Option<u64>,
    #[command(flatten)]
    pub(crate) layout: LayoutArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  hearth demote $(cat session.hashes) --first-block 12")]
pub(crate) struct DemoteArgs {
    /// Prefix hashes of the blocks, in chain order.
    #[arg(required = true, value_name = "HASH")]
    pub(crate) hashes: Vec<PrefixHash>,
    /// Number of blocks at the start that keep their rank, such as a system prompt that other sessions share.
    #[arg(long, default_value_t = 0, value_name = "COUNT")]
    pub(crate) first_block: usize,
    #[command(flatten)]
    pub(crate) layout: LayoutArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  hearth prefetch $(cat session.hashes) --node 2")]
pub(crate) struct PrefetchArgs {
    /// Prefix hashes of the blocks, in chain order.
    #[arg(required = true, value_name = "HASH")]
    pub(crate) hashes: Vec<PrefixHash>,
    /// Id of the node that will need the blocks. By default each block stays on its node.
    #[arg(long, value_name = "ID")]
    pub(crate) node: Option<u64>,
    /// Tier to which the blocks are moved: `host` is memory.
    #[arg(long, default_value = "host", value_name = "TIER")]
    pub(crate) tier: PrefetchTier,
    #[command(flatten)]
    pub(crate) layout: LayoutArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum PrefetchTier {
    Host,
    Nvme,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// Shows the cluster policy.
    #[command(after_help = "Example:\n  hearth policy show -o json")]
    Show,
    /// Changes the given settings of the cluster policy.
    Set(PolicySetArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  hearth policy set --replicas 2 --transfer-rate 2GiB")]
pub(crate) struct PolicySetArgs {
    /// Replicas per block, each on a different node; 0 is the same as 1.
    #[arg(long)]
    pub(crate) replicas: Option<u32>,
    /// Bytes per second that each node may send to other nodes: replicas, repairs, drains, moves, popular copies and
    /// prefetches. Examples: 2GiB/s, 100Gbit/s. 0 is the default of 12GiB/s.
    #[arg(long, value_parser = with_zero_as("default", size::parse_rate), value_name = "RATE")]
    pub(crate) transfer_rate: Option<u64>,
    /// Seconds over which the share of new blocks for a new or returned node grows; 0 is the default.
    #[arg(long, value_parser = with_zero_as("default", duration::parse_seconds), value_name = "SECONDS")]
    pub(crate) ramp: Option<u64>,
}

/// Returns a parser that also accepts the `word` that the tables print in place of 0.
fn with_zero_as<T: Default, E>(
    word: &'static str,
    parse: fn(&str) -> Result<T, E>,
) -> impl Fn(&str) -> Result<T, E> + Clone {
    move |text| if text.trim() == word { Ok(T::default()) } else { parse(text) }
}

/// Id of a pin: 16 bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PinId(pub(crate) [u8; 16]);

impl std::str::FromStr for PinId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match hex::decode_array(text) {
            Some(id) => Ok(Self(id)),
            None => Err(format!("{text:?} is not a pin id; use 32 hexadecimal digits")),
        }
    }
}
