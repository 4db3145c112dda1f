//! Event publisher addresses.

use std::fmt;

use hearth_text::address::HostPort;

/// Maximum length of a publisher's address in bytes.
const PUBLISHER_ADDRESS_BYTES_MAX: usize = 1_024;

/// An address of the form `tcp://host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PublisherAddress(String);

/// Reason why an address is refused. Each message names the fix.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AddressError {
    #[error("{0:?} is not the address of a publisher; write tcp://host:port")]
    Form(String),
    #[error(
        "{0:?} is a listening address, which other hosts cannot connect to; replace {1:?} with the name of its \
         host"
    )]
    Wildcard(String, String),
    #[error("the address is longer than {PUBLISHER_ADDRESS_BYTES_MAX} bytes; shorten it")]
    TooLong,
}

const SCHEME: &str = "tcp://";

impl PublisherAddress {
    pub(crate) fn parse(text: &str) -> Result<Self, AddressError> {
        let text = text.trim();
        if text.len() > PUBLISHER_ADDRESS_BYTES_MAX {
            return Err(AddressError::TooLong);
        }
        let Some(host) = host_of(text) else { return Err(AddressError::Form(text.to_owned())) };
        if ["*", "0.0.0.0", "[::]"].contains(&host.as_str()) {
            return Err(AddressError::Wildcard(text.to_owned(), host));
        }
        Ok(Self(text.to_owned()))
    }

    /// Returns the part `host:port`.
    pub(super) fn authority(&self) -> &str {
        &self.0[SCHEME.len()..]
    }
}

impl fmt::Display for PublisherAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Returns the host of an address. `None` unless the address has the scheme, a host, and a port other than 0.
fn host_of(address: &str) -> Option<String> {
    let authority = address.strip_prefix(SCHEME)?;
    // ZeroMQ's name for all addresses is not a host name.
    if authority.starts_with("*:") {
        return Some("*".into());
    }
    Some(authority.parse::<HostPort>().ok()?.host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reachable_addresses_are_accepted() {
        for good in ["tcp://127.0.0.1:5557", "tcp://worker-0.engines:1", "tcp://[::1]:65535"] {
            let address = PublisherAddress::parse(good).expect("a valid address");
            assert_eq!(format!("tcp://{}", address.authority()), good);
        }
        for bad in [
            "",
            "127.0.0.1:5557",
            "ipc:///tmp/a",
            "tcp://:5557",
            "tcp://host",
            "tcp://host:0",
            "tcp://host:x",
        ] {
            assert_eq!(PublisherAddress::parse(bad), Err(AddressError::Form(bad.to_owned())));
        }
        for bad in ["tcp://*:5557", "tcp://0.0.0.0:5557", "tcp://[::]:5557"] {
            assert!(matches!(PublisherAddress::parse(bad), Err(AddressError::Wildcard(..))), "{bad}");
        }
        assert_eq!(
            PublisherAddress::parse(&format!("tcp://{}:1", "h".repeat(2_000))),
            Err(AddressError::TooLong)
        );
    }
}
