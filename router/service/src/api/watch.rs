//! The `Watch` call: a lookup that is repeated, with a response for each change of the result.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::Stream;
use futures::stream::unfold;
use hearth_proto::router::{Chain, LookupRequest, LookupResponse, WatchRequest};
use hearth_router::catalog::Query;
use hearth_router::catalog::hashes::{local_hashes, sequence_hashes};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{MissedTickBehavior, interval};

use super::chain::ChainQuery;
use crate::Routing;
use crate::error::ApiError;
use crate::error::ROUTER_WATCH_BLOCKS_MAX;

/// Interval of a watch if the request names none.
const ROUTER_WATCH_MS_DEFAULT: u32 = 100;
/// Fraction of a thread's time that one watch may use, as a divisor. The interval of a long chain
/// grows accordingly.
const ROUTER_WATCH_TIME_DIVISOR: u32 = 1_000;
/// Shortest interval that a request may choose.
const ROUTER_WATCH_MS_MIN: u32 = 10;
/// Longest interval that a request may choose.
const ROUTER_WATCH_MS_MAX: u32 = 60_000;

const _: () = {
    assert!(ROUTER_WATCH_MS_MIN <= ROUTER_WATCH_MS_DEFAULT);
    assert!(ROUTER_WATCH_MS_DEFAULT <= ROUTER_WATCH_MS_MAX);
};

struct Watch {
    routing: Routing,
    request: Arc<LookupRequest>,
    last: Option<LookupResponse>,
    ticks: tokio::time::Interval,
    is_over: bool,
    /// Counts this watch against `ROUTER_WATCHES_MAX`.
    _permit: OwnedSemaphorePermit,
}

impl Routing {
    /// Answers `Watch`. The stream ends after the first failed lookup, or when the node stops.
    pub(crate) fn watch(
        &self,
        request: WatchRequest,
    ) -> Result<impl Stream<Item = Result<LookupResponse, ApiError>> + Send + use<>, ApiError> {
        let every_ms = if request.interval_ms == 0 { ROUTER_WATCH_MS_DEFAULT } else { request.interval_ms };
        if !(ROUTER_WATCH_MS_MIN..=ROUTER_WATCH_MS_MAX).contains(&every_ms) {
            return Err(ApiError::Interval(every_ms));
        }
        let permit = self.watch_permits().try_acquire_owned().map_err(|_| ApiError::TooManyWatches)?;
        let mut ticks = interval(Duration::from_millis(u64::from(every_ms)));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let request = LookupRequest { chain: request.chain };
        // This first lookup reports an invalid request at once. Hashing the tokens here saves it in
        // every later lookup.
        self.lookup(&request)?;
        let chain = self.with_sequence_hashes(request.chain.unwrap_or_default())?;
        let request = Arc::new(LookupRequest { chain: Some(chain) });
        let watch =
            Watch { routing: self.clone(), request, last: None, ticks, is_over: false, _permit: permit };
        Ok(unfold(watch, Watch::next))
    }
}

impl Routing {
    /// Returns the chain with the sequence hashes of its blocks in place of tokens and block hashes.
    fn with_sequence_hashes(&self, chain: Chain) -> Result<Chain, ApiError> {
        let chain_query = ChainQuery::parse(Some(&chain))?;
        let pool = self.catalog().select(&chain_query.pool_selector())?;
        let locals = match chain_query.pool_query() {
            Query::SequenceHashes(_) => None,
            Query::LocalHashes(locals) => Some(locals.to_vec()),
            Query::Tokens { tokens, salt } => {
                Some(local_hashes(tokens, pool.key().block_size(), pool.key().lora(), salt))
            }
        };
        let seq_hashes = match locals {
            Some(locals) => sequence_hashes(&locals),
            None => chain.seq_hashes.clone(),
        };
        if seq_hashes.len() > ROUTER_WATCH_BLOCKS_MAX {
            return Err(ApiError::WatchedChainTooLong);
        }
        let (token_ids, block_hashes, cache_salt) = (Vec::new(), Vec::new(), String::new());
        Ok(Chain { token_ids, block_hashes, cache_salt, seq_hashes, ..chain })
    }
}

impl Watch {
    async fn next(mut self) -> Option<(Result<LookupResponse, ApiError>, Self)> {
        while !self.is_over {
            let stop = self.routing.stop().clone();
            stop.run_until_cancelled(self.ticks.tick()).await?;
            match self.lookup_again().await {
                Ok(answer) if self.is_unchanged(&answer) => {}
                Ok(answer) => {
                    self.last = Some(answer.clone());
                    return Some((Ok(answer), self));
                }
                Err(error) => {
                    self.is_over = true;
                    return Some((Err(error), self));
                }
            }
        }
        None
    }

    /// Repeats the lookup on the router's own threads, and extends the interval if the lookup took long.
    async fn lookup_again(&mut self) -> Result<LookupResponse, ApiError> {
        let (routing, request) = (self.routing.clone(), Arc::clone(&self.request));
        let lookup_task = self.routing.threads().spawn(async move {
            let start = Instant::now();
            (routing.lookup(&request), start.elapsed())
        });
        let finished = lookup_task.await;
        let (answer, elapsed) =
            finished.unwrap_or_else(|broken| std::panic::resume_unwind(broken.into_panic()));
        let min_delay = elapsed * ROUTER_WATCH_TIME_DIVISOR;
        if min_delay > self.ticks.period() {
            self.ticks.reset_after(min_delay);
        }
        answer
    }

    /// Whether a response equals the previous one, apart from its staleness.
    fn is_unchanged(&self, answer: &LookupResponse) -> bool {
        let without_staleness =
            |answer: &LookupResponse| LookupResponse { staleness_ms: None, ..answer.clone() };
        self.last.as_ref().is_some_and(|last| without_staleness(last) == without_staleness(answer))
    }
}
