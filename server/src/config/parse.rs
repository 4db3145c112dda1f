//! Parsers for the values of single settings. Each error names the flag, the value found and a valid form.

use std::net::SocketAddr;
use std::path::PathBuf;

use hearth_proto::limits;

use super::ConfigError;

pub(super) fn invalid_value(setting: &'static str, problem: &dyn std::fmt::Display) -> ConfigError {
    ConfigError::InvalidValue { setting, problem: problem.to_string() }
}

pub(super) fn parse_address(
    setting: &'static str,
    given: Option<String>,
    default: &str,
) -> Result<SocketAddr, ConfigError> {
    let text = given.as_deref().unwrap_or(default);
    text.parse().map_err(|_| {
        invalid_value(setting, &format!("{text:?} is not an address; write IP:PORT, such as 127.0.0.1:7400"))
    })
}

/// Parses the address of an optional listener. `off` and an absent setting disable it.
pub(super) fn parse_optional_address(
    setting: &'static str,
    given: Option<String>,
) -> Result<Option<SocketAddr>, ConfigError> {
    given.filter(|text| text != "off").map(|text| parse_address(setting, Some(text), "")).transpose()
}

/// Parses the addresses of the RDMA listeners. Port 0 is refused because a node advertises these addresses
/// before it listens.
pub(super) fn parse_rdma_addresses(given: Option<String>) -> Result<Vec<SocketAddr>, ConfigError> {
    const SETTING: &str = "--rdma-listen";
    let Some(given) = given.filter(|text| text != "off") else { return Ok(Vec::new()) };
    let parsed = given.split(',').map(|text| parse_address(SETTING, Some(text.trim().to_owned()), ""));
    let found = parsed.collect::<Result<Vec<_>, _>>()?;
    if found.iter().any(|address| address.port() == 0) {
        return Err(invalid_value(SETTING, &"an RDMA address has no port; add one, such as 7403"));
    }
    if found.len() > 1 && found.iter().any(|address| address.ip().is_unspecified()) {
        return Err(invalid_value(
            SETTING,
            &"0.0.0.0 selects all devices; use it alone, or list the address of each device",
        ));
    }
    if join_addresses(&found).len() > limits::NODE_TEXT_BYTES_MAX {
        let problem = format!(
            "the list is longer than {} bytes; use fewer addresses, or 0.0.0.0 for all devices",
            limits::NODE_TEXT_BYTES_MAX
        );
        return Err(invalid_value(SETTING, &problem));
    }
    Ok(found)
}

/// Joins addresses with commas, the form that `--rdma-listen` takes.
pub(super) fn join_addresses(addresses: &[SocketAddr]) -> String {
    addresses.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",")
}

pub(super) fn parse_size(
    setting: &'static str,
    given: Option<String>,
    default: u64,
) -> Result<u64, ConfigError> {
    given.map_or(Ok(default), |text| hearth_proto::size::parse(&text).map_err(|e| invalid_value(setting, &e)))
}

pub(super) fn parse_election_timeout(given_ms: Option<u64>) -> Result<u64, ConfigError> {
    let (min, max) = (limits::RAFT_ELECTION_MS_MAX, 10_000);
    let timeout_ms = given_ms.unwrap_or(min);
    match (min..=max).contains(&timeout_ms) {
        true => Ok(timeout_ms),
        false => Err(invalid_value(
            "--election-timeout-ms",
            &format!("{timeout_ms} is not between {min} and {max}"),
        )),
    }
}

pub(super) fn parse_voter_lost_after(seconds: Option<u64>) -> Result<u64, ConfigError> {
    let ms = seconds.map_or(limits::VOTER_LOST_AFTER_MS, |seconds| seconds.saturating_mul(1_000));
    if ms < limits::NODE_DOWN_AFTER_MS {
        let least = limits::NODE_DOWN_AFTER_MS.div_ceil(1_000);
        let problem = format!(
            "{ms} ms is less than the time until a silent node counts as down; use at least {least} seconds"
        );
        return Err(ConfigError::InvalidValue { setting: "--voter-lost-after-s", problem });
    }
    // A year never expires in practice, and in milliseconds it fits every integer type that stores it.
    Ok(ms.min(365 * 24 * 3_600_000))
}

pub(super) fn parse_name(setting: &'static str, name: String) -> Result<String, ConfigError> {
    let fits = (1..=64).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
    if fits {
        Ok(name)
    } else {
        let problem = format!("{name:?} is not a valid name; use 1 to 64 letters, digits, '-', '_' or '.'");
        Err(ConfigError::InvalidValue { setting, problem })
    }
}

pub(super) fn parse_host(setting: &'static str, host: String) -> Result<String, ConfigError> {
    let fits = (1..=253).contains(&host.len())
        && host.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | ':' | '[' | ']'));
    if fits {
        Ok(host)
    } else {
        let problem = format!("{host:?} is not a host; write a host name or an IP address, without a port");
        Err(ConfigError::InvalidValue { setting, problem })
    }
}

/// Parses the addresses of other nodes, separated by commas.
pub(super) fn parse_seeds(seeds: &str) -> Result<Vec<String>, ConfigError> {
    seeds.split(',').map(|seed| parse_seed(seed.trim())).collect()
}

fn parse_seed(seed: &str) -> Result<String, ConfigError> {
    let has_port = seed.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && !host.contains("//") && port.parse::<u16>().is_ok_and(|p| p != 0)
    });
    if has_port {
        Ok(seed.to_owned())
    } else {
        let problem = format!("{seed:?} is not an address; write HOST:PORT, the --listen address of a node");
        Err(ConfigError::InvalidValue { setting: "--join", problem })
    }
}

pub(super) fn parse_expected_nodes(count: u32) -> Result<u32, ConfigError> {
    let max = limits::NODES_MAX;
    match (1..=max).contains(&(count as usize)) {
        true => Ok(count),
        false => Err(invalid_value("--expect", &format!("{count} is not a number of nodes; use 1 to {max}"))),
    }
}

pub(super) fn default_data_dir() -> Result<PathBuf, ConfigError> {
    let from = |name| std::env::var_os(name).filter(|v| !v.is_empty()).map(PathBuf::from);
    from("XDG_DATA_HOME")
        .or_else(|| from("HOME").map(|home| home.join(".local/share")))
        .map(|base| base.join("hearth"))
        .ok_or_else(|| {
            invalid_value("--data-dir", &"neither XDG_DATA_HOME nor HOME is set; name a folder for the data")
        })
}
