//! Tests of fair shares: without any quota, a tenant that floods a node takes neither the blocks nor the writes of another.

use hearth_client::Client;
use hearth_harness::{NodeOptions, TIMEOUT, TlsNode};
use hearth_proto::AckLevel;

use super::AGING;
use crate::storage::small_nodes::{BLOCKS, assert_readable, count_durable, put_chains, small_node};
use crate::support::wait_until;

/// Number of chains that fill the memory or the disk of a small node twice.
const FLOOD_CHAINS: u64 = 64;

/// A node with two tenants.
struct SharedNode {
    _node: TlsNode,
    quiet: Client,
    flooding: Client,
}

impl SharedNode {
    async fn start(options: NodeOptions) -> Self {
        let mut node = TlsNode::new(options).expect("a folder");
        node.launch(TIMEOUT).await.expect("the node starts");
        let [quiet, flooding] =
            [TlsNode::TENANT, TlsNode::ENGINE].map(|role| node.client(role).expect("a certificate"));
        Self { _node: node, quiet, flooding }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_tenant_keeps_its_blocks_in_a_flood() {
    const QUIET_CHAINS: u64 = 10;
    for (nvme_capacity, ack) in [("128MiB", AckLevel::Durable), ("0", AckLevel::Host)] {
        let node =
            SharedNode::start(NodeOptions { nvme_capacity: nvme_capacity.into(), ..small_node(&[]) }).await;
        put_chains(&node.quiet, 0..QUIET_CHAINS, ack).await;
        put_chains(&node.flooding, 0..FLOOD_CHAINS - 20, ack).await;
        // Chains within one tick of the store's clock are equally old, and lose their ends together.
        tokio::time::sleep(AGING).await;
        put_chains(&node.flooding, FLOOD_CHAINS - 20..FLOOD_CHAINS, ack).await;

        assert_readable(&node.quiet, 0..QUIET_CHAINS).await;
        // The flood has the rest of the node, which exceeds half of it.
        assert_readable(&node.flooding, FLOOD_CHAINS - 20..FLOOD_CHAINS).await;
        if ack == AckLevel::Durable {
            assert_eq!(count_durable(&node.quiet, 0..QUIET_CHAINS).await, QUIET_CHAINS as usize * BLOCKS);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_tenant_writes_after_a_flood_has_spent_the_write_budget() {
    /// Nearly half of the burst, which is the budget of an hour.
    const QUIET_CHAINS: u64 = 7;
    let options = NodeOptions { nvme_capacity: "512MiB".into(), ..small_node(&["--write-budget=1536MiB"]) };
    let node = SharedNode::start(options).await;
    put_chains(&node.flooding, 0..FLOOD_CHAINS, AckLevel::Host).await;
    put_chains(&node.quiet, 0..QUIET_CHAINS, AckLevel::Host).await;
    put_chains(&node.flooding, FLOOD_CHAINS..2 * FLOOD_CHAINS, AckLevel::Host).await;

    wait_until("all blocks of the quiet tenant are written", async || {
        count_durable(&node.quiet, 0..QUIET_CHAINS).await == QUIET_CHAINS as usize * BLOCKS
    })
    .await;
    assert_readable(&node.quiet, 0..QUIET_CHAINS).await;
    let flood_blocks = count_durable(&node.flooding, 0..2 * FLOOD_CHAINS).await;
    assert!((64..=65).contains(&flood_blocks), "the flood has written {flood_blocks} MiB of a burst of 64");
}
