//! A node that answers its clients, but exchanges no metadata with the cluster.

use hearth_client::Client;
use hearth_harness::blocks::{chain, put_all};
use hearth_harness::client_config;
use hearth_proto::{AckLevel, NodeId};
use rustix::process::Resource;

use crate::support::{hearth, start_nodes, wait_not_ready, wait_until, wait_visible};

#[tokio::test(flavor = "multi_thread")]
async fn clients_leave_a_node_that_cannot_write_its_metadata_and_return() {
    let cluster = start_nodes(3).await;
    let (node, id) = (&cluster.nodes[2], NodeId(cluster.node_id(2).await.expect("the node answers")));
    let config = client_config([node.control_address()]);
    let engine = Client::connect(config).await.expect("the node answers");
    let mut seed = 100;
    let mut wait_puts_local = async |is_local: bool| {
        wait_until("puts go to the right node", async || {
            seed += 1;
            put_all(&engine, &chain(seed, 1), 64, AckLevel::Host).await.expect("stored").contains(&id)
                == is_local
        })
        .await;
    };

    node.set_limit(Resource::Fsize, Some(1)).expect("the node runs");
    wait_puts_local(false).await;
    wait_not_ready(node.http_port, "has stopped").await;
    let other = cluster.put_on(0, &chain(1, 16), 64, AckLevel::Host).await.expect("stored");
    wait_visible(&engine, &chain(1, 16)).await;
    put_all(&engine, &chain(2, 16), 64, AckLevel::Host).await.expect("stored");
    wait_visible(&other, &chain(2, 16)).await;
    hearth(&node.control_address(), &["doctor"]).assert_printed(1, "has stopped");

    node.set_limit(Resource::Fsize, None).expect("the node runs");
    wait_puts_local(true).await;
    wait_until("lookups go to the local node again", async || {
        engine.lookup(&chain(1, 16), None).await.source().is_some_and(|source| source.node == id)
    })
    .await;
}
