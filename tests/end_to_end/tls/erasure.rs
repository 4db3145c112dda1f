//! `hearth namespace delete`, `hearth purge` and the maximum age, checked against the bytes in the nodes' slabs.

use std::collections::HashSet;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use hearth_client::{Chain, Client, RouteError};
use hearth_harness::blocks::{chain, chain_in, get_all, get_when_listed, put_all};
use hearth_harness::{CertificateAuthority, NodeOptions, NodeProcess, TIMEOUT};
use hearth_proto::limits::SLAB_DATA_OFFSET_BYTES;
use hearth_proto::{AckLevel, BlockKey, LayoutId, router};
use hearth_workload::content;

use super::{BLOCK, config, start_alone, wait_nodes};
use crate::router::stored::{engine_layout, report_of, segments_of};
use crate::support::{hearth, hearth_ok, start_nodes, wait_until};

pub(super) fn has_traces(node: &NodeProcess, blocks: &Chain) -> bool {
    has_any_sector(node, blocks.keys())
}

/// Whether the node's slab has any sector of these blocks.
fn has_any_sector(node: &NodeProcess, keys: &[BlockKey]) -> bool {
    let mut wanted: HashSet<Vec<u8>> = HashSet::new();
    let mut payload = vec![0; BLOCK];
    for key in keys {
        content::fill(key, &mut payload);
        wanted.extend(payload.chunks(4_096).map(|sector| sector[..32].to_vec()));
    }
    let mut slab = File::open(node.data_dir().join("blocks/blocks.slab")).expect("the node has a slab");
    let mut sector = [0; 4_096];
    std::iter::from_fn(|| slab.read_exact(&mut sector).ok().map(|()| wanted.contains(&sector[..32])))
        .any(|is_found| is_found)
}

