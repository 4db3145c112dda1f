//! The engines that may serve one request.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::engines::{Engine, is_called};
use crate::protocols::hints::EngineChoice;

/// Time after a pause for which a request prefers other engines. Without this limit, the request would wait beside an engine
/// that is idle again.
const AVOIDANCE_TIME: Duration = Duration::from_secs(10);

/// The engines that the tenant, the client and earlier attempts allow.
#[derive(Default)]
pub struct EngineFilter {
    /// Names of the tenant's engines; all engines if the list is empty.
    allowed: Vec<String>,
    /// Names that the client requires of the engine.
    required: Vec<String>,
    /// Engines that would refuse the request.
    excluded: Vec<Arc<Engine>>,
    /// Engines that could not take the request, and when they may get it again.
    paused: Vec<(Arc<Engine>, Instant)>,
}

impl EngineFilter {
    /// Returns the filter for a new request. `allowed` are the tenant's engine names, and an empty list allows all engines.
    /// `choice` has the names that the client requires.
    pub fn new(allowed: &[String], choice: &EngineChoice) -> Self {
        Self { allowed: allowed.to_vec(), required: choice.required.clone(), ..Self::default() }
    }

    /// Excludes an engine from all further attempts for this request.
    pub fn exclude(&mut self, engine: &Arc<Engine>) {
        self.excluded.push(Arc::clone(engine));
    }

    /// Keeps the request away from an engine for some time.
    pub fn pause(&mut self, engine: &Arc<Engine>, pause: Duration) {
        self.paused.retain(|(other, _)| !Arc::ptr_eq(other, engine));
        self.paused.push((Arc::clone(engine), Instant::now() + pause));
    }

    /// Whether the request may be sent to an engine now.
    pub(super) fn allows(&self, engine: &Arc<Engine>) -> bool {
        let is_paused =
            self.paused.iter().any(|(other, until)| Arc::ptr_eq(other, engine) && Instant::now() < *until);
        self.allows_later(engine) && !is_paused
    }

    /// Whether the request may be sent to an engine, now or after a pause.
    pub fn allows_later(&self, engine: &Arc<Engine>) -> bool {
        engine.is_among(&self.allowed)
            && self.required.iter().all(|name| is_called(&engine.name, name))
            && !self.excluded.iter().any(|other| Arc::ptr_eq(other, engine))
    }

    /// Whether an engine was recently [paused](Self::pause) for this request after a failed attempt, even if that pause has
    /// expired.
    pub(super) fn has_tried(&self, engine: &Arc<Engine>) -> bool {
        self.paused
            .iter()
            .any(|(other, until)| Arc::ptr_eq(other, engine) && until.elapsed() < AVOIDANCE_TIME)
    }
}
