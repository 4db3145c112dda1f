//! The usage of namespaces, as operators and tenants see it.

use std::path::PathBuf;

use hearth_harness::TlsNode;
use serde_json::{Value, json};

use super::*;
use crate::support::{CommandOutput, hearth};

const MIB: usize = 1 << 20;
const OTHER_TENANT: &str = "hearth://namespace/team-b";

/// A node with TLS and the namespaces `team-a` and `team-b`.
struct Deployment {
    node: TlsNode,
    operator: PathBuf,
}

impl Deployment {
    async fn start(options: NodeOptions) -> Self {
        let mut node = TlsNode::new(options).expect("a folder");
        node.launch(TIMEOUT).await.expect("the node starts");
        let deployment = Self { operator: node.issue(TlsNode::OPERATOR).expect("a certificate"), node };
        deployment.run(&deployment.operator, "namespace put team-b").assert_printed(0, "created");
        deployment
    }

    fn run(&self, certificate: &Path, arguments: &str) -> CommandOutput {
        let flag = format!("--tls-dir={}", certificate.display());
        let arguments: Vec<&str> = [flag.as_str()].into_iter().chain(arguments.split(' ')).collect();
        hearth(&self.node.control_address(), &arguments)
    }

    /// Returns the usage of a namespace in the operator's `hearth namespace list`; null if it is not listed.
    fn usage(&self, name: &str) -> Value {
        let listed = self.run(&self.operator, "namespace list -o json").json();
        let namespaces = listed["namespaces"].as_array().expect("a list");
        namespaces
            .iter()
            .find(|entry| entry["name"] == name)
            .map_or(Value::Null, |entry| entry["usage"].clone())
    }

    async fn http_get(&self, path: &str) -> String {
        get(connect(&raw_client(&self.operator), self.node.process.http_port).await, path).await
    }

