//! Engine and gateway base URLs.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use http::Uri;

use crate::address;

/// The paths that people copy from the settings of a client or from a `curl` command. Hearth appends its own.
const API_PATHS: [&str; 6] =
    ["/v1", "/v1/chat/completions", "/v1/completions", "/v1/messages", "/v1/models", "/v1/responses"];

/// An HTTP server URL without `/v1` or a trailing slash, such as `http://10.0.0.7:8000`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BaseUrl {
    has_tls: bool,
    host: String,
    port: Option<u16>,
    /// The path under which a proxy serves the server; usually empty.
    prefix: String,
}

impl BaseUrl {
    /// Whether the scheme is `https`.
    pub const fn has_tls(&self) -> bool {
        self.has_tls
    }

    /// Returns the host name or the IP address.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns `HOST:PORT`, with the scheme's default port if the URL has none.
    pub fn address(&self) -> String {
        let default_port = if self.has_tls { 443 } else { 80 };
        format!("{}:{}", self.host, self.port.unwrap_or(default_port))
    }

    /// Returns this URL with one of the addresses to which its host resolves.
    pub fn at(&self, resolved: SocketAddr) -> Self {
        let (host, port) = address::split(&resolved.to_string()).expect("a socket address is HOST:PORT");
        Self { host, port, ..self.clone() }
    }
}

impl FromStr for BaseUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // The messages omit the text, which may have a password.
        const FORM: &str = "write http://HOST:PORT or https://HOST:PORT";
        let uri: Uri = text.trim().parse().map_err(|_| FORM)?;
        let has_tls = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err(FORM.into()),
        };
        let authority = uri.authority().ok_or(FORM)?.as_str();
        if authority.contains('@') || text.contains(['?', '#']) {
            return Err(format!("{FORM}, without a user, a password, a query or a fragment"));
        }
        let (host, port) = address::split(authority).ok_or(FORM)?;

        let path = uri.path().trim_end_matches('/');
        let prefix = API_PATHS.iter().find_map(|api_path| path.strip_suffix(api_path)).unwrap_or(path);
        Ok(Self { has_tls, host, port, prefix: prefix.trim_end_matches('/').to_owned() })
    }
}

impl fmt::Display for BaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.has_tls { "https" } else { "http" };
        write!(f, "{scheme}://{}", self.host)?;
        if let Some(port) = self.port {
            write!(f, ":{port}")?;
        }
        f.write_str(&self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn other_urls_are_refused() {
        for bad in [
            "",
            "a:8000",
            "/v1",
            "ftp://a",
            "http://",
            "http://a:x",
            "http://u:secret@a",
            "http://a/?key=secret",
        ] {
            let error = bad.parse::<BaseUrl>().expect_err(bad);
            assert!(error.contains("http://HOST:PORT") && !error.contains("secret"), "{bad}: {error}");
        }
    }

    #[test]
    fn a_resolved_url_keeps_its_scheme_and_its_prefix() {
        let url: BaseUrl = "HTTPS://engines/llama/v1".parse().expect("a valid URL");
        assert_eq!((url.host(), url.address().as_str()), ("engines", "engines:443"));
        let resolved = url.at("[fd00::1]:443".parse().expect("a valid address"));
        assert_eq!(resolved.to_string(), "https://[fd00::1]:443/llama");
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn every_spelling_is_printed_as_the_base_url(
            base in "https?://([a-z][a-z0-9.-]{0,12}|\\[::1\\])(:[1-9][0-9]{0,3})?(/[a-z]{1,5}){0,2}",
            end in "(/v1(/chat/completions|/models)?)?/?[ \r\n]?",
        ) {
            let url: BaseUrl = format!("{base}{end}").parse().expect("a valid URL");
            prop_assert_eq!(url.to_string(), base.clone());
            prop_assert_eq!(base.parse(), Ok(url));
        }
    }
}
