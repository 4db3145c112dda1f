//! Logging, and trace and metric export.
//!
//! | module | content |
//! |---|---|
//! | `logs` | log format and level |
//! | `log_limit` | the rate limit for repeated events |
//! | `metrics` | the Prometheus exporter |
//! | `export` | spans for an OpenTelemetry collector |

mod export;
mod log_limit;
mod logs;
mod metrics;

use std::time::Duration;

use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::Level;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, filter};

pub use self::export::{is_exporting, parent_context, server_span, trace_of};
pub use self::log_limit::COMMAND_TARGET;
pub use self::logs::{LogFormat, LogLevel, LogLevelError};
pub use self::metrics::{GAUGE_IDLE_TIMEOUT, metrics_builder, without_names};

/// Longest wait at exit for a collector whose last export has not failed. It is short, because it delays the exit.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// The process's logging and tracing. Dropping it flushes the remaining spans.
#[must_use]
pub struct Telemetry {
    /// `None` if no spans are sent.
    provider: Option<SdkTracerProvider>,
}

impl Telemetry {
    /// Starts logging to stderr, and exporting spans if the `OTEL_` variables name a collector. If they are invalid, the
    /// process logs that and runs without traces.
    ///
    /// # Panics
    /// If it was called before.
    pub fn start(service: &'static str, format: LogFormat, level: &LogLevel) -> Self {
        let exported = export::start(service);
        let span_layer = export::tracer().map(|tracer| {
            // With context activation, a span would start as soon as it is entered, and the instrumented function could
            // no longer set the span's parent.
            tracing_opentelemetry::layer()
                .with_context_activation(false)
                .with_tracer(tracer.clone())
                .with_filter(filter::filter_fn(is_gateway_span).with_max_level_hint(Level::INFO))
        });
        tracing_subscriber::registry().with(logs::layer(format, level)).with(span_layer).init();

        // A problem of the export can be logged only now that the log has started.
        match exported {
            Ok(provider) => Self { provider },
            Err(problem) => {
                tracing::error!("no traces are sent: {problem}; correct the OTEL_ variables and restart");
                Self { provider: None }
            }
        }
    }
}

/// Whether a `tracing` item is a gateway span, the only kind that is exported from `tracing`. A node creates its request
/// spans directly, with [`server_span`].
fn is_gateway_span(metadata: &tracing::Metadata<'_>) -> bool {
    metadata.is_span() && metadata.target().starts_with("hearth_gateway")
}

impl Drop for Telemetry {
    /// Sends the remaining spans. It does not wait for a collector whose last export has failed, because that would delay
    /// the exit.
    fn drop(&mut self) {
        let Some(provider) = self.provider.take() else { return };
        let timeout = if export::is_failing() { Duration::ZERO } else { FLUSH_TIMEOUT };
        let flushed = provider.shutdown_with_timeout(timeout);
        if flushed.is_err() {
            tracing::info!("the last spans were not sent");
        }
    }
}