    /// Puts `count` blocks of 1 MiB with the role in `uri`. Returns the client.
    async fn put(&self, uri: &str, count: usize) -> Client {
        let client = self.node.client(uri).expect("a certificate");
        put_all(&client, &chain(1, count), MIB, AckLevel::Durable).await.expect("the blocks are stored");
        client
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_is_the_sum_of_all_nodes_until_the_namespace_is_deleted() {
    let deployment = Deployment::start(NodeOptions::default()).await;
    let folder = tempfile::tempdir().expect("a folder");
    let of_node = deployment.node.issue("hearth://node").expect("a certificate");
    let extra = vec![format!("--tls-dir={}", of_node.display()), "--storage-only=true".into()];
    let options = NodeOptions { extra, ..NodeOptions::default() };
    let seed = Some(deployment.node.control_address());
    let second = NodeProcess::start(folder.path().to_owned(), seed, options).expect("it starts");
    let of_tenant = deployment.node.issue(TlsNode::TENANT).expect("a certificate");
    let remote = Client::new(config(&second, Some(&of_tenant))).expect("an address");
    wait_nodes(&remote, 2).await;
    wait_nodes(&deployment.node.client(TlsNode::OPERATOR).expect("a certificate"), 2).await;

    let local = deployment.put(TlsNode::TENANT, 3).await;
    put_all(&remote, &chain(2, 2), MIB, AckLevel::Durable).await.expect("the blocks are stored");
    get_all(&local, &chain(1, 3), MIB, TIMEOUT).await.expect("the blocks are intact");
    deployment.put(OTHER_TENANT, 1).await;

    let expected = json!({
        "host_bytes": 5 * MIB, "nvme_bytes": 5 * MIB, "hit_blocks": 3, "hit_bytes": 3 * MIB, "put_blocks": 5,
        "put_bytes": 5 * MIB, "evicted_blocks": 0, "evicted_bytes": 0, "displaced_bytes": 0,
    });
    wait_until("the list has both nodes", async || deployment.usage("team-a") == expected).await;
    for command in ["namespace list", "status"] {
        let table = deployment.run(&deployment.operator, command).unwrapped();
        assert!(table.contains("team-a 5.0 MiB 5.0 MiB 3.0 MiB 5.0 MiB 0 B 0 B"), "{table}");
    }
    wait_until("the console has both nodes", async || {
        let response = deployment.http_get("/console/status").await;
        let (_, body) = response.split_once("\r\n\r\n").expect("a body");
        let status: Value = serde_json::from_str(body).expect("JSON");
        let largest = &status["cluster"]["namespaces"][0];
        largest["name"] == "team-a" && largest["put_bytes"] == 5 * MIB
    })
    .await;
    let metrics = deployment.http_get("/metrics").await;
    for series in [
        format!("hearth_namespace_put_bytes_total{{namespace=\"team-b\"}} {MIB}\n"),
        "hearth_lookup_blocks_total{result=\"hit\",namespace=\"team-a\"} 3\n".to_owned(),
    ] {
        assert!(metrics.contains(&series), "{series} is not in {metrics}");
    }

    deployment.run(&deployment.operator, "namespace delete team-a").assert_printed(0, "deleted");
    assert_eq!(deployment.usage("team-a"), Value::Null);
    wait_until("only the certificate of the tenant has a series", async || {
        let metrics = deployment.http_get("/metrics").await;
        metrics.lines().all(|line| !line.contains("team-a") || line.starts_with("hearth_certificate"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_sees_its_own_usage_and_nothing_of_others() {
    let deployment = Deployment::start(NodeOptions::default()).await;
    deployment.put(TlsNode::TENANT, 2).await;
    deployment.put(TlsNode::ENGINE, 2).await;
    deployment.put(OTHER_TENANT, 7).await;
    let expiring =
        deployment.node.authority.issue_for_time("engine", OTHER_TENANT, -60, 86_400).expect("keys");
    deployment.run(expiring.path(), "status").assert_printed(0, "A certificate expires soon");
    wait_until("all puts are counted", async || deployment.usage("team-b")["put_blocks"] == 7).await;

    for (uri, name) in
        [(TlsNode::TENANT, "team-a"), ("hearth://router/team-a", "team-a"), (TlsNode::ENGINE, "default")]
    {
        let certificate = deployment.node.issue(uri).expect("a certificate");
        let status = deployment.run(&certificate, "status").unwrapped();
        assert!(status.contains(&format!("{name} 2.0 MiB")) && status.contains("1 of 1 serve"), "{status}");
        for command in ["status", "namespace list", "nodes", "doctor --only cluster"] {
            for format in ["table", "json"] {
                let output = deployment.run(&certificate, &format!("{command} -o {format}"));
                let text = output.all_text();
                assert_eq!(output.code, Some(0), "{command}: {text}");
                assert!(!text.contains("team-b") && !text.contains("unreachable"), "{command}: {text}");
            }
        }
        deployment.run(&certificate, "size").assert_refused("with the role reader or operator");
        deployment.run(&certificate, "namespace put team-b").assert_refused("use one with the role operator");
        deployment
            .run(&certificate, "directory show")
            .assert_refused("the role reader or router or operator");

        // INV-TENANT: the node sends nothing else, whatever a client prints.
        let tenant = deployment.node.client(uri).expect("a certificate");
        let sent =
            tenant.admin().status(&deployment.node.control_address()).await.expect("the node responds");
        assert!(matches!(&sent.namespaces[..], [own] if own.put_blocks == 2), "{sent:?}");
        let v1::ReadStatusResponse { cluster_id, node, node_id, version, namespaces, .. } = sent.clone();
        assert_eq!(
            sent,
            v1::ReadStatusResponse { cluster_id, node, node_id, version, namespaces, ..Default::default() }
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_finding_names_the_tenant_that_displaces_another() {
    let options =
        NodeOptions { host_capacity: "128MiB".into(), nvme_capacity: "0".into(), ..NodeOptions::default() };
    let deployment = Deployment::start(options).await;
    let fill = async |uri: &str| {
        let client = deployment.node.client(uri).expect("a certificate");
        for seed in 0..40 {
            put_all(&client, &chain(seed, 4), MIB, AckLevel::Host).await.expect("the blocks are stored");
        }
    };
    let status = || deployment.run(&deployment.operator, "status").unwrapped();

    fill(TlsNode::TENANT).await;
    wait_until("the cache is full", async || deployment.usage("team-a")["evicted_blocks"].as_u64() > Some(0))
        .await;
    assert!(!status().contains("displaces"), "a tenant alone displaces no other");

    fill(OTHER_TENANT).await;
    wait_until("the finding names the tenant", async || status().contains("namespace team-b has evicted"))
        .await;
    assert!(status().contains("`hearth namespace put NAME --quota SIZE`"));
    let victim = deployment.node.issue(TlsNode::TENANT).expect("a certificate");
    assert!(!deployment.run(&victim, "status").all_text().contains("team-b"));
}

#[tokio::test(flavor = "multi_thread")]
async fn outputs_are_bounded_with_many_namespaces() {
    const COUNT: usize = 80;
    let deployment = Deployment::start(NodeOptions::default()).await;
    let operator = deployment.node.client(TlsNode::OPERATOR).expect("a certificate");
    for index in 1..=COUNT {
        let name = format!("many-{index}");
        let spec = v1::NamespaceSpec { name: name.clone(), pin_quota_bytes: 1 << 20, ..Default::default() };
        operator.admin().put_namespace(spec).await.expect("an operator may");
        let tenant = deployment.node.client(&format!("hearth://namespace/{name}")).expect("a certificate");
        put_all(&tenant, &chain(1, 1), index * 4_096, AckLevel::Durable).await.expect("the block is stored");
        assert_eq!(tenant.lookup(&chain(1, 1), None).await.held_prefix(), 1);
    }

    let largest = format!("hearth_namespace_put_bytes_total{{namespace=\"many-{COUNT}\"}}");
    wait_until("the largest has a series", async || deployment.http_get("/metrics").await.contains(&largest))
        .await;
    let metrics = deployment.http_get("/metrics").await;
    for start in [
        "hearth_namespace_put_bytes_total{",
        "hearth_namespace_pin_quota_bytes{",
        "hearth_lookup_blocks_total{result=\"hit\",namespace=\"many",
    ] {
        assert_eq!(metrics.lines().filter(|line| line.starts_with(start)).count(), 64, "{start}");
    }
    assert!(metrics.contains("hearth_lookup_blocks_total{result=\"hit\",namespace=\"(other)\"}"));

    let status = deployment.run(&deployment.operator, "status").unwrapped();
    assert_eq!(status.matches("many-").count(), 20, "{status}");
    assert!(status.contains(&format!("many-{COUNT} ")) && status.contains("83 in total"), "{status}");
    assert_eq!(deployment.usage("many-1")["put_bytes"], 4_096);
}
