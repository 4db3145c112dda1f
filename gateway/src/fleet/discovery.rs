//! Engine address discovery.

use std::collections::HashMap;
use std::fmt;
use std::str::FromStr;

use hearth_text::url::BaseUrl;
use rustls::pki_types::ServerName;

/// Prefix of an engine's URL whose host name resolves to one address for each engine.
const DNS_PREFIX: &str = "dns+";

/// An engine, or a host name with several engines, as in the `engine` setting.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct NamedEngine {
    /// The name in logs, settings and requests.
    pub name: String,
    /// The engine's URL, such as `http://10.0.0.7:8000`.
    pub url: BaseUrl,
    /// Whether each address of the host is a separate engine, which is then called `NAME-ADDRESS`.
    pub is_dns_group: bool,
    /// For an address behind a host name: that name, which the engine's certificate must have.
    pub server_name: Option<ServerName<'static>>,
}

impl FromStr for NamedEngine {
    type Err = String;

    /// Parses `NAME=URL` or `URL`. With `dns+` before the URL, each address of its host is a separate engine.
    fn from_str(text: &str) -> Result<Self, String> {
        let (name, url) = match text.split_once('=') {
            Some((name, url)) if !name.contains("://") => (name.trim(), url.trim()),
            // An engine without a name is called by its URL, which may contain `=` too.
            _ => (text, text),
        };
        let is_dns_group = url.starts_with(DNS_PREFIX);
        let url = url.strip_prefix(DNS_PREFIX).unwrap_or(url);

        if name.is_empty() {
            return Err("the name is empty; write NAME=http://HOST:PORT".into());
        }
        let url =
            url.parse().map_err(|fix| format!("the address of an engine is invalid; after NAME=, {fix}"))?;
        Ok(Self { name: name.to_owned(), url, is_dns_group, server_name: None })
    }
}

impl fmt::Display for NamedEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.url)
    }
}

/// Resolves host names, and remembers the last results.
#[derive(Default)]
pub(super) struct Resolver {
    /// The engines behind each URL whose host name was resolved.
    last_answers: HashMap<BaseUrl, Vec<NamedEngine>>,
}

impl Resolver {
    /// Returns the configured `engines`, with each `dns+` host replaced by one engine per address. If a host name cannot be
    /// resolved, the addresses from its last successful resolution are used.
    pub(super) async fn resolve(&mut self, engines: &[NamedEngine]) -> Vec<NamedEngine> {
        self.last_answers.retain(|url, _| engines.iter().any(|engine| engine.url == *url));
        let mut all_engines = Vec::new();
        for engine in engines {
            if !engine.is_dns_group {
                all_engines.push(engine.clone());
                continue;
            }
            match resolve_host(engine).await {
                Ok(resolved) => {
                    self.last_answers.insert(engine.url.clone(), resolved);
                }
                Err(error) => tracing::warn!(%engine, %error, "cannot resolve an engine's host name"),
            }
            if let Some(resolved) = self.last_answers.get(&engine.url) {
                all_engines.extend_from_slice(resolved);
            }
        }
        all_engines
    }
}

/// Returns one engine per address that the host in the `engine` URL resolves to, ordered by name.
async fn resolve_host(engine: &NamedEngine) -> std::io::Result<Vec<NamedEngine>> {
    let addresses = tokio::net::lookup_host(engine.url.address()).await?;

    let mut engines: Vec<_> = addresses
        .map(|address| NamedEngine {
            name: format!("{}-{}", engine.name, address.ip()),
            url: engine.url.at(address),
            server_name: engine.url.host().to_owned().try_into().ok(),
            is_dns_group: false,
        })
        .collect();
    engines.sort_by(|a, b| a.name.cmp(&b.name));
    engines.dedup();
    Ok(engines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engines::is_called;

    #[tokio::test]
    async fn each_address_of_a_name_is_an_engine() {
        let engines: Vec<NamedEngine> = ["a = http://10.0.0.7:8000/v1", "vllm=dns+http://localhost:81"]
            .map(|text| text.parse().expect("valid"))
            .into();
        let found = Resolver::default().resolve(&engines).await;
        assert_eq!(found[0].url.to_string(), "http://10.0.0.7:8000");
        assert!(
            found
                .iter()
                .any(|engine| engine.name == "vllm-127.0.0.1"
                    && engine.url.to_string() == "http://127.0.0.1:81")
        );
        assert!(is_called("vllm-127.0.0.1", "vllm") && !is_called("vllm-two", "vllm"));
        assert!("a=ftp://10.0.0.7".parse::<NamedEngine>().is_err());
    }
}
