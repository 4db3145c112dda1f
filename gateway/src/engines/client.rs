//! The HTTP client for engines, with TLS for addresses that start with `https://`.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::{Response, request};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_rustls::{ConfigBuilderExt, FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};

/// Timeout of opening a connection. It is short, because another engine can then take the request.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between two probes of TCP on a silent connection. The probes detect a host that has gone.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Longest time for which an idle connection is reused. Engines close connections that are idle for five seconds.
const IDLE_MAX: Duration = Duration::from_secs(3);

/// The connections to one engine. They use no proxy from the environment, because a proxy would see all prompts.
pub struct EngineClient(Client<HttpsConnector<HttpConnector>, Full<Bytes>>);

impl EngineClient {
    /// Creates a client that trusts these certificate `authorities`, or the public ones if the list is empty. The engine's
    /// certificate must be valid for `server_name`. Without a `server_name`, it must be valid for the host in the engine's
    /// URL.
    pub fn new(authorities: &[CertificateDer<'static>], server_name: Option<ServerName<'static>>) -> Self {
        let mut tls = HttpsConnectorBuilder::new().with_tls_config(tls_config(authorities)).https_or_http();
        if let Some(name) = server_name {
            tls = tls.with_server_name_resolver(FixedServerNameResolver::new(name));
        }

        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        // For a non-streaming response, the connection is silent until the response is complete. TCP keepalive probes keep
        // such a connection open in firewalls. They also close it if the engine's host has failed, or if another host has
        // taken over its address.
        tcp.set_keepalive(Some(KEEPALIVE_INTERVAL));
        tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));

        let connector = tls.enable_http1().wrap_connector(tcp);
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_MAX)
            .build(connector);
        Self(client)
    }

    /// Sends a request, and waits for the headers of its response.
    pub(super) async fn send(
        &self,
        request: request::Builder,
        body: Vec<u8>,
    ) -> anyhow::Result<Response<Incoming>> {
        let request = request.body(body.into())?;
        Ok(self.0.request(request).await?)
    }
}

/// Returns TLS settings that trust these `authorities`, or the public ones if there are none.
fn tls_config(authorities: &[CertificateDer<'static>]) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has the default versions");
    if authorities.is_empty() {
        return builder.with_webpki_roots().with_no_client_auth();
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities.iter().cloned());
    builder.with_root_certificates(roots).with_no_client_auth()
}

/// Whether an [`EngineClient::send`] error occurred before any request bytes were sent.
pub(super) fn is_connect_error(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<hyper_util::client::legacy::Error>()
        .is_some_and(hyper_util::client::legacy::Error::is_connect)
}

/// Returns the cryptography of the `ring` library, which the nodes use too.
#[allow(deprecated, reason = "it is deprecated only for its lack of a post-quantum key exchange")]
pub(crate) fn crypto_provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Returns the body of a response, or only its start if the body has more than `bytes_max` bytes. In that case the result
/// is longer than `bytes_max`, so the caller can detect that the body is too long.
pub(super) async fn read_start(mut response: Response<Incoming>, bytes_max: usize) -> hyper::Result<Vec<u8>> {
    let mut body = Vec::new();
    while body.len() <= bytes_max {
        let Some(frame) = response.frame().await else { break };
        if let Some(data) = frame?.data_ref() {
            body.extend_from_slice(data);
        }
    }
    Ok(body)
}
