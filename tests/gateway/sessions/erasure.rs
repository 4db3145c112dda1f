//! Tests of purges, maximum ages and deleted namespaces, which erase the conversations in a gateway (INV-REVOKE).

use hearth_client::{Client, ClientConfig};
use hearth_harness::{CertificateAuthority, NodeOptions, NodeProcess, TIMEOUT};
use hearth_proto::router::{EngineLayout, ReportEngineRequest};
use hearth_proto::v1::{ListNodesResponse, NamespaceSpec, NodeState, StartPurgeRequest};
use hearth_tls::Tls;

use crate::scripted::PAUSE;
use crate::*;

const TENANT: &str = "team";

/// A node with TLS and the namespace [`TENANT`], and a gateway.
struct Deployment {
    gateway: Fixture,
    operator: Client,
    _node: NodeProcess,
    _folders: [TempDir; 4],
}

impl Deployment {
    /// Starts the gateway with a certificate for the role in `uri`.
    async fn start(uri: &str) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let authority = CertificateAuthority::new().expect("keys");
        let [of_node, of_operator, of_gateway] = ["hearth://node", "hearth://operator", uri]
            .map(|uri| authority.issue_role("hearth", uri).expect("a certificate is issued"));
        let options = NodeOptions::minimal(&["--tls-dir", of_node.path().to_str().expect("a valid path")]);
        let node = NodeProcess::start(folder.path().join("node"), None, options).expect("the node starts");
        until(async || node.read_log().contains("hearthd is serving")).await;
        let config = ClientConfig {
            tls: Some(Tls::read(of_operator.path()).expect("valid files")),
            socket_dir: None,
            deadline: TIMEOUT,
            ..ClientConfig::new([node.control_address()])
        };
        let operator = Client::connect(config).await.expect("the node answers");
        let has_member =
            |listed: ListNodesResponse| listed.nodes.iter().any(|node| node.state() == NodeState::Up);
        until(async || operator.admin().nodes().await.is_ok_and(has_member)).await;
        put_namespace(&operator, 0).await;

        let settings = format!("addr = [{:?}]\ntls_dir = {:?}", node.control_address(), of_gateway.path());
        let answer = |prompt: &str| {
            Ok(if prompt.contains("Slowly") { format!("Once upon a {PAUSE}") } else { "Yes.".into() })
        };
        let gateway = Fixture::start_with(1, &settings, answer).await;
        Self { gateway, operator, _node: node, _folders: [folder, of_node, of_operator, of_gateway] }
    }

    /// Registers a model in the default namespace, as its engine does.
    async fn register(&self, model: &str, tag: u8) {
        let models = vec![model.to_owned()];
        let layout = EngineLayout {
            models: models.clone(),
            model_tag: vec![tag; 4].into(),
            epoch: 1,
            block_tokens: 16,
            ..EngineLayout::default()
        };
        let report =
            ReportEngineRequest { process: model.into(), models, layout: Some(layout), ..Default::default() };
        self.operator.engines().report(report, Some(TIMEOUT)).await.expect("the report is valid");
    }

    /// Purges a model of the default namespace, or all of them, and waits until the gateway knows that.
    async fn purge(&self, model: Option<&str>) {
        let policy = self.gateway.gateway().policy();
        let rules = &policy.tenants.memory().erasure;
        let earlier = rules.read().clone();
        let request = StartPurgeRequest {
            namespace: "default".into(),
            model: model.unwrap_or_default().into(),
            is_for_all_models: model.is_none(),
            ..StartPurgeRequest::default()
        };
        self.operator.admin().start_purge(request).await.expect("the purge starts");
        until(async || *rules.read() != earlier).await;
    }

    /// Returns a new response to a request with these `fields`.
    async fn respond(&self, mut fields: Value) -> Value {
        fields["model"] = MODEL.into();
        let reply = self.gateway.ask(PATHS[1], &fields).await;
        assert_eq!(reply.status, StatusCode::OK, "{}", reply.text);
        reply.json()
    }

    /// Returns whether a response can be read. An erased one can neither be continued nor referred to.
    async fn is_stored(&self, response: &Value) -> bool {
        let url = format!("{}{}/{}", self.gateway.address, PATHS[1], response["id"].as_str().expect("an id"));
        if self.gateway.client.get(url).send().await.expect("an answer").status() == StatusCode::OK {
            return true;
        }
        let continued = json!({ "model": MODEL, "input": "And?", "previous_response_id": response["id"] });
        let referred = json!({ "model": MODEL, "input": [{ "id": response["output"][0]["id"] }] });
        for body in [continued, referred] {
            assert_eq!(self.gateway.ask(PATHS[1], &body).await.status, StatusCode::NOT_FOUND, "{body}");
        }
        false
    }
}

