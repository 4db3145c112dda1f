//! Model selection from a gateway's model list.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use hearth_text::url::BaseUrl;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{Request, Response, StatusCode};
use hyper_rustls::{ConfigBuilderExt, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use rustls::{ClientConfig, RootCertStore};

use super::super::http::{ListedModel, ModelList};
use crate::args::API_KEY_VARIABLE;
use crate::exit::BadRequest;

const TIMEOUT: Duration = Duration::from_secs(10);
/// Limit of the list, which has about 150 bytes for each model and LoRA adapter.
const LIST_BYTES_MAX: usize = 16 << 20;

/// Returns the gateway's model with the name `chosen`, or else its only model.
///
/// # Errors
/// The gateway does not respond, refuses the key, or does not list such a model. The message has the fix.
pub(super) async fn choose(
    gateway: &BaseUrl,
    key: Option<&str>,
    chosen: Option<&str>,
) -> anyhow::Result<ListedModel> {
    let mut models = list(gateway, key).await?;
    let names: Vec<&str> = models.iter().map(|model| model.id.as_str()).collect();
    let problem = match (chosen, names.len()) {
        (_, 0) => bail!(
            "the gateway at {gateway} has no model yet; start its engines, and check its --engine and its log"
        ),
        (None, 1) => return Ok(models.remove(0)),
        (None, _) => format!("the gateway has several models; choose one of {names:?} with --model"),
        (Some(chosen), _) => match names.iter().position(|name| *name == chosen) {
            Some(index) => return Ok(models.remove(index)),
            None => format!("the gateway has no model {chosen:?}; use one of {names:?}"),
        },
    };
    Err(BadRequest(problem).into())
}

async fn list(gateway: &BaseUrl, key: Option<&str>) -> anyhow::Result<Vec<ListedModel>> {
    let url = format!("{gateway}/v1/models");
    let mut request = Request::get(&url).body(Empty::new())?;
    if let Some(key) = key {
        let value = HeaderValue::from_str(&format!("Bearer {key}")).map_err(|_| {
            BadRequest(format!("{API_KEY_VARIABLE} has a line break or a control character; remove it"))
        })?;
        request.headers_mut().insert(AUTHORIZATION, value);
    }
    let is_https = request.uri().scheme_str() == Some("https");
    let advice = if is_https { ", and for a private authority set SSL_CERT_FILE" } else { "" };
    let failure = || format!("cannot read {url}; check --gateway{advice}");
    let response =
        tokio::time::timeout(TIMEOUT, send(request)).await.with_context(failure)?.with_context(failure)?;

    match response.status() {
        StatusCode::OK => {}
        StatusCode::UNAUTHORIZED if key.is_some() => {
            return Err(BadRequest(format!(
                "the gateway has refused the key in {API_KEY_VARIABLE}; use one of its keys"
            ))
            .into());
        }
        StatusCode::UNAUTHORIZED => {
            return Err(
                BadRequest(format!("the gateway needs one of its API keys in {API_KEY_VARIABLE}")).into()
            );
        }
        status => bail!("{url} has returned {status}; check that --gateway is the address of hearth-gateway"),
    }
    let list: ModelList = serde_json::from_slice(response.body())
        .with_context(|| format!("{url} is not a list of models; check --gateway"))?;
    Ok(list.data)
}

/// Sends a request without a proxy, and reads the whole response. HTTPS trusts the authorities of this host.
async fn send(request: Request<Empty<Bytes>>) -> anyhow::Result<Response<Bytes>> {
    #[allow(deprecated, reason = "it is deprecated only for its lack of a post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    // A host without any authority can still use HTTP.
    let tls = if request.uri().scheme_str() == Some("https") {
        tls.with_native_roots()?
    } else {
        tls.with_root_certificates(RootCertStore::empty())
    };
    let connector = HttpsConnectorBuilder::new()
        .with_tls_config(tls.with_no_client_auth())
        .https_or_http()
        .enable_http1();
    let response = Client::builder(TokioExecutor::new()).build(connector.build()).request(request).await?;

    let (head, body) = response.into_parts();
    let body = Limited::new(body, LIST_BYTES_MAX).collect().await.map_err(anyhow::Error::from_boxed)?;
    Ok(Response::from_parts(head, body.to_bytes()))
}
