//! Rejects browser requests that a web page initiates.
//!
//! A browser on a node's host or network can reach ports that a page's author cannot. A page can send requests to those
//! ports, and if its own name resolves to the node's address (DNS rebinding), it can also read the responses.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use parking_lot::RwLock;

use super::HttpPeer;

/// Host name suffixes that cannot be registered in the public DNS.
const PRIVATE_SUFFIXES: [&str; 7] =
    [".localhost", ".local", ".internal", ".svc", ".cluster.local", ".lan", ".home.arpa"];
/// Content types that web pages can send to other sites without asking them first.
const SIMPLE_TYPES: [&str; 3] = ["application/x-www-form-urlencoded", "multipart/form-data", "text/plain"];

/// The names under which clients reach this service, in addition to IP addresses and private names.
#[derive(Debug, Clone, Default)]
pub struct AllowedHosts {
    names: Arc<RwLock<Vec<String>>>,
}

impl AllowedHosts {
    /// Creates an allowlist with these host names.
    pub fn new(names: impl IntoIterator<Item = String>) -> Self {
        let hosts = Self::default();
        hosts.set(names);
        hosts
    }

    /// Replaces the allowed host names.
    pub fn set(&self, names: impl IntoIterator<Item = String>) {
        let names = names.into_iter().map(|name| name.to_ascii_lowercase()).collect();
        *self.names.write() = names;
    }

    /// Whether a request with this host name is safe from DNS rebinding: the name is configured, or it is an IP address or a
    /// private name, which a web page's author cannot register.
    fn accepts(&self, host: &str) -> bool {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        // A name without a dot is not public either.
        let is_private = !host.contains('.') || PRIVATE_SUFFIXES.iter().any(|suffix| host.ends_with(suffix));
        is_address || is_private || self.names.read().contains(&host)
    }

    /// Returns the message with which to refuse a request that may come from a web page; `None` for any other request.
    pub fn refusal(&self, request: &Request) -> Option<String> {
        let authority = authority_of(request);
        let host = host_of(authority);
        let has_tls = request.extensions().get::<HttpPeer>().is_some_and(|peer| peer.has_tls);
        // With TLS, browsers refuse the certificate under a foreign name.
        if !has_tls && !self.accepts(&host) {
            return Some(format!(
                "the host name {host:?} is unknown; if it belongs to this service, add it with --http-hosts"
            ));
        }

        if is_from_other_site(request.headers(), authority) {
            return Some("web pages of other sites cannot use this service".into());
        }

        let media_type = media_type_of(request.headers());
        if SIMPLE_TYPES.contains(&media_type.as_str()) {
            return Some(format!(
                "the content type is {media_type:?}; send JSON with the header `content-type: application/json`"
            ));
        }
        None
    }
}

/// Returns the `host:port` to which a request was sent. HTTP/1 names it in a header, and HTTP/2 in the URI.
fn authority_of(request: &Request) -> &str {
    if let Some(authority) = header_text(request.headers(), header::HOST.as_str()) {
        return authority;
    }
    request.uri().authority().map_or("", |authority| authority.as_str())
}

/// Whether the browser states that the request comes from a page that is not served at `own_authority`.
fn is_from_other_site(headers: &HeaderMap, own_authority: &str) -> bool {
    if matches!(header_text(headers, "sec-fetch-site"), Some("cross-site" | "same-site")) {
        return true;
    }
    let Some(origin) = header_text(headers, header::ORIGIN.as_str()) else { return false };
    match origin.split_once("://") {
        Some((_scheme, authority)) => authority != own_authority,
        None => true,
    }
}

/// Returns the content type in lower case, without parameters such as the charset.
fn media_type_of(headers: &HeaderMap) -> String {
    let content_type = header_text(headers, header::CONTENT_TYPE.as_str()).unwrap_or_default();
    let media_type = content_type.split(';').next().unwrap_or_default();
    media_type.trim().to_ascii_lowercase()
}

/// Returns the host of `host:port`, or the whole text if it has another form.
fn host_of(authority: &str) -> String {
    match hearth_text::address::split(authority) {
        Some((host, _)) => host,
        None => authority.to_owned(),
    }
}

/// Returns the value of a header; `None` only if the header is absent.
fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    // A value that is not text becomes a placeholder, so that it does not count as an absent header.
    headers.get(name).map(|value| value.to_str().unwrap_or("?"))
}

/// Middleware that refuses requests from web pages.
pub async fn refuse_web_pages(State(hosts): State<AllowedHosts>, request: Request, next: Next) -> Response {
    match hosts.refusal(&request) {
        None => next.run(request).await,
        Some(reason) => (StatusCode::FORBIDDEN, format!("{reason}\n")).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    fn refusal(headers: &[(&str, &str)]) -> Option<String> {
        let mut request = Request::builder().uri("/dump");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let hosts = AllowedHosts::new(["Hearth.example.com".to_owned()]);
        hosts.refusal(&request.body(Body::empty()).expect("a valid request"))
    }

    #[test]
    fn only_own_names_are_accepted() {
        for host in [
            "127.0.0.1:7402",
            "[::1]:7402",
            "localhost",
            "node-1:7402",
            "hearth-0.hearth.prod.svc.cluster.local:7402",
            "hearth.example.com",
            "HEARTH.example.com.:80",
        ] {
            assert_eq!(refusal(&[("host", host)]), None, "{host}");
        }
        for host in ["attacker.com:7402", "127.0.0.1.attacker.com", "local.attacker.com", "1.2.3.4.5"] {
            assert!(refusal(&[("host", host)]).is_some(), "{host}");
        }
    }

    #[test]
    fn requests_of_other_sites_are_refused() {
        let host = ("host", "127.0.0.1:7402");
        for (name, value, is_refused) in [
            ("origin", "https://attacker.com", true),
            ("origin", "null", true),
            ("origin", "http://127.0.0.1:8080", true),
            ("origin", "http://127.0.0.1:7402", false),
            ("sec-fetch-site", "cross-site", true),
            ("sec-fetch-site", "none", false),
            ("content-type", "text/plain;charset=UTF-8", true),
            ("content-type", "application/x-www-form-urlencoded", true),
            ("content-type", "application/json", false),
        ] {
            assert_eq!(refusal(&[host, (name, value)]).is_some(), is_refused, "{name}: {value}");
        }
    }
}