async fn put_namespace(operator: &Client, max_age_ms: u64) {
    let spec = NamespaceSpec { name: TENANT.into(), max_age_ms, ..NamespaceSpec::default() };
    operator.admin().put_namespace(spec).await.expect("the namespace is valid");
}

#[tokio::test]
async fn a_purge_erases_the_conversations_of_its_model_including_running_ones() {
    let deployment = Deployment::start("hearth://router").await;
    deployment.register(MODEL, 1).await;
    deployment.register("other", 2).await;
    let earlier = deployment.respond(json!({ "input": "Well?" })).await;
    deployment.purge(Some("other")).await;
    assert!(deployment.is_stored(&earlier).await);

    let engine = &deployment.gateway.engines[0];
    let slow = json!({ "model": MODEL, "input": "Slowly.", "stream": true });
    let purging = async {
        until(async || engine.requests().len() == 2).await;
        deployment.purge(Some(MODEL)).await;
        engine.resumed.cancel();
    };
    let (running, ()) = tokio::join!(deployment.gateway.ask(PATHS[1], &slow), purging);
    let completed = running.events().pop().expect("events");
    assert_eq!(completed["type"], "response.completed");
    assert!(!deployment.is_stored(&earlier).await && !deployment.is_stored(&completed["response"]).await);

    let later = deployment.respond(json!({ "input": "Well?" })).await;
    assert!(deployment.is_stored(&later).await);
    deployment.purge(None).await;
    assert!(!deployment.is_stored(&later).await);
}

#[tokio::test]
async fn a_deleted_namespace_takes_its_conversations_along_even_if_it_is_created_again() {
    let deployment = Deployment::start(&format!("hearth://router/{TENANT}")).await;
    let policy = deployment.gateway.gateway().policy();
    let max_age = Duration::from_secs(86_400);
    put_namespace(&deployment.operator, max_age.as_millis() as u64).await;
    until(async || policy.tenants.memory().erasure.read().max_age == Some(max_age)).await;

    for is_created_again in [true, false] {
        let response = deployment.respond(json!({ "input": "Well?" })).await;
        assert!(deployment.is_stored(&response).await);
        deployment.operator.admin().delete_namespace(TENANT).await.expect("it has no pins");
        if is_created_again {
            put_namespace(&deployment.operator, 0).await;
        }
        until(async || !deployment.is_stored(&response).await).await;
    }
}

#[tokio::test]
async fn a_conversation_is_as_old_as_its_first_turn() {
    let fixture = Fixture::start(1, |_: &str| Ok("Yes.".into())).await;
    let ask = async |fields: Value| fixture.ask(PATHS[1], &fields).await;
    let first = ask(json!({ "model": MODEL, "input": "Well?" })).await.json();
    let after_first = Instant::now();
    let continued = json!({ "model": MODEL, "input": "And?", "previous_response_id": first["id"] });
    let reference = json!({ "id": first["output"][0]["id"] });
    let referring = json!({ "model": MODEL, "input": [{ "role": "user", "content": "Well?" }, reference] });
    let later = [ask(continued).await.json(), ask(referring).await.json()];
    let unrelated = ask(json!({ "model": MODEL, "input": "Well?" })).await.json();

    // A rule with a fixed time revokes what a maximum age would at one moment, without a race against the clock.
    fixture.gateway().policy().tenants.memory().erasure.write().deleted_at = Some(after_first);

    for (response, status) in [(&later[0], 404), (&later[1], 404), (&unrelated, 200)] {
        let url = format!("{}{}/{}", fixture.address, PATHS[1], response["id"].as_str().expect("an id"));
        assert_eq!(fixture.client.get(url).send().await.expect("an answer").status(), status);
    }
}
