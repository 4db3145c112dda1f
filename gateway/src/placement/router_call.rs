//! The placement call to Hearth's router: its request, its timeout, and the plan in its response.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hearth_client::RouteError;
use hearth_proto::router::{self};

use super::candidates::are_available;
use super::last_turns::LastTurn;
use super::prefills::{PLAN_TIME, PLAN_TIME_PER_TOKEN, PrefillPlan};
use super::reservation::Reservation;
use super::{Placement, PlacementRequest};
use crate::engines::{Engine, EngineRank};

/// Router response timeout. It is short, because the request is then placed without the router (INV-HARMLESS).
pub(super) const PLACE_TIMEOUT: Duration = Duration::from_millis(20);
/// While requests wait, the timeout is this many times as long. The engines then have work, and a request whose uncached
/// tokens are unknown delays all others.
const BACKLOG_TIMEOUT_FACTOR: u32 = 5;
const _: () = assert!(
    PLACE_TIMEOUT.as_millis() * (BACKLOG_TIMEOUT_FACTOR as u128) < PLAN_TIME.as_millis(),
    "a prompt has a plan only after the router's answer or timeout"
);
/// Largest `max_tokens` that counts as the expected output length. Agents set limits a hundred times their usual output. With
/// such a length, the expected decode time would outweigh every cached prefix.
const SHORT_ANSWER_TOKENS: u32 = 256;

/// The router's placement response.
pub(super) struct RouterChoice {
    pub(super) rank: EngineRank,
    pub(super) response: router::PlacePromptResponse,
    pub(super) reservation: Reservation,
}

impl Placement {
    /// Changes how long a request waits for the router. Tests lengthen it, so that a busy machine changes no placement.
    #[doc(hidden)]
    pub fn set_router_timeout(&self, timeout: Duration) {
        *self.router_timeout.write() = timeout;
    }

    /// Returns how long a request waits for the router's response. The time grows with the prompt, because the router has to
    /// receive and hash its tokens.
    pub(super) fn router_timeout(&self, request: &PlacementRequest<'_>) -> Duration {
        let token_count = if request.is_estimate { 0 } else { request.tokens.len() as u32 };
        let has_backlog = self.queue.read().read(|requests| requests.counts().1 > 0);
        let factor = if has_backlog { BACKLOG_TIMEOUT_FACTOR } else { 1 };
        *self.router_timeout.read() * factor + PLAN_TIME_PER_TOKEN * token_count
    }

    /// Returns the call that places a request among the `candidates`, without a request id.
    pub(super) fn router_request(
        &self,
        request: &PlacementRequest<'_>,
        candidates: &[&Arc<Engine>],
    ) -> router::PlacePromptRequest {
        // Estimated tokens are left out, because they match no stored block.
        let tokens: &[u32] = if request.is_estimate { &[] } else { request.tokens };
        router::PlacePromptRequest {
            chain: Some(self.chain(tokens, request.hints.cache_salt.as_deref())),
            instances: candidates.iter().flat_map(|engine| engine.router_names()).collect(),
            instances_are_healthy: are_available(candidates),
            previous: self.last_turns.continued_by(request).map(LastTurn::into_previous),
            ..request.to_router_request()
        }
    }

