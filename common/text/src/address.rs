//! Network addresses. An IPv6 address in a result has brackets, so that a port can follow every host.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr};
use std::str::FromStr;

use http::uri::Authority;

/// Longest host name that DNS allows, with the final dot.
const HOST_BYTES_MAX: usize = 254;

/// A `HOST:PORT` address that a client can connect to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// A host name or an IP address.
    pub host: String,
    /// A port other than 0.
    pub port: u16,
}

impl FromStr for HostPort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let fix = match split(text) {
            Some((host, Some(port))) if port != 0 => return Ok(Self { host, port }),
            Some((host, _)) => format!("write HOST:PORT, such as {host}:7400"),
            None if text.contains("://") => "write HOST:PORT, without a scheme or a path".into(),
            None if text.contains([' ', ';']) => "write HOST:PORT, with commas between addresses".into(),
            None => "write HOST:PORT, such as 10.0.0.1:7400 or [fd00::1]:7400".into(),
        };
        Err(format!("{text:?} is not an address; {fix}"))
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// Splits `HOST` or `HOST:PORT`. Returns `None` for any other text.
pub fn split(text: &str) -> Option<(String, Option<u16>)> {
    let authority: Authority = text.parse().ok()?;
    let host = authority.host();
    // The library also accepts a user name before the host, and any text in place of the port.
    let after_host = text.strip_prefix(host)?;
    let port = match authority.port() {
        Some(port) if after_host.strip_prefix(':') == Some(port.as_str()) => Some(port.as_u16()),
        None if after_host.is_empty() => None,
        _ => return None,
    };
    is_host(host).then(|| (host.to_owned(), port))
}

fn is_host(host: &str) -> bool {
    if host.starts_with('[') {
        return format!("{host}:0").parse::<SocketAddr>().is_ok();
    }
    (1..=HOST_BYTES_MAX).contains(&host.len())
        && host.chars().all(|character| character.is_ascii_alphanumeric() || "-._".contains(character))
}

/// Parses `HOST:PORT`, and returns it in the form that resolvers accept.
///
/// # Errors
/// The text is not in that form.
pub fn parse_host_port(text: &str) -> Result<String, String> {
    Ok(text.parse::<HostPort>()?.to_string())
}

/// Parses a host name or an IP address.
///
/// # Errors
/// The text is neither, or includes a port.
pub fn parse_host(text: &str) -> Result<String, String> {
    let text = text.trim();
    if text.parse::<Ipv6Addr>().is_ok() {
        return Ok(format!("[{text}]"));
    }
    match split(text) {
        Some((host, None)) => Ok(host),
        _ => Err(format!("{text:?} is not a host; write a host name or an IP address, without a port")),
    }
}

/// Parses a listener's `IP:PORT`.
///
/// # Errors
/// The text is not in that form.
pub fn parse_socket(text: &str) -> Result<SocketAddr, String> {
    let text = text.trim();
    text.parse().map_err(|_| format!("{text:?} is not an address; write IP:PORT, such as 127.0.0.1:7400"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_invalid_address_names_the_cause() {
        for (text, cause) in [
            ("node-1", "such as node-1:7400"),
            ("node-1:0", "such as node-1:7400"),
            ("http://node-1:7400", "without a scheme"),
            ("a:1 b:1", "with commas"),
            ("a:1;b:1", "with commas"),
            ("fd00::1:7400", "[fd00::1]:7400"),
            ("", "HOST:PORT"),
            (":7400", "HOST:PORT"),
            ("a:65536", "HOST:PORT"),
            ("a:x", "HOST:PORT"),
            ("a@a:1", "HOST:PORT"),
            ("a:1@a:1", "HOST:PORT"),
            ("a/b:1", "HOST:PORT"),
            ("[node]:1", "HOST:PORT"),
            ("\"a:1\"", "HOST:PORT"),
        ] {
            let error = parse_host_port(text).expect_err(text);
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn a_host_has_no_port() {
        for (text, host) in
            [(" a.example.com\n", "a.example.com"), ("fd00::1", "[fd00::1]"), ("[::1]", "[::1]")]
        {
            assert_eq!(parse_host(text).as_deref(), Ok(host));
        }
        for bad in ["", "a:1", "a:", "[::1]:1", "bad host!", "*.example.com"] {
            assert!(parse_host(bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn printed_names_are_accepted(host in "[a-zA-Z0-9][a-zA-Z0-9._-]{0,40}", port in 1..=u16::MAX) {
            let address = HostPort { host: host.clone(), port };
            prop_assert_eq!(address.to_string().parse(), Ok(address));
            prop_assert_eq!(parse_host(&host), Ok(host));
        }

        #[test]
        fn printed_socket_addresses_are_accepted(ip in any::<std::net::IpAddr>(), port in 1..=u16::MAX) {
            let socket = SocketAddr::new(ip, port);
            prop_assert_eq!(parse_socket(&socket.to_string()), Ok(socket));
            prop_assert_eq!(parse_host_port(&socket.to_string()), Ok(socket.to_string()));
        }
    }
}
