//! A link on which one TCP connection gets a tenth of the rate, as in public clouds.

use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_client::{BlockBuf, Chain, Client, GetOptions, GetResult};
use hearth_harness::TIMEOUT;
use hearth_harness::blocks::{chain, put_all};
use hearth_proto::AckLevel;

use super::hosts::Hosts;

const RANKS: usize = 8;
const BLOCK_BYTES: usize = 1 << 20;
const PROMPT_BLOCKS: usize = 128;
/// The gets of a load, as the adapters of engines divide it.
const GET_BLOCKS: usize = 64;
const LINK_BYTES_PER_SECOND: usize = 100_000_000;
const FLOWS_PER_LINK: usize = 10;

/// The result of one load by all ranks.
pub(super) struct RankLoad {
    /// The duration, divided by the time in which the link carries the prompt once.
    pub(super) link_times: f64,
    /// The connections that have carried a part of it.
    pub(super) flow_count: usize,
}

/// Lets eight ranks on one host load the same prompt from another host, as those of a model with MLA do.
pub(super) async fn load_on_eight_ranks() -> anyhow::Result<RankLoad> {
    let hosts = Hosts::start(2, "1GiB").await?;
    let prompt = chain(1, PROMPT_BLOCKS);
    let stored = prompt.clone();
    hosts
        .on_engine(0, |engine| async move { put_all(&engine, &stored, BLOCK_BYTES, AckLevel::Host).await })
        .await?;
    hosts.cluster.wait_committed_blocks(PROMPT_BLOCKS as u64).await?;
    let mut ranks = Vec::new();
    for _ in 0..RANKS {
        ranks.push(hosts.connect(1).await?);
    }
    limit_flows(&hosts, 0)?;

    let started = Instant::now();
    let mut gets = Vec::new();
    for keys in prompt.keys().chunks(GET_BLOCKS) {
        for rank in &ranks {
            gets.push(hosts.spawn(1, fetch_and_get(rank.clone(), Chain::from_keys(keys.to_vec())?)));
        }
    }
    let hit_count: usize = join_all(gets).await.into_iter().sum();
    let link_seconds = (PROMPT_BLOCKS * BLOCK_BYTES) as f64 / LINK_BYTES_PER_SECOND as f64;
    let link_times = started.elapsed().as_secs_f64() / link_seconds;
    anyhow::ensure!(hit_count == RANKS * PROMPT_BLOCKS, "the ranks have received {hit_count} blocks");

    // Each class has a line such as "Sent 8388608 bytes".
    let statistics = hosts.network.output_on(0, "tc", "-s class show dev eth0 parent 1:1")?;
    let sent_bytes = statistics
        .lines()
        .filter_map(|line| line.trim().strip_prefix("Sent ")?.split(' ').next()?.parse::<usize>().ok());
    Ok(RankLoad { link_times, flow_count: sent_bytes.filter(|bytes| *bytes >= BLOCK_BYTES).count() })
}

/// Returns the number of blocks that a rank has received.
async fn fetch_and_get(rank: Client, blocks: Chain) -> usize {
    let options = GetOptions::with_timeout(TIMEOUT);
    let mut lookup = rank.lookup(&blocks, Some(TIMEOUT)).await;
    rank.fetch_to_local_node(&mut lookup, BLOCK_BYTES, Duration::from_secs(5), options).await;
    let buffers = (0..blocks.len()).map(|index| (index, BlockBuf::in_place())).collect();
    let mut hit_count = 0;
    let get = rank.get(&lookup, buffers, options, |_, result| {
        hit_count += usize::from(matches!(result, GetResult::Hit(_)));
    });
    get.await.expect("the request is well formed");
    hit_count
}

/// Limits what a host sends in total, and on each connection. A connection is identified by nine bits of its source port,
/// of which the lowest is always zero.
fn limit_flows(hosts: &Hosts, host: usize) -> anyhow::Result<()> {
    let flow_rate = LINK_BYTES_PER_SECOND / FLOWS_PER_LINK;
    let mut commands = format!(
        "qdisc add dev eth0 root handle 1: htb\n\
         class add dev eth0 parent 1: classid 1:1 htb rate {LINK_BYTES_PER_SECOND}bps burst 1m cburst 1m quantum 65536\n"
    );
    for flow in 0..256 {
        let class = format!("1:{:x}", 0x100 + flow);
        commands += &format!(
            "class add dev eth0 parent 1:1 classid {class} htb rate 8kbit ceil {flow_rate}bps cburst 128k quantum 65536\n\
             filter add dev eth0 parent 1: protocol ip prio 1 u32 match ip sport {} 0x1fe flowid {class}\n",
            flow << 1
        );
    }
    let file = hosts.cluster.folder().join("flows.tc");
    std::fs::write(&file, commands)?;
    hosts.network.run_on(host, "tc", &format!("-batch {}", file.display()))
}