    /// Lets the router choose a rank among the `candidates`, and returns the choice with the reservation that counts the
    /// request as load of that rank. Also records in `is_routed` whether the router currently places requests for this
    /// model.
    ///
    /// Returns `None` if the gateway has no router, if the router chooses no candidate in time, or if a running session
    /// has only estimated tokens.
    pub(super) async fn ask_router(
        &self,
        request: &PlacementRequest<'_>,
        candidates: &[&Arc<Engine>],
    ) -> Option<RouterChoice> {
        let hearth = self.hearth.as_ref()?;
        // Without a prompt's blocks, the router knows only engine utilization, and would move running sessions.
        if request.is_estimate && self.last_turns.continued_by(request).is_some() {
            return None;
        }

        let deadline = Instant::now() + self.router_timeout(request);
        // The reservation is created before the call, because the router may reserve an engine even if its response arrives
        // too late.
        let reservation =
            Reservation { hearth: hearth.clone(), request_id: uuid::Uuid::new_v4().simple().to_string() };
        let mut router_request = router::PlacePromptRequest {
            request_id: reservation.request_id.clone(),
            ..self.router_request(request, candidates)
        };

        let routing = hearth.routing();
        if let Some(parent) = self.parent_of_new_session(request) {
            // A new subagent is placed as its parent would be. The call is a dry run, so that it does not change the
            // parent's affinity.
            let trial = router::PlacePromptRequest {
                session: parent.to_owned(),
                previous: self.last_turns.of_session(parent).map(LastTurn::into_previous),
                dry_run: true,
                ..router_request.clone()
            };
            if let Ok(chosen) = routing.place(trial, Some(time_until(deadline))).await {
                router_request.instances = vec![chosen.instance];
            }
        }

        match routing.place(router_request, Some(time_until(deadline))).await {
            Ok(response) => {
                self.is_routed.store(true, Ordering::Relaxed);
                let rank = find_rank(candidates, &response.instance, response.dp_rank)?;
                Some(RouterChoice { rank, response, reservation })
            }
            Err(error) => {
                log_fallback(&error);
                // The router knows no engine of the model, or none that accepts requests. Later requests then expect no
                // placement from it either. A timeout or an invalid request allows no such conclusion.
                if matches!(error, RouteError::Unknown { .. } | RouteError::Full { .. }) {
                    self.is_routed.store(false, Ordering::Relaxed);
                }
                None
            }
        }
    }

    /// Describes the prompt for the router, which computes the keys of its blocks from the tokens and the cache salt.
    pub(super) fn chain(&self, tokens: &[u32], cache_salt: Option<&str>) -> router::Chain {
        let first_name = Engine::common_first_name(&self.engines.read(), &self.model);
        let mut chain = router::Chain {
            model: first_name.unwrap_or_else(|| self.model.clone()),
            lora: self.adapter.clone(),
            ..router::Chain::default()
        };
        if !tokens.is_empty() {
            chain.token_ids = tokens.to_vec();
            chain.cache_salt = cache_salt.unwrap_or_default().to_owned();
        }
        chain
    }
}

impl PlacementRequest<'_> {
    /// Returns the request for the router, without the chain and the candidate engines.
    fn to_router_request(&self) -> router::PlacePromptRequest {
        let short_limit = self.output_tokens.filter(|limit| *limit <= SHORT_ANSWER_TOKENS);
        router::PlacePromptRequest {
            prompt_tokens: u32::try_from(self.tokens.len()).unwrap_or(u32::MAX),
            output_tokens: self.hints.output_tokens.or(short_limit),
            urgency: self.hints.urgency().into(),
            session: self.session.to_owned(),
            has_priority: self.hints.precedence.priority != 0,
            tokens_over_retention_budget: u32::try_from(self.tokens_over_retention_budget)
                .unwrap_or(u32::MAX),
            ..router::PlacePromptRequest::default()
        }
    }
}

fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

/// Extracts from the router's answer how many tokens of the prompt are cached, and how long the engine needs until the
/// first token; `None` if the answer has no valid estimate.
///
/// At least `prefix_tokens` count as cached. Another request has just computed them, and the router may not have received
/// their KV events yet.
pub(super) fn routed_plan(
    response: &router::PlacePromptResponse,
    prefix_tokens: usize,
) -> Option<PrefillPlan> {
    let plan = response.plan.as_ref()?;
    let terms = response.terms.as_ref()?;
    let compute_time = Duration::try_from_secs_f64(terms.queue_s + terms.compute_s).ok()?;
    let cached_tokens = prefix_tokens.max(plan.cached_tokens as usize);
    Some(PrefillPlan { cached_tokens, compute_time, is_routed: true })
}

