//! Gateway startup and shutdown.

pub mod config;
mod purges;
mod reload;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use hearth_client::{Client, ClientConfig};
use hearth_daemon::http::{AllowedHosts, HttpServer, ServedProtocol};
use hearth_daemon::open_files::raise_open_file_limit;
use hearth_daemon::settings::SettingSources;
use hearth_daemon::telemetry::{self, Telemetry};
use hearth_daemon::variables::{GATEWAY_PREFIX, warn_of_unknown_variables};
use hearth_tls::Tls;
use metrics_exporter_prometheus::PrometheusHandle;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use crate::engines::crypto_provider;
use crate::fleet::Fleet;
use crate::gateway::{Gateway, Policy};
use crate::memory::GatewayMemory;
use crate::server::{ServerState, routes};
use crate::tenants::Tenants;
use config::Settings;

/// Maximum client connections. With HTTP/1, each streaming response needs a separate connection.
const CONNECTIONS_MAX: usize = 16_384;
/// Histogram buckets that OpenTelemetry recommends for the latency of models, in seconds.
const BUCKETS_S: [f64; 14] =
    [0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64, 1.28, 2.56, 5.12, 10.24, 20.48, 40.96, 81.92];
/// Histogram buckets for the gateway's own stages, in seconds.
const STAGE_BUCKETS_S: [f64; 8] = [0.000_25, 0.001, 0.002_5, 0.005, 0.02, 0.1, 0.5, 2.5];
/// Time in which load balancers notice that the gateway stops, before it refuses connections.
const DRAIN_DELAY: Duration = Duration::from_secs(5);
/// Longest time for which a stopping gateway waits for running requests, after [`DRAIN_DELAY`]. The grace period in the Helm
/// chart must exceed the sum of both.
const DRAIN_MAX: Duration = Duration::from_secs(900);
/// Longest time for which the exporter stores the single samples of histograms, which bounds their memory.
const AGGREGATION_INTERVAL: Duration = Duration::from_secs(5);

/// Runs `hearth-gateway` with the process arguments, until a signal has stopped the gateway and its running requests have
/// finished.
///
/// # Errors
/// The settings are invalid, or the address is in use.
pub fn main() -> anyhow::Result<()> {
    hearth_daemon::variables::trim_variables();
    run()
}

#[tokio::main]
async fn run() -> anyhow::Result<()> {
    let sources =
        SettingSources::parse(Settings::command(), std::env::args_os()).unwrap_or_else(|error| error.exit());
    let settings = Settings::read(&sources)?;
    let _telemetry = Telemetry::start("hearth-gateway", settings.log_format, &settings.log_level);
    warn_of_unknown_variables(&Settings::command(), GATEWAY_PREFIX);
    raise_open_file_limit();
    // With huge pages, the unused parts of buffers are resident too, which adds a quarter to what the budgets count.
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::warn!(%error, "cannot turn transparent huge pages off, so the gateway may exceed --memory");
    }
    let signals = Signals::new()?;
    ensure!(
        !settings.engine.is_empty() || settings.config.is_some(),
        "there is no engine: set --engine NAME=http://HOST:PORT, or --config FILE"
    );

    let prometheus = metrics_builder()?.install_recorder()?;
    tokio::spawn(aggregate_samples(prometheus.clone()));

    let listen = settings.listen;
    let memory_bytes = settings.memory;
    let own_hosts = AllowedHosts::new(settings.http_hosts.concat());
    let listener = TcpListener::bind(listen).await.with_context(|| format!("cannot listen on {listen}"))?;
    let (gateway, _tasks) = start(settings)?;
    let uses_tls = gateway.policy().certificate.is_some();
    let public_tls = if uses_tls { Some(tls_for_clients(&gateway)?) } else { None };
    let state = ServerState::new(gateway, prometheus, own_hosts);

    let refuse_connections = CancellationToken::new();
    let end_requests = CancellationToken::new();
    tokio::spawn(drain(
        signals,
        Arc::clone(&state.is_stopping),
        refuse_connections.clone(),
        end_requests.clone(),
    ));
    tracing::info!(address = %listener.local_addr()?, "ready for clients");

    tokio::select! {
        () = http_server(public_tls, memory_bytes).serve(listener, routes(state), refuse_connections) => Ok(()),
        () = end_requests.cancelled() => anyhow::bail!("the process exits before all requests are complete"),
    }
}

/// Returns the HTTP server for clients with the gateway's limits. It serves HTTPS if there is `public_tls`.
fn http_server(public_tls: Option<Arc<ServerConfig>>, memory_bytes: usize) -> HttpServer {
    HttpServer {
        service: "gateway",
        tls: None,
        public_tls,
        protocol: ServedProtocol::Http,
        connections_max: CONNECTIONS_MAX,
        // Bodies count here too while they arrive. The gateway's own budget is smaller, so that it refuses them with a status.
        request_bytes_max: memory_bytes / 5 * 2,
        limits_read_bodies: true,
    }
}

