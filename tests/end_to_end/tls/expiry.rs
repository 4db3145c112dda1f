//! Findings about the certificates of callers, before and after they expire.

use hearth_harness::TlsNode;
use tempfile::TempDir;

use super::*;
use crate::support::hearth_ok;

const DAY: i64 = 86_400;

/// A node with TLS, and its operator.
struct Deployment {
    node: TlsNode,
    operator: Client,
}

impl Deployment {
    async fn start() -> Self {
        let mut node = TlsNode::new(NodeOptions::default()).expect("a folder");
        node.launch(TIMEOUT).await.expect("the node starts");
        let operator = node.client(TlsNode::OPERATOR).expect("a certificate");
        Self { node, operator }
    }

    /// Issues a certificate that expires `days` and a half from now.
    fn issue(&self, uri: &str, days: i64) -> TempDir {
        issue_for_days(&self.node.authority, uri, days)
    }

    /// Returns the facts of the node's finding with this code; empty if there is none.
    async fn facts(&self, code: &str) -> String {
        let status = self.operator.admin().status(&self.node.control_address()).await.expect("it responds");
        status
            .findings
            .into_iter()
            .filter(|finding| finding.code == code)
            .map(|finding| finding.facts)
            .collect()
    }

    fn client(&self, certificate: &TempDir) -> Client {
        Client::new(config(&self.node.process, Some(certificate.path()))).expect("an address")
    }

    async fn connect_with_shared_memory(&self, tls: Tls) -> Result<Connection, hearth_fabric::ConnectError> {
        let options = ConnectionOptions { tls: Some(tls), ..ConnectionOptions::default() };
        let socket = hearth_fabric::socket_path(&self.node.socket_dir(), &self.node.data_address());
        Connection::shm(&socket, options, Instant::now() + TIMEOUT).await
    }
}

fn issue_for_days(authority: &CertificateAuthority, uri: &str, days: i64) -> TempDir {
    authority.issue_for_time("caller", uri, -30 * DAY, days * DAY + DAY / 2).expect("a certificate")
}

fn read(certificate: &TempDir) -> Tls {
    Tls::read(certificate.path()).expect("valid files")
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_announced_on_every_transport_before_and_after_they_expire() {
    for (days, code, expiry) in
        [(3, "certificate_expiring", "expires in 3 days"), (-3, "certificate_refused", "expired 2 days ago")]
    {
        let deployment = Deployment::start().await;
        let node = &deployment.node.process;
        let is_valid = days > 0;

        let gateway = deployment.issue("hearth://router", days);
        assert_eq!(deployment.client(&gateway).admin().nodes().await.is_ok(), is_valid);
        let reader = deployment.issue("hearth://reader", days);
        let _http = connect(&raw_client(reader.path()), node.http_port).await;
        let remote = read(&deployment.issue(TlsNode::TENANT, days));
        assert_eq!(connect_for_blocks(node, &remote).await.is_ok(), is_valid);
        let local = read(&deployment.issue(TlsNode::ENGINE, days));
        assert_eq!(deployment.connect_with_shared_memory(local).await.is_ok(), is_valid);

        wait_until("the node has seen the reader", async || deployment.facts(code).await.contains("reader"))
            .await;
        let facts = deployment.facts(code).await;
        for (role, host) in [
            ("router", "127.0.0.1"),
            ("reader", "127.0.0.1"),
            ("namespace/team-a", "127.0.0.1"),
            ("namespace/default", "this host"),
        ] {
            let expected = format!("{role} \"rcgen self signed cert\" on {host} {expiry}");
            assert!(facts.contains(&expected), "{expected} is not in: {facts}");
        }

        let operator = deployment.node.issue(TlsNode::OPERATOR).expect("a certificate");
        let flag = format!("--tls-dir={}", operator.display());
        let status = hearth_ok(&node.control_address(), &[&flag, "status"]).unwrapped();
        assert!(status.contains(expiry) && status.contains("fix: run `hearth certs renew ROLE"), "{status}");
        wait_until("the metric has the tenant", async || {
            let metrics = get(connect(&raw_client(&operator), node.http_port).await, "/metrics").await;
            metrics.contains("hearth_certificate_expires_seconds{role=\"namespace\",namespace=\"team-a\"}")
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_of_another_authority_causes_no_finding() {
    let deployment = Deployment::start().await;
    // It has the same name as the cluster's authority.
    let other = CertificateAuthority::new().expect("keys");
    for days in [3, -3] {
        let foreign = issue_for_days(&other, TlsNode::TENANT, days);
        std::fs::write(foreign.path().join("ca.crt"), deployment.node.authority.pem())
            .expect("it is writable");
        deployment.client(&foreign).admin().nodes().await.expect_err("the node refuses it");
    }
    assert_eq!(deployment.facts("certificate_expiring").await, "");
    assert_eq!(deployment.facts("certificate_refused").await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_finding_ends_when_a_running_client_has_the_renewed_certificate() {
    for (days, code) in [(3, "certificate_expiring"), (-3, "certificate_refused")] {
        let deployment = Deployment::start().await;
        let certificate = deployment.issue(TlsNode::TENANT, days);
        let engine = deployment.client(&certificate);
        assert_eq!(engine.admin().nodes().await.is_ok(), days > 0);
        assert!(deployment.facts(code).await.contains("namespace/team-a"));

        renew(certificate.path(), deployment.issue(TlsNode::TENANT, 365).path());
        wait_until("the finding ends", async || {
            engine.admin().nodes().await.is_ok() && deployment.facts(code).await.is_empty()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_announces_its_authority_until_a_new_one_has_signed_its_certificate() {
    let folder = tempfile::tempdir().expect("a folder");
    let certs = |arguments: &str| {
        let mut command =
            std::process::Command::new(hearth_harness::program_path("hearth").expect("hearth is built"));
        let output = command.current_dir(&folder).arg("certs").args(arguments.split(' ')).output();
        assert!(output.expect("hearth runs").status.success(), "{arguments}");
    };
    certs("init --days 10");
    certs("issue node");
    certs("init --authority new");
    certs("trust --authority . --authority new node");

    let of_node = folder.path().join("node");
    let node = start_alone(&folder.path().join("data"), &of_node).await;
    let client = Client::new(config(&node, Some(&of_node))).expect("an address");
    let is_announced = async || {
        let status = client.admin().status(&node.control_address()).await.expect("the node responds");
        status.findings.iter().any(|finding| finding.code == "authority_expiring")
    };
    assert!(is_announced().await);
    certs("renew --authority new node");
    wait_until("the finding ends", async || !is_announced().await).await;
}