/// Logs why the router has not placed a request.
fn log_fallback(error: &RouteError) {
    match error {
        // Engines need not use Hearth, and full ones are no fault.
        RouteError::Unknown { .. } | RouteError::Full { .. } => {
            tracing::debug!(%error, "placed by the session instead");
        }
        RouteError::Refused { .. } | RouteError::Unanswered(_) => {
            tracing::warn!(%error, "placed by the session instead");
        }
    }
}

/// Returns the rank among the `candidates` that has this name in router responses.
pub(super) fn find_rank(candidates: &[&Arc<Engine>], instance: &str, dp_rank: u32) -> Option<EngineRank> {
    candidates.iter().find_map(|engine| EngineRank::by_router_name(engine, instance, dp_rank))
}

#[cfg(test)]
mod tests {
    use hearth_client::ClientConfig;
    use hearth_daemon::http::{HttpServer, ServedProtocol};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use hearth_client::Client;

    use crate::protocols::hints::RequestHints;

    pub(super) fn request<'a>(tokens: &'a Arc<[u32]>, hints: &'a RequestHints) -> PlacementRequest<'a> {
        PlacementRequest {
            tokens,
            is_estimate: false,
            is_exact: true,
            digests: &[],
            session: "s",
            parent: None,
            is_first_turn: true,
            hints,
            choices: 1,
            output_tokens: None,
            tokens_over_retention_budget: 0,
        }
    }

    #[test]
    fn the_router_receives_hints_but_no_generous_limit_of_the_answer() {
        let tokens = (0..40).collect();
        let sent = |hints: &RequestHints, limit| {
            let sent = PlacementRequest { output_tokens: Some(limit), ..request(&tokens, hints) }
                .to_router_request();
            (sent.output_tokens, sent.urgency())
        };
        let mut hints = RequestHints::default();
        assert_eq!(sent(&hints, 32_000), (None, router::Urgency::Normal));
        assert_eq!(sent(&hints, 1).0, Some(1));
        (hints.output_tokens, hints.precedence.priority) = (Some(900), 5);
        assert_eq!(sent(&hints, 32_000), (Some(900), router::Urgency::Urgent));
    }

    /// Asks a router that gives no plan, and returns whether later turns still expect its plans.
    async fn stays_routed(hearth: &Client, timeout: Duration) -> bool {
        let placement = Placement::new("m".into(), None, Some(hearth.clone()));
        placement.set_router_timeout(timeout);
        placement.is_routed.store(true, Ordering::Relaxed);
        let (tokens, hints) = ((0..40).collect(), RequestHints::default());
        assert!(placement.ask_router(&request(&tokens, &hints), &[]).await.is_none());
        placement.is_routed.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn plans_are_expected_after_a_timeout_but_not_from_a_router_without_engines() {
        let connect =
            |address: String| Client::new(ClientConfig::new([address].as_slice())).expect("an address");
        assert!(stays_routed(&connect("127.0.0.1:9".into()), PLACE_TIMEOUT).await);
        let hearth = connect(start_router_without_engines().await);
        assert!(!stays_routed(&hearth, Duration::from_secs(60)).await);
    }

    /// Starts a fake router that returns `NOT_FOUND`, as a node does for a model without engines. Returns its address.
    async fn start_router_without_engines() -> String {
        let not_found =
            async |_: axum::body::Bytes| [("content-type", "application/grpc"), ("grpc-status", "5")];
        let routes =
            axum::Router::new().route("/hearth.router.v1.Router/PlacePrompt", axum::routing::post(not_found));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("a bound socket");
        let server = HttpServer {
            service: "router",
            tls: None,
            public_tls: None,
            protocol: ServedProtocol::Grpc { is_node_call: |_| false },
            connections_max: 16,
            request_bytes_max: usize::MAX,
            limits_read_bodies: false,
        };
        tokio::spawn(server.serve(listener, routes, CancellationToken::new()));
        address.to_string()
    }
}
