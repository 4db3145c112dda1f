//! Parsers for individual setting values. Each error states a valid form; clap adds the flag and the value found.

use std::net::SocketAddr;
use std::path::PathBuf;

use hearth_proto::{DirectoryGroups, limits};
use hearth_text::{address, duration, list, size};

use super::ARENA_BYTES_MIN;

/// Longest time that a setting in seconds has. 136 years never expire, and can be added to any clock without overflow.
const SECONDS_MAX: u64 = u32::MAX as u64;
/// Longest wait for a directory node. A year never expires in practice, and in milliseconds it fits every integer type
/// that stores it.
const REPLACE_DOWN_AFTER_MS_MAX: u64 = 365 * 24 * 3_600_000;

/// The value of `--rdma-listen`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RdmaListen {
    /// The NICs of `--rdma-devices`, if the block service listens beyond loopback.
    Auto,
    /// No RDMA.
    Off,
    /// One address for each NIC, or one unspecified address for the NICs of `--rdma-devices`.
    Addresses(Vec<SocketAddr>),
}

pub(super) fn address_or_off(text: &str) -> Result<Option<SocketAddr>, String> {
    if text.trim() == "off" {
        return Ok(None);
    }
    address::parse_socket(text).map(Some)
}

/// Parses the addresses of the RDMA listeners. Port 0 is refused because a node advertises these addresses
/// before it listens.
pub(super) fn rdma_listen(text: &str) -> Result<RdmaListen, String> {
    let text = text.trim();
    if text == "auto" {
        return Ok(RdmaListen::Auto);
    }
    if text == "off" {
        return Ok(RdmaListen::Off);
    }
    let addresses = list::non_empty(address::parse_socket)(text)?;
    if addresses.iter().any(|address| address.port() == 0) {
        return Err("an RDMA address has no port; add one, such as 7403".into());
    }
    if addresses.len() > 1 && addresses.iter().any(|address| address.ip().is_unspecified()) {
        return Err("0.0.0.0 selects all devices; use it alone, or list the address of each device".into());
    }
    let advertised = addresses.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",");
    if advertised.len() > limits::NODE_TEXT_BYTES_MAX {
        return Err(format!(
            "the list is longer than {} bytes; use fewer addresses, or 0.0.0.0 for all devices",
            limits::NODE_TEXT_BYTES_MAX
        ));
    }
    Ok(RdmaListen::Addresses(addresses))
}

pub(super) fn folder_or_off(path: PathBuf) -> Option<PathBuf> {
    if path.as_os_str().eq_ignore_ascii_case("off") {
        return None;
    }
    Some(path)
}

/// Parses the name of a node or a zone.
pub(super) fn name(text: &str) -> Result<String, String> {
    let text = text.trim();
    let is_valid = (1..=64).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
    if !is_valid {
        return Err("use 1 to 64 letters, digits, '-', '_' or '.'".into());
    }
    Ok(text.to_owned())
}

pub(super) fn directory_groups(text: &str) -> anyhow::Result<DirectoryGroups> {
    let count = text.parse()?;
    Ok(DirectoryGroups::new(count)?)
}

/// Parses a duration in whole seconds, and returns milliseconds. Values above [`SECONDS_MAX`] are reduced to that limit.
pub(super) fn seconds_as_ms(text: &str) -> Result<u64, String> {
    let seconds = duration::parse_seconds(text)?;
    Ok(seconds.min(SECONDS_MAX) * 1_000)
}

/// Parses the seconds of `--replace-down-after-s`, and returns milliseconds.
pub(super) fn replace_down_after_ms(text: &str) -> Result<u64, String> {
    let duration_ms = seconds_as_ms(text)?;
    if duration_ms < limits::NODE_DOWN_AFTER_MS {
        return Err(format!(
            "this is less than the time until a silent node counts as down; use at least {} seconds",
            limits::NODE_DOWN_AFTER_MS.div_ceil(1_000)
        ));
    }
    Ok(duration_ms.min(REPLACE_DOWN_AFTER_MS_MAX))
}

/// Parses a size of memory such as `256MiB`. A size beyond the address space becomes the largest possible one.
pub(super) fn memory_bytes(text: &str) -> Result<usize, String> {
    let bytes = size::parse(text)?;
    Ok(usize::try_from(bytes).unwrap_or(usize::MAX))
}

/// Parses the size of a tier.
pub(super) fn capacity_bytes(text: &str) -> Result<u64, String> {
    let bytes = size::parse(text)?;
    if bytes < ARENA_BYTES_MIN {
        return Err(format!("{bytes} bytes are too small; use at least {} MiB", ARENA_BYTES_MIN >> 20));
    }
    Ok(bytes)
}

/// Parses the size of an optional tier: either 0, which disables the tier, or a size that [`capacity_bytes`] accepts.
pub(super) fn capacity_bytes_or_zero(text: &str) -> Result<u64, String> {
    if size::parse(text)? == 0 {
        return Ok(0);
    }
    capacity_bytes(text)
}

/// Parses the bytes per day of `--write-budget`. `none` is no limit, as `hearth status` prints it.
pub(super) fn write_budget(text: &str) -> Result<Option<u64>, String> {
    if text.trim() == "none" {
        return Ok(None);
    }
    size::parse_per_day(text).map(Some)
}

pub(super) fn block_bytes(text: &str) -> Result<u64, String> {
    let bytes = size::parse(text)?;
    if !(1..=limits::BLOCK_BYTES_MAX as u64).contains(&bytes) {
        return Err(format!("no block has {bytes} bytes; use up to 64MiB"));
    }
    Ok(bytes)
}
