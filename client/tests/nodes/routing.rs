//! Tests of the routing client against nodes that are slow, unreachable, or refuse.

use std::sync::Arc;
use std::time::Duration;

use hearth_client::{Client, ClientConfig, RouteError};
use hearth_proto::v1::directory_server::{Directory, DirectoryServer};
use hearth_proto::{Classified, ErrorKind, router, v1};
use parking_lot::Mutex;
use router::router_server::{Router, RouterServer};
use tokio::net::TcpListener;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status};

use crate::support::{TEST_TIMEOUT, within_deadline};

/// How a router answers.
#[derive(Clone)]
enum Behavior {
    /// With its name as the instance.
    Answer,
    Silent,
    Refuse(Code),
}

/// A router whose behavior the test defines.
#[derive(Clone)]
struct FakeRouter(Arc<FakeRouterState>);

struct FakeRouterState {
    name: &'static str,
    behavior: Mutex<Behavior>,
    /// Ids of the received placement requests.
    placed_requests: Mutex<Vec<String>>,
}

impl FakeRouter {
    async fn start(name: &'static str, behavior: Behavior) -> (Self, String) {
        let (behavior, placed_requests) = (Mutex::new(behavior), Mutex::default());
        let fake = Self(Arc::new(FakeRouterState { name, behavior, placed_requests }));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the listener is bound").to_string();
        let server = tonic::transport::Server::builder()
            .add_service(RouterServer::new(fake.clone()))
            .add_service(DirectoryServer::new(fake.clone()));
        tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        (fake, address)
    }

    fn set_behavior(&self, behavior: Behavior) {
        *self.0.behavior.lock() = behavior;
    }

    async fn respond<T>(&self, answer: T) -> Result<Response<T>, Status> {
        let behavior = self.0.behavior.lock().clone();
        match behavior {
            Behavior::Answer => Ok(Response::new(answer)),
            Behavior::Silent => std::future::pending().await,
            Behavior::Refuse(code) => Err(Status::new(code, format!("{} refuses", self.0.name))),
        }
    }

    fn placed_requests(&self) -> Vec<String> {
        self.0.placed_requests.lock().clone()
    }

    fn lookup_response(&self) -> router::LookupPrefixResponse {
        let worker = router::WorkerMatch { instance: self.0.name.into(), ..router::WorkerMatch::default() };
        router::LookupPrefixResponse { workers: vec![worker], ..router::LookupPrefixResponse::default() }
    }
}

impl Router for FakeRouter {
    async fn lookup_prefix(
        &self,
        _: Request<router::LookupPrefixRequest>,
    ) -> Result<Response<router::LookupPrefixResponse>, Status> {
        self.respond(self.lookup_response()).await
    }

    async fn place_prompt(
        &self,
        request: Request<router::PlacePromptRequest>,
    ) -> Result<Response<router::PlacePromptResponse>, Status> {
        let request_id = request.into_inner().request_id;
        self.0.placed_requests.lock().push(request_id.clone());
        let instance = self.0.name.into();
        self.respond(router::PlacePromptResponse {
            request_id,
            instance,
            ..router::PlacePromptResponse::default()
        })
        .await
    }

    async fn report_completion(
        &self,
        _: Request<router::ReportCompletionRequest>,
    ) -> Result<Response<router::ReportCompletionResponse>, Status> {
        self.respond(router::ReportCompletionResponse { changed: true }).await
    }

    async fn hint_prompt(
        &self,
        _: Request<router::HintPromptRequest>,
    ) -> Result<Response<router::HintPromptResponse>, Status> {
        self.respond(router::HintPromptResponse::default()).await
    }

    async fn report_measurements(
        &self,
        _: Request<router::ReportMeasurementsRequest>,
    ) -> Result<Response<router::ReportMeasurementsResponse>, Status> {
        self.respond(router::ReportMeasurementsResponse { accepted: 1, ..Default::default() }).await
    }

    async fn explain_miss(
        &self,
        _: Request<router::ExplainMissRequest>,
    ) -> Result<Response<router::ExplainMissResponse>, Status> {
        self.respond(router::ExplainMissResponse {
            lookup: Some(self.lookup_response()),
            ..Default::default()
        })
        .await
    }
}

impl Directory for FakeRouter {
    async fn lookup_blocks(
        &self,
        _: Request<v1::LookupBlocksRequest>,
    ) -> Result<Response<v1::LookupBlocksResponse>, Status> {
        Err(Status::unimplemented("no test looks blocks up"))
    }

