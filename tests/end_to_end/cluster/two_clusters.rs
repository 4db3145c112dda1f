//! Seeds that lose their disks while other members remain, and addresses that pass to another cluster (INV-MEMBER).

use hearth_client::{Client, ClientConfig, PutOptions, PutResult};
use hearth_harness::blocks::{blocks, chain, put_all};
use hearth_harness::{ClusterOptions, NodeOptions, TIMEOUT, TestCluster, client_config};
use hearth_proto::AckLevel;

use crate::support::{hearth, is_visible, start_nodes_with, wait_not_ready, wait_visible};

/// Starts three seeds, which vote, and further nodes. Then the seeds are killed and lose their disks.
async fn lose_seeds(further_nodes: usize) -> TestCluster {
    let node = NodeOptions::minimal(&[]);
    let options = ClusterOptions { node: node.clone(), ..ClusterOptions::default() };
    let mut cluster = TestCluster::start_together(options).await.expect("the seeds form a cluster");
    let seeds = cluster.seeds(0).join(",");
    for index in 3..3 + further_nodes {
        cluster.add_node(&node).expect("the folder is writable");
        cluster.nodes[index].join = Some(seeds.clone());
        cluster.nodes[index].launch().expect("the node starts");
    }
    cluster.launch_all().await.expect("all nodes are ready");
    for seed in &mut cluster.nodes[..3] {
        seed.kill().expect("the node runs");
        std::fs::remove_dir_all(seed.data_dir()).expect("the disk is lost");
    }
    cluster
}

async fn wait_seeds_ready(cluster: &mut TestCluster) {
    for seed in &mut cluster.nodes[..3] {
        seed.wait_ready(TIMEOUT).await.expect("the seeds serve");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_seeds_form_no_second_cluster_and_one_from_behind_a_partition_stops() {
    let mut cluster = lose_seeds(4).await;
    for seed in &mut cluster.nodes[..3] {
        seed.launch().expect("the node starts");
    }
    for seed in &cluster.nodes[..3] {
        wait_not_ready(seed.http_port, "no second cluster is formed").await;
    }

    for node in &cluster.nodes[3..] {
        node.pause().expect("the node runs");
    }
    wait_seeds_ready(&mut cluster).await;
    let client =
        Client::connect(ClientConfig::new(&cluster.seeds(0)[..3])).await.expect("the new cluster answers");
    for node in &cluster.nodes[3..] {
        node.resume().expect("the node runs");
    }
    for seed in &cluster.nodes[..3] {
        wait_not_ready(seed.http_port, "there are two clusters").await;
    }
    let put = client.put(&chain(1, 1), &blocks(&chain(1, 1), 64), PutOptions::default()).await;
    assert!(matches!(put.as_deref(), Ok([PutResult::NotStored(_)])), "{put:?}");
    for node in [0, 3] {
        hearth(&cluster.nodes[node].control_address(), &["doctor"]).assert_printed(1, "another cluster");
    }

    // One forgotten node does not stop a cluster.
    cluster.nodes.truncate(4);
    wait_not_ready(cluster.nodes[3].http_port, "there are two clusters").await;
    wait_seeds_ready(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_follows_its_seed_to_a_new_cluster_of_the_same_name_but_no_other_address() {
    let mut cluster = start_nodes_with(2, NodeOptions::minimal(&[])).await;
    let client = Client::connect(ClientConfig::new(&cluster.seeds(0)[..1])).await.expect("the seed answers");
    for node in &mut cluster.nodes {
        node.kill().expect("the node runs");
        std::fs::remove_dir_all(node.data_dir()).expect("the disk is lost");
        node.join = None;
    }
    for index in [1, 0] {
        cluster.nodes[index].launch().expect("the node starts");
        cluster.nodes[index].wait_ready(TIMEOUT).await.expect("the node forms a cluster of its own");
        let prompt = chain(index as u64, 4);
        let config = client_config(&cluster.seeds(index)[..1]);
        let writer = Client::connect(config).await.expect("the node answers");
        put_all(&writer, &prompt, 64, AckLevel::Host).await.expect("stored");
        match index {
            0 => wait_visible(&client, &prompt).await,
            _ => assert!(!is_visible(&client, &prompt).await, "the client uses an unrelated cluster"),
        }
    }
    assert_eq!(client.admin().nodes().await.expect("the seed answers").nodes.len(), 1);
}
