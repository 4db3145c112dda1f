//! The node components that run before the store and the cluster are open: HTTP, the router, and the tasks that watch the
//! settings and certificate files.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use hearth_daemon::http::AllowedHosts;
use hearth_daemon::telemetry::metrics_builder;
use hearth_proto::limits::FILE_CHECK_INTERVAL;
use hearth_router_service::Routing;
use hearth_tls::Tls;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::services::{serve_http, serve_probes};
use super::threads::ThreadPool;
use super::{NodeError, listener_failed};
use crate::callers::AccessControl;
use crate::config::{Config, SettingsFile};
use crate::findings::CertificateFacts;
use crate::http::{Console, HttpState, NodeHealth, RenderedMetrics};

/// How often the log mentions a certificate that is refused or expires soon. Such a problem can last for days.
const CERTIFICATE_REPORT_INTERVAL: Duration = Duration::from_secs(3_600);

/// The state that HTTP shares with the services that start later.
pub(super) struct Frontend {
    pub(super) health: Arc<NodeHealth>,
    pub(super) access: AccessControl,
    pub(super) console: Console,
    pub(super) routing: Routing,
    /// Handlers of the HTTP requests that other nodes forward while this node is the router.
    pub(super) forwarded_routes: axum::Router,
}

/// The listeners for HTTP.
pub(super) struct HttpListeners {
    pub(super) api: TcpListener,
    /// Only for health probes, and without TLS.
    pub(super) probes: Option<TcpListener>,
}

/// The HTTP and router threads. HTTP gets only a few, so that the other cores remain available for blocks and Raft.
pub(super) struct ServiceThreads {
    router: ThreadPool,
    /// Accepts connections and serves health probes.
    http: ThreadPool,
    /// Serves the separate listener for probes, if there is one.
    probes: Option<ThreadPool>,
    /// Serves all other requests.
    pub(super) handlers: ThreadPool,
}

impl Frontend {
    /// Starts the HTTP service, the probe listener, and the tasks that watch the settings file, the certificates and the
    /// console's counters. Adds them all to `tasks`; they exit when `stop` is cancelled. Returns the state through which the
    /// components that start later reach these services.
    pub(super) fn start(
        config: &Config,
        tls: Option<Tls>,
        listeners: HttpListeners,
        threads: &ServiceThreads,
        tasks: &mut JoinSet<Result<(), NodeError>>,
        stop: &CancellationToken,
    ) -> Result<Self, NodeError> {
        let state = HttpState {
            health: Arc::default(),
            prometheus: metrics_builder().install_recorder()?,
            metrics: RenderedMetrics::default(),
            tls: tls.clone(),
            console: Console::default(),
            routing: Routing::new(config.router_memory_bytes, threads.router.handle().clone(), stop.clone()),
            access: AccessControl::default(),
            hosts: AllowedHosts::new(config.own_hosts()),
            handler_threads: threads.handlers.handle().clone(),
        };
        let frontend = Self {
            health: state.health.clone(),
            access: state.access.clone(),
            console: state.console.clone(),
            routing: state.routing.clone(),
            forwarded_routes: crate::http::forwarded_routes(&state),
        };

        tasks.spawn(follow_settings(config.clone(), state.hosts.clone(), stop.clone()));
        tasks.spawn_on(follow_counters(state.clone(), stop.clone()), threads.handlers.handle());
        tasks.spawn_on(serve_http(listeners.api, state, tls.clone(), stop.clone()), threads.http.handle());
        if let Some(listener) = listeners.probes {
            let threads =
                threads.probes.as_ref().expect("the same setting opens the listener and starts its thread");
            tasks.spawn_on(serve_probes(listener, frontend.health.clone(), stop.clone()), threads.handle());
        }
        if let Some(tls) = tls {
            tasks.spawn(follow_certificates(tls, stop.clone()));
        }
        Ok(frontend)
    }
}

impl ServiceThreads {
    /// Starts the router and HTTP threads, and a health probe thread if probes have a dedicated listener.
    pub(super) fn start(config: &Config) -> Result<Self, NodeError> {
        let probes = match config.probe_listen {
            Some(_) => Some(start_threads("hearth-probes", 1, "probe")?),
            None => None,
        };
        Ok(Self {
            router: start_threads("hearth-router", router_thread_count(), "router")?,
            http: start_threads("hearth-http", 1, "HTTP")?,
            probes,
            handlers: start_threads("hearth-handler", 1, "HTTP")?,
        })
    }

    /// Waits until the threads have exited and everything that they own is dropped.
    pub(super) async fn stop(&mut self) {
        self.router.stop().await;
        self.http.stop().await;
        if let Some(probes) = &mut self.probes {
            probes.stop().await;
        }
        self.handlers.stop().await;
    }
}

/// Starts a pool of `count` threads with this name. `service` names their purpose in the error.
fn start_threads(name: &str, count: usize, service: &'static str) -> Result<ThreadPool, NodeError> {
    ThreadPool::start(name, Some(count)).map_err(|error| listener_failed(service, &error))
}

/// Number of threads that process engine KV events. An event burst leaves most cores free for other work.
fn router_thread_count() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(4))
}

/// Records the history for the console until `stop` is cancelled.
async fn follow_counters(state: HttpState, stop: CancellationToken) -> Result<(), NodeError> {
    stop.run_until_cancelled(Console::record_history(state)).await;
    Ok(())
}

/// Applies changes of the settings file until `stop` is cancelled.
async fn follow_settings(
    started_with: Config,
    hosts: AllowedHosts,
    stop: CancellationToken,
) -> Result<(), NodeError> {
    let mut log_level = started_with.log_level.clone();
    let mut settings = SettingsFile::new(started_with);
    while stop.run_until_cancelled(tokio::time::sleep(FILE_CHECK_INTERVAL)).await.is_some() {
        // One statement for each setting under the help heading `RELOADED`.
        settings.reload(|config| {
            hosts.set(config.own_hosts());
            // A level that an operator has set over HTTP stays while only other settings change.
            if config.log_level != log_level {
                log_level = config.log_level.clone();
                config.log_level.apply();
            }
        });
    }
    Ok(())
}

/// Reloads the certificates when their files change, and logs the findings about certificates. Runs until
/// `stop` is cancelled.
async fn follow_certificates(tls: Tls, stop: CancellationToken) -> Result<(), NodeError> {
    let mut reported_at: HashMap<String, Instant> = HashMap::new();
    loop {
        reported_at.retain(|_, at| at.elapsed() < CERTIFICATE_REPORT_INTERVAL);
        for finding in CertificateFacts::read(&tls).findings(SystemTime::now()) {
            if reported_at.contains_key(&finding.code) {
                continue;
            }
            let message = format!("{}: {}; {}", finding.title, finding.facts, finding.fix);
            if finding.is_error {
                tracing::error!("{message}");
            } else {
                tracing::warn!("{message}");
            }
            reported_at.insert(finding.code, Instant::now());
        }

        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(FILE_CHECK_INTERVAL) => tls.refresh(),
        }
    }
}