    async fn list_nodes(
        &self,
        _: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesResponse>, Status> {
        Ok(Response::new(v1::ListNodesResponse::default()))
    }
}

/// Two nodes that answer for the router, and a client that asks them in this order.
async fn two_nodes(first: Behavior, second: Behavior) -> (FakeRouter, FakeRouter, Client) {
    let (first, first_address) = FakeRouter::start("first", first).await;
    let (second, second_address) = FakeRouter::start("second", second).await;
    let config =
        ClientConfig { deadline: TEST_TIMEOUT, ..ClientConfig::new([first_address, second_address]) };
    let client = Client::new(config).expect("both are addresses");
    (first, second, client)
}

fn chain() -> router::Chain {
    router::Chain { model: "m".into(), seq_hashes: vec![1, 2], ..router::Chain::default() }
}

fn request() -> router::PlacePromptRequest {
    router::PlacePromptRequest { chain: Some(chain()), ..router::PlacePromptRequest::default() }
}

async fn place(client: &Client) -> Result<router::PlacePromptResponse, RouteError> {
    place_within(client, TEST_TIMEOUT).await
}

async fn place_within(client: &Client, timeout: Duration) -> Result<router::PlacePromptResponse, RouteError> {
    client.routing().place(request(), Some(timeout)).await
}

#[tokio::test]
async fn the_first_router_answers_all() {
    let (_first, second, client) = two_nodes(Behavior::Answer, Behavior::Answer).await;
    let routing = client.routing();
    let placed = place(&client).await.expect("the router answers");
    assert_eq!((placed.instance.as_str(), placed.request_id.len()), ("first", 32));
    assert!(place(&client).await.expect("the router answers").request_id != placed.request_id);
    let named = router::PlacePromptRequest { request_id: "ab".repeat(16), ..request() };
    assert_eq!(routing.place(named, None).await.expect("the router answers").request_id, "ab".repeat(16));
    assert_eq!(routing.lookup(chain(), None).await.expect("the router answers").workers[0].instance, "first");
    let explained = routing.explain(chain(), None).await.expect("the router answers");
    assert_eq!(explained.lookup.expect("the response has the lookup").workers[0].instance, "first");
    assert_eq!(routing.complete("00", router::Stage::PrefillDone, None).await, Ok(true));
    assert_eq!(
        routing
            .report(router::ReportMeasurementsRequest::default(), None)
            .await
            .expect("the router answers")
            .accepted,
        1
    );
    assert_eq!(second.placed_requests(), [""; 0]);
}

#[tokio::test]
async fn after_a_silent_router_the_next_places_the_same_request() {
    let timeout = Duration::from_secs(2);
    let (first, second, client) = two_nodes(Behavior::Refuse(Code::Unavailable), Behavior::Answer).await;
    place(&client).await.expect("the second one answers");
    first.set_behavior(Behavior::Silent);
    // The silent router costs half of the timeout. It is then paused, so the second request does not reach it.
    let placed = [
        within_deadline(timeout / 2, place_within(&client, timeout)).await,
        place_within(&client, timeout).await,
    ];
    let (first, second) = (first.placed_requests(), second.placed_requests());
    assert!(placed.iter().flatten().map(|placed| placed.instance.as_str()).eq(["second"; 2]), "{placed:?}");
    assert_eq!((first.len(), second.len()), (2, 3));
    assert_eq!(first, second[..2], "both nodes receive the same request id");
}

#[tokio::test]
async fn without_a_router_calls_fail_by_the_deadline() {
    let (_first, _second, client) = two_nodes(Behavior::Silent, Behavior::Silent).await;
    let timeout = Duration::from_millis(200);
    let error =
        within_deadline(timeout, place_within(&client, timeout)).await.expect_err("both nodes are silent");
    assert!(matches!(error, RouteError::Unanswered { .. }), "{error}");
    assert_eq!(error.kind(), ErrorKind::Retry);

    let nowhere = Client::new(ClientConfig::new(["127.0.0.1:1"])).expect("the address is valid");
    let error = place(&nowhere).await.expect_err("no router listens");
    assert!(matches!(error, RouteError::Unanswered { .. }), "{error}");
}

#[tokio::test]
async fn a_refused_request_goes_to_no_other_node() {
    for (code, kind) in [
        (Code::InvalidArgument, ErrorKind::FixRequest),
        (Code::AlreadyExists, ErrorKind::FixRequest),
        (Code::NotFound, ErrorKind::FixRequest),
        (Code::ResourceExhausted, ErrorKind::Retry),
    ] {
        let (_first, second, client) = two_nodes(Behavior::Refuse(code), Behavior::Answer).await;
        let error = place(&client).await.expect_err("the router refuses the request");
        assert_eq!((error.to_string().as_str(), error.kind()), ("first refuses", kind), "{code}");
        assert_eq!(second.placed_requests(), [""; 0], "{code}");
    }
}

#[tokio::test]
async fn a_node_that_cannot_answer_leaves_it_to_the_next() {
    for code in [Code::Unavailable, Code::Unimplemented, Code::Internal] {
        let (_first, _second, client) = two_nodes(Behavior::Refuse(code), Behavior::Answer).await;
        assert_eq!(place(&client).await.expect("the second one answers").instance, "second", "{code}");
    }
}