/// Returns the TLS settings of the listener. Each handshake takes the certificate from the gateway's current policy, so
/// that a renewed certificate applies without a restart.
fn tls_for_clients(gateway: &Arc<Gateway>) -> anyhow::Result<Arc<ServerConfig>> {
    struct LatestCertificate(Arc<Gateway>);
    impl std::fmt::Debug for LatestCertificate {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("LatestCertificate")
        }
    }
    impl ResolvesServerCert for LatestCertificate {
        fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
            self.0.policy().certificate.clone()
        }
    }
    let mut config = ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(LatestCertificate(Arc::clone(gateway))));
    // With HTTP/2, some clients lose an error that is sent before their body has been read.
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Regularly adds the recorded samples of histograms to their buckets, and never returns. If the metrics are not scraped,
/// the samples would otherwise accumulate in memory (INV-BOUND).
async fn aggregate_samples(prometheus: PrometheusHandle) {
    loop {
        tokio::time::sleep(AGGREGATION_INTERVAL).await;
        prometheus.run_upkeep();
    }
}

/// Returns a builder for the metrics, with histograms for times.
///
/// # Errors
/// Never, because the buckets are constant.
fn metrics_builder() -> anyhow::Result<PrometheusBuilder> {
    Ok(telemetry::metrics_builder()
        .set_buckets_for_metric(Matcher::Prefix("gen_ai_".into()), &BUCKETS_S)?
        .set_buckets_for_metric(Matcher::Full("hearth_gateway_wait_seconds".into()), &BUCKETS_S)?
        .set_buckets_for_metric(Matcher::Full("hearth_gateway_stage_seconds".into()), &STAGE_BUCKETS_S)?)
}

/// Waits for a signal, and then shuts the gateway down gracefully in three steps. Another signal skips the current wait.
///
/// After SIGTERM, `is_stopping` first makes `/ready` fail for [`DRAIN_DELAY`], so that load balancers stop sending requests.
/// Then `refuse_connections` is cancelled. After [`DRAIN_MAX`], `end_requests` is cancelled, which terminates the requests
/// that still run.
async fn drain(
    mut signals: Signals,
    is_stopping: Arc<AtomicBool>,
    refuse_connections: CancellationToken,
    end_requests: CancellationToken,
) {
    let signal = signals.wait().await;
    if signal == StopSignal::Terminate {
        is_stopping.store(true, Ordering::Relaxed);
        tokio::select! {
            () = tokio::time::sleep(DRAIN_DELAY) => {}
            _ = signals.wait() => {}
        }
    }

    refuse_connections.cancel();
    tracing::info!("waiting for the running requests; another signal cancels them");
    tokio::select! {
        () = tokio::time::sleep(DRAIN_MAX) => {}
        _ = signals.wait() => {}
    }
    end_requests.cancel();
}

/// Creates a gateway, and starts the background tasks that check its engines, read the cluster state, and reload the
/// settings. The tasks run until the returned [`Tasks`] are dropped. The call does not wait for any engine, so the gateway
/// has no models at first.
///
/// # Errors
/// The settings are invalid.
pub fn start(settings: Settings) -> anyhow::Result<(Arc<Gateway>, Tasks)> {
    let hearth = match settings.addr.concat().as_slice() {
        [] => None,
        seeds => {
            let tls = settings.tls_dir.as_deref().map(Tls::read).transpose()?;
            Some(Client::new(ClientConfig { tls, ..ClientConfig::new(seeds) })?)
        }
    };
    let tenants = Tenants::new(Arc::new(GatewayMemory::new(settings.memory)));
    let policy = settings.policy(settings.listen, &Policy { tenants, ..Policy::default() })?;
    let router_timeout =
        settings.router_timeout_ms.map(|timeout_ms| Duration::from_millis(timeout_ms.into()));
    let fleet = Arc::new(Fleet::new(hearth.clone(), router_timeout));
    let gateway = Arc::new(Gateway::new(Arc::clone(&fleet), policy));

    let (sender, receiver) = watch::channel(Arc::new(settings.fleet()?));
    let mut tasks = vec![
        tokio::spawn(Arc::clone(&fleet).follow_cluster()).abort_handle(),
        tokio::spawn(fleet.follow(receiver)).abort_handle(),
        tokio::spawn(reload::follow_files(settings, Arc::clone(&gateway), sender)).abort_handle(),
    ];
    if let Some(hearth) = hearth {
        tasks.push(tokio::spawn(purges::follow(Arc::clone(&gateway), hearth)).abort_handle());
    }
    Ok((gateway, Tasks(tasks)))
}

/// A gateway's background tasks, which are cancelled when this is dropped.
pub struct Tasks(Vec<AbortHandle>);

impl Drop for Tasks {
    fn drop(&mut self) {
        for task in &self.0 {
            task.abort();
        }
    }
}

/// The signals that stop the process.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

#[derive(PartialEq, Eq)]
enum StopSignal {
    /// SIGTERM, after which load balancers get time to notice the stop.
    Terminate,
    /// Ctrl-C, after which connections are refused immediately.
    Interrupt,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the next signal.
    async fn wait(&mut self) -> StopSignal {
        tokio::select! {
            _ = self.terminate.recv() => StopSignal::Terminate,
            _ = self.interrupt.recv() => StopSignal::Interrupt,
        }
    }
}
