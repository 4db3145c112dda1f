//! Logs and traces of `hearthd` and of the gateway, and the metrics of `hearthd`.
//!
//! | module | content |
//! |---|---|
//! | `logs` | format and level of the log |
//! | `log_limit` | the limit for repeated events |
//! | `metrics` | counters, gauges and histograms |
//! | `export` | spans for an OpenTelemetry collector |
//! | `requests` | the log event and the span of each request of a client |

mod export;
mod log_limit;
mod logs;
pub(crate) mod metrics;
mod requests;

use std::time::Duration;

use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::Level;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, filter};

pub use self::export::{is_exporting, parent_context};
pub use self::logs::{LogFormat, LogLevel, LogLevelError};
pub use self::requests::trace_of;
pub(crate) use self::requests::{TracedCall, record_blocks};

/// Longest wait at exit for a collector that has not failed so far.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// The log and the traces of this process. Dropping it sends the last spans.
#[must_use]
pub struct Telemetry(Option<SdkTracerProvider>);

impl Telemetry {
    /// Starts to log to stderr, and to send spans if the `OTEL_` variables name a collector. If they are invalid, the
    /// process logs that and runs without traces.
    ///
    /// # Panics
    /// If it was called before.
    pub fn start(service: &'static str, format: LogFormat, level: &LogLevel) -> Self {
        let exported = export::start(service);
        let spans = export::tracer().map(|tracer| {
            let is_exported = |metadata: &tracing::Metadata<'_>| {
                metadata.is_span() && metadata.target().starts_with("hearth_gateway")
            };
            // With context activation, a span would start as soon as it is entered, and the instrumented function could
            // no longer set the span's parent.
            let spans =
                tracing_opentelemetry::layer().with_context_activation(false).with_tracer(tracer.clone());
            spans.with_filter(filter::filter_fn(is_exported).with_max_level_hint(Level::INFO))
        });
        tracing_subscriber::registry().with(logs::layer(format, level)).with(spans).init();
        Self(exported.unwrap_or_else(|problem| {
            tracing::error!("no traces are sent: {problem}; correct the OTEL_ variables and restart");
            None
        }))
    }
}

impl Drop for Telemetry {
    fn drop(&mut self) {
        let timeout = if export::is_failing() { Duration::ZERO } else { FLUSH_TIMEOUT };
        if self.0.take().is_some_and(|provider| provider.shutdown_with_timeout(timeout).is_err()) {
            tracing::info!("the last spans were not sent");
        }
    }
}