pub(super) fn layout_of(model: &str, number: u8) -> LayoutId {
    let mut layout = LayoutId([number; 32]);
    layout.0[..4].copy_from_slice(&LayoutId::model_tag(model));
    layout
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_namespace_leaves_no_bytes_and_other_tenants_keep_theirs() {
    let (authority, folder) =
        (CertificateAuthority::new().expect("keys"), tempfile::tempdir().expect("a folder"));
    let certificate = authority.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let node = start_alone(folder.path(), certificate.path()).await;
    let tls = format!("--tls-dir={}", certificate.path().display());
    let mut tenants = Vec::new();
    for (seed, name) in [(0, "alice"), (1, "bob")] {
        hearth_ok(&node.control_address(), &[&tls, "namespace", "put", name]);
        let certificate = authority.issue_to_tenant(name).expect("a certificate is issued");
        let client =
            Client::connect(config(&node, Some(certificate.path()))).await.expect("the node answers");
        put_all(&client, &chain(seed, 20), BLOCK, AckLevel::Durable).await.expect("stored");
        assert!(has_traces(&node, &chain(seed, 20)));
        tenants.push(client);
    }
    let delete =
        || hearth(&node.control_address(), &[&tls, "namespace", "delete", "alice", "--wait-for-zeros"]);
    delete().assert_printed(0, "no node is pending");
    assert!(!has_traces(&node, &chain(0, 20)) && has_traces(&node, &chain(1, 20)));
    assert_eq!(get_all(&tenants[1], &chain(1, 20), BLOCK, TIMEOUT).await.expect("INV-BYTES").hits.len(), 20);
    delete().assert_refused("there is no namespace");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_leaves_no_sector_on_a_node_that_was_killed_during_its_puts_into_a_full_tier() {
    let authority = CertificateAuthority::new().expect("keys");
    let folder = tempfile::tempdir().expect("a folder");
    let certificate = authority.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let tls = format!("--tls-dir={}", certificate.path().display());
    let options =
        NodeOptions { nvme_capacity: "128MiB".into(), extra: vec![tls.clone()], ..NodeOptions::default() };
    let mut node = NodeProcess::start(folder.path().to_owned(), None, options).expect("it starts");
    let admin = Client::new(config(&node, Some(certificate.path()))).expect("an address");
    wait_nodes(&admin, 1).await;
    // With this priority, Alice's blocks evict those of the other tenant instead of each other.
    hearth_ok(&node.control_address(), &[&tls, "namespace", "put", "alice", "--priority=80"]);
    let connect = async |name: &str| {
        let certificate = authority.issue_to_tenant(name).expect("a certificate is issued");
        Client::connect(config(&node, Some(certificate.path()))).await.expect("the node answers")
    };
    let (other, alice) = (connect("default").await, connect("alice").await);
    let filling = chain(0, (128 << 20) / BLOCK);
    put_all(&other, &filling, BLOCK, AckLevel::Durable).await.expect("stored");

    let acknowledged = chain(1, 8);
    let mut keys = acknowledged.keys().to_vec();
    let kill = async {
        put_all(&alice, &acknowledged, BLOCK, AckLevel::Durable).await.expect("stored");
        node.kill().expect("the node runs");
    };
    let keep_putting = async {
        for seed in 2..100 {
            let blocks = chain(seed, 32);
            keys.extend_from_slice(blocks.keys());
            put_all(&alice, &blocks, BLOCK, AckLevel::Host).await.expect("stored");
        }
    };
    tokio::select! {
        () = kill => {}
        () = keep_putting => panic!("the puts have ended before the kill"),
    }
    drop(alice);
    assert!(has_any_sector(&node, &keys));

    node.launch().expect("the node starts");
    wait_nodes(&admin, 1).await;
    hearth(&node.control_address(), &[&tls, "namespace", "delete", "alice", "--wait-for-zeros"])
        .assert_printed(0, "no node is pending");
    assert!(!has_any_sector(&node, &keys) && has_traces(&node, &filling));
}

/// If `purged.json` is damaged, a node cannot know which cluster's tenants its blocks belong to (INV-TENANT).
#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_damaged_record_of_purges_erases_the_blocks_of_tenants() {
    let authority = CertificateAuthority::new().expect("keys");
    let folder = tempfile::tempdir().expect("a folder");
    let certificate = authority.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let mut node = start_alone(folder.path(), certificate.path()).await;
    let tls = format!("--tls-dir={}", certificate.path().display());
    hearth_ok(&node.control_address(), &[&tls, "namespace", "put", "alice"]);
    let of_tenant = authority.issue_to_tenant("alice").expect("a certificate is issued");
    let client = Client::connect(config(&node, Some(of_tenant.path()))).await.expect("the node answers");
    let blocks = chain(0, 20);
    put_all(&client, &blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    assert!(has_traces(&node, &blocks));

    node.kill().expect("the node runs");
    std::fs::write(node.data_dir().join("purged.json"), "{").expect("the folder is writable");
    node.launch().expect("the node starts");

    wait_until("the blocks are erased", async || !has_traces(&node, &blocks)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_cannot_read_its_record_of_purges_does_not_start_and_keeps_the_blocks_of_tenants() {
    let authority = CertificateAuthority::new().expect("keys");
    let folder = tempfile::tempdir().expect("a folder");
    let certificate = authority.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let mut node = start_alone(folder.path(), certificate.path()).await;
    let tls = format!("--tls-dir={}", certificate.path().display());
    hearth_ok(&node.control_address(), &[&tls, "namespace", "put", "alice"]);
    let of_tenant = authority.issue_to_tenant("alice").expect("a certificate is issued");
    let client = Client::connect(config(&node, Some(of_tenant.path()))).await.expect("the node answers");
    let blocks = chain(0, 20);
    put_all(&client, &blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    node.kill().expect("the node runs");

    // Reading a folder as a file fails even for root, which permissions would not stop.
    let record = node.data_dir().join("purged.json");
    let saved_record = folder.path().join("saved.json");
    std::fs::rename(&record, &saved_record).expect("the node has written its record");
    std::fs::create_dir(&record).expect("the folder is writable");
    node.launch().expect("the process starts");
    let status = node.wait_exit(TIMEOUT).await.expect("the node ends");
    assert_eq!(status.code(), Some(1), "{}", node.log_tail());
    assert!(node.read_log().contains(&format!("cannot read {}", record.display())), "{}", node.log_tail());

    std::fs::remove_dir(&record).expect("the folder is empty");
    std::fs::rename(&saved_record, &record).expect("the folder is writable");
    node.launch().expect("the node starts");
    wait_nodes(&Client::new(config(&node, Some(certificate.path()))).expect("an address"), 1).await;
    // The first client may have paused the node while it was down.
    let client = Client::connect(config(&node, Some(of_tenant.path()))).await.expect("the node answers");
    let got = get_when_listed(&client, &blocks, BLOCK).await.expect("INV-BYTES");
    assert_eq!(got.hits.len(), 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_layouts_and_prompts_of_a_tenant_are_its_own_but_an_operator_can_erase_them() {
    let authority = CertificateAuthority::new().expect("keys");
    let folder = tempfile::tempdir().expect("a folder");
    let certificate = authority.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let node = start_alone(folder.path(), certificate.path()).await;
    let tls = format!("--tls-dir={}", certificate.path().display());
    hearth_ok(&node.control_address(), &[&tls, "namespace", "put", "alice"]);
    let mut clients = Vec::new();
    for name in ["alice", "default"] {
        let certificate = authority.issue_to_tenant(name).expect("a certificate is issued");
        clients
            .push(Client::connect(config(&node, Some(certificate.path()))).await.expect("the node answers"));
    }
    let [alice, default] = &clients[..] else { panic!("there are two clients") };

    let prompt: Vec<u32> = (0..256).collect();
    let blocks = segments_of(&engine_layout(1), &prompt);
    put_all(alice, &blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    alice
        .engines()
        .report(report_of("a", Some(engine_layout(1))), Some(TIMEOUT))
        .await
        .expect("tenants may report");
    assert_eq!(alice.engines().layouts("m").await.expect("the node answers").len(), 1);
    assert_eq!(default.engines().layouts("m").await.expect("the node answers"), []);
    let chain = |tenant: &str| router::Chain {
        model: "m".into(),
        tenant: tenant.into(),
        token_ids: prompt.clone(),
        ..Default::default()
    };

    // An engine of another namespace with the same layout finds nothing.
    default
        .engines()
        .report(report_of("d", Some(engine_layout(1))), Some(TIMEOUT))
        .await
        .expect("the report is valid");
    let found = default.routing().lookup(chain(""), Some(TIMEOUT)).await.expect("the model is known");
    assert_eq!(found.cluster.map(|cluster| cluster.disk_blocks), Some(0));
    assert!(matches!(
        default.routing().lookup(chain("alice"), Some(TIMEOUT)).await,
        Err(RouteError::Unknown { .. })
    ));

    hearth(&node.control_address(), &[&tls, "status"]).assert_printed(0, "m (alice)");

    // A tenant cannot add other blocks to the purge of a model by registering their tag under its name.
    let models = vec!["other".to_owned()];
    let other = router::EngineLayout { models: models.clone(), ..engine_layout(2) };
    let report = router::ReportEngineRequest { models, ..report_of("other", Some(other)) };
    default.engines().report(report, Some(TIMEOUT)).await.expect("the report is valid");
    let forged = router::EngineLayout { models: vec!["other".into()], ..engine_layout(1) };
    alice
        .engines()
        .report(report_of("forged", Some(forged)), Some(TIMEOUT))
        .await
        .expect("the report is valid");
    hearth_ok(&node.control_address(), &[&tls, "purge", "--model=other", "--wait-for-zeros"]);
    assert!(has_traces(&node, &blocks));

    hearth_ok(
        &node.control_address(),
        &[&tls, "purge", "--model=m", "--namespace=alice", "--wait-for-zeros"],
    );
    assert!(!has_traces(&node, &blocks));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_reaches_a_node_that_returns_later_and_one_that_drains() {
    let mut cluster = start_nodes(3).await;
    let address = cluster.nodes[0].control_address();
    let layouts = [layout_of("a", 1), layout_of("a", 2), layout_of("b", 1), layout_of("b", 2)];
    let chains = layouts.map(|layout| chain_in(layout, 0, 20));
    for (blocks, node) in chains.iter().zip([0, 2, 1, 1]) {
        cluster.put_on(node, blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    }
    hearth(&address, &["purge", "--model=a"]).assert_refused("nothing was erased");
    assert!(has_traces(&cluster.nodes[0], &chains[0]));
    hearth(&address, &["purge", "--layout-model=c"]).assert_refused("check the name");

    cluster.nodes[2].kill().expect("the node runs");
    hearth(&address, &["purge", "--layout-model=a", "--wait-for-zeros"])
        .assert_printed(1, "it erases the blocks when it returns");
    assert!(!has_traces(&cluster.nodes[0], &chains[0]) && has_traces(&cluster.nodes[2], &chains[1]));
    cluster.launch_all().await.expect("the node returns");
    wait_until("no node is pending", async || hearth(&address, &["purge", "--status"]).code == Some(0)).await;

    let drained = cluster.node_id(1).await.expect("the node answers").to_string();
    std::thread::scope(|scope| {
        scope.spawn(|| hearth_ok(&address, &["node", "drain", &drained]));
        hearth_ok(&address, &["purge", "--layout", &layouts[2].to_string(), "--wait-for-zeros"]);
    });
    for node in &cluster.nodes {
        assert_eq!(chains[..3].iter().position(|blocks| has_traces(node, blocks)), None);
    }
    let client = cluster.client(0).await.expect("the node answers");
    assert_eq!(get_when_listed(&client, &chains[3], BLOCK).await.expect("INV-BYTES").hits.len(), 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_waits_for_a_disk_tier_that_is_switched_off() {
    let (mut cluster, blocks) = (start_nodes(1).await, chain_in(layout_of("a", 1), 0, 4));
    let address = cluster.nodes[0].control_address();
    cluster.put_on(0, &blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    cluster.nodes[0].kill().expect("the node runs");
    let capacity = std::mem::replace(&mut cluster.nodes[0].options.nvme_capacity, "0".into());
    cluster.launch_all().await.expect("the node returns");
    let purge = hearth(&address, &["purge", "--layout-model=a", "--wait-for-zeros", "--timeout-seconds=1"]);
    purge.assert_printed(1, "the erasure is not complete");
    let status = || hearth(&address, &["purge", "--status"]);
    wait_until("the purge waits", async || status().out.contains("is switched off")).await;
    // The revocation does not wait for the zeros.
    hearth(&address, &["purge", "--all-models"]).assert_printed(0, "revoked on all nodes");
    cluster.nodes[0].kill().expect("the node runs");
    cluster.nodes[0].options.nvme_capacity = capacity;
    cluster.launch_all().await.expect("the node returns");
    wait_until("no node is pending", async || status().code == Some(0)).await;
    assert!(!has_traces(&cluster.nodes[0], &blocks));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_erases_what_a_killed_node_wrote_over_other_blocks_and_states_its_zeros() {
    let mut cluster = start_nodes(1).await;
    let address = cluster.nodes[0].control_address();
    let kept = chain_in(layout_of("kept", 1), 0, 4);
    let purged = chain_in(layout_of("purged", 1), 0, 4);
    for blocks in [&kept, &purged] {
        cluster.put_on(0, blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    }
    cluster.nodes[0].kill().expect("the node runs");
    // The node has evicted the first record, and has begun to reuse its space before the index on disk knew that.
    let mut payload = vec![0; BLOCK];
    content::fill(&purged.keys()[0], &mut payload);
    let slab = File::options().write(true).open(cluster.nodes[0].data_dir().join("blocks/blocks.slab"));
    slab.and_then(|slab| slab.write_all_at(&payload[..4_096], SLAB_DATA_OFFSET_BYTES))
        .expect("the slab is writable");
    cluster.launch_all().await.expect("the node returns");

    let report =
        hearth_ok(&address, &["purge", "--layout-model=purged", "--wait-for-zeros", "-o", "json"]).json();
    assert!(!has_traces(&cluster.nodes[0], &purged) && has_traces(&cluster.nodes[0], &kept));
    assert_eq!(report["purges"][0]["zeroed_bytes"], 5 * (BLOCK + 128).next_multiple_of(4_096));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_maximum_age_erases_blocks_that_were_pinned_and_moved_before_it_was_set() {
    const MAX_AGE: Duration = Duration::from_secs(8);
    let cluster = start_nodes(2).await;
    let address = cluster.nodes[0].control_address();
    let client = cluster.client(0).await.expect("the node answers");
    let (old, young) = (chain(0, 4), chain(1, 4));
    cluster.put_on(1, &old, BLOCK, AckLevel::Durable).await.expect("stored");
    tokio::time::sleep(MAX_AGE).await;
    client
        .pin([1; 16], &old, Duration::from_secs(600), Some(TIMEOUT))
        .await
        .expect("the blocks fit the quota");
    let drained = cluster.node_id(1).await.expect("the node answers").to_string();
    hearth_ok(&address, &["node", "drain", &drained, "--wait"]);
    assert_eq!(get_when_listed(&client, &old, BLOCK).await.expect("INV-BYTES").hits.len(), 4);
    assert!(has_traces(&cluster.nodes[0], &old));

    hearth_ok(&address, &["namespace", "put", "default", "--max-age", &MAX_AGE.as_secs().to_string()]);
    put_all(&client, &young, BLOCK, AckLevel::Durable).await.expect("stored");
    assert_eq!(get_when_listed(&client, &young, BLOCK).await.expect("INV-BYTES").hits.len(), 4);
    assert!(get_all(&client, &old, BLOCK, TIMEOUT).await.expect("INV-BYTES").hits.is_empty());

    wait_until("the blocks in use expire", async || {
        get_all(&client, &young, BLOCK, TIMEOUT).await.expect("INV-BYTES").hits.is_empty()
    })
    .await;
    for node in &cluster.nodes {
        wait_until("the blocks are erased", async || !has_traces(node, &old) && !has_traces(node, &young))
            .await;
    }
}
