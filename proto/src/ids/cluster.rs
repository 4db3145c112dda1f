//! Cluster names, and the label with which a call identifies its target cluster (INV-MEMBER).
//!
//! Only the id identifies a cluster. The name shows whether a cluster with another id was meant to replace it, as when all
//! its seeds have lost their disks.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use tonic::Status;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use super::{ClusterId, IdError};
use crate::hex;

/// Longest name of a cluster.
const NAME_BYTES_MAX: usize = 64;
/// Maximum number of bytes that a derived name takes from a seed's host name.
const HOST_BYTES_MAX: usize = 40;
/// Number of seed hash bytes in a derived name.
const SEEDS_HASH_BYTES: usize = 6;
/// Request header that names the call's target cluster. A refusal echoes the header.
const WANTED_HEADER: &str = "hearth-cluster";
/// Response header in which a refusing node names its own cluster.
const FOUND_HEADER: &str = "hearth-found-cluster";

/// A cluster name: 1 to 64 letters, digits, `-`, `_` or `.`. It is fixed when the cluster forms.
///
/// The default value is empty, and means that the name is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct ClusterName(String);

/// A cluster's id and name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterLabel {
    /// Identifies the cluster.
    pub id: ClusterId,
    /// The name of the cluster; empty if only the id is known.
    pub name: ClusterName,
}

/// The error for a call that reached a node in another cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the address belongs to cluster {found}, not to {wanted}")]
pub struct WrongCluster {
    /// The cluster of the node.
    pub found: ClusterLabel,
    /// The cluster of the caller.
    pub wanted: ClusterLabel,
}

impl ClusterName {
    /// Derives a cluster name from its seeds: the addresses, as `host:port`, at which a new node looks for the cluster. The
    /// name consists of the first host in alphabetical order and a hash of all addresses.
    ///
    /// Nodes with equal seeds derive equal names, however the addresses are ordered or spelled. Host names are not resolved,
    /// because their IP addresses change. Without seeds, the name is unknown.
    ///
    /// ```
    /// use hearth_proto::ClusterName;
    ///
    /// let name = ClusterName::from_seeds(&["node-b:7400", "node-a:7400"]);
    /// assert_eq!(name, ClusterName::from_seeds(&["Node-A.:7400", "node-b:7400"]));
    /// assert!(name.as_str().starts_with("node-a-"));
    /// ```
    pub fn from_seeds(seeds: &[impl AsRef<str>]) -> Self {
        let addresses: BTreeSet<(String, u16)> = seeds.iter().map(|seed| normalize(seed.as_ref())).collect();
        let Some((first_host, _)) = addresses.first() else { return Self::default() };

        let mut hasher = blake3::Hasher::new();
        for (host, port) in &addresses {
            hasher.update(format!("{host} {port}\n").as_bytes());
        }
        let hash = hex::encode(&hasher.finalize().as_bytes()[..SEEDS_HASH_BYTES]);

        let host: String =
            first_host.chars().filter(|c| is_name_character(*c)).take(HOST_BYTES_MAX).collect();
        Self(format!("{host}-{hash}"))
    }

    /// Returns the name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether the name is known.
    pub fn is_known(&self) -> bool {
        !self.0.is_empty()
    }
}

impl FromStr for ClusterName {
    type Err = IdError;

    fn from_str(text: &str) -> Result<Self, IdError> {
        if !(1..=NAME_BYTES_MAX).contains(&text.len()) || !text.chars().all(is_name_character) {
            return Err(IdError::new("a cluster name", "1 to 64 letters, digits, '-', '_' or '.'", text));
        }
        Ok(Self(text.to_owned()))
    }
}

/// Reads a name from a message or a file. An invalid name counts as unknown.
impl From<String> for ClusterName {
    fn from(text: String) -> Self {
        text.parse().unwrap_or_default()
    }
}

impl From<ClusterName> for String {
    fn from(name: ClusterName) -> Self {
        name.0
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl ClusterLabel {
    /// Creates a label from the cluster id and the cluster name in a protobuf message. Returns `None` if the id is
    /// missing or malformed. An invalid name counts as unknown.
    pub fn from_wire(id: &[u8], name: &str) -> Option<Self> {
        let id = ClusterId::try_from(id).ok()?;
        Some(Self { id, name: name.parse().unwrap_or_default() })
    }

    /// Adds this label to a gRPC call's metadata, so that nodes in other clusters refuse the call.
    pub fn mark_call(&self, metadata: &mut MetadataMap) {
        metadata.insert(WANTED_HEADER, self.to_header());
    }

    /// Checks that a node in this cluster may execute a gRPC call with this metadata. A call to which [`Self::mark_call`] has
    /// added no label is accepted by every cluster.
    ///
    /// # Errors
    /// `Unavailable` if the call is marked for another cluster. [`WrongCluster::from_status`] reads this status.
    /// `InvalidArgument` if the label has no valid cluster id.
    pub fn check_call(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let Some(header) = metadata.get(WANTED_HEADER) else { return Ok(()) };
        let Some(wanted) = Self::from_header(header) else {
            return Err(Status::invalid_argument(format!("the header {WANTED_HEADER} has no cluster id")));
        };
        if wanted.id == self.id {
            return Ok(());
        }

        let refusal = WrongCluster { found: self.clone(), wanted };
        let mut status = Status::unavailable(refusal.to_string());
        status.metadata_mut().insert(WANTED_HEADER, header.clone());
        status.metadata_mut().insert(FOUND_HEADER, self.to_header());
        Err(status)
    }

    /// Formats the label as the value of a gRPC header: the id, a slash and the name.
    fn to_header(&self) -> AsciiMetadataValue {
        format!("{}/{}", self.id, self.name).try_into().expect("ids and names have only printable characters")
    }

    /// Parses what [`Self::to_header`] returns. Only the id is required.
    fn from_header(header: &AsciiMetadataValue) -> Option<Self> {
        let text = header.to_str().ok()?;
        let (id, name) = text.split_once('/').unwrap_or((text, ""));
        Some(Self { id: id.parse().ok()?, name: name.parse().unwrap_or_default() })
    }
}

impl fmt::Display for ClusterLabel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.id)?;
        if self.name.is_known() {
            write!(formatter, " ({})", self.name)?;
        }
        Ok(())
    }
}

impl WrongCluster {
    /// Extracts the two clusters from the status with which [`ClusterLabel::check_call`] has refused a call. Returns
    /// `None` for any other status.
    pub fn from_status(status: &Status) -> Option<Self> {
        let found = ClusterLabel::from_header(status.metadata().get(FOUND_HEADER)?)?;
        let wanted = ClusterLabel::from_header(status.metadata().get(WANTED_HEADER)?)?;
        Some(Self { found, wanted })
    }

    /// Whether the node's cluster has the same name as the caller's cluster. It may then have replaced the caller's cluster,
    /// and a client may switch to it.
    pub fn has_same_name(&self) -> bool {
        self.found.name == self.wanted.name
    }
}

fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '-' | '_' | '.')
}

/// Splits an address into its host and its port, in a canonical spelling, so that equal addresses have equal hashes. A
/// host name is in lower case without a final dot. A missing or invalid port becomes zero.
fn normalize(address: &str) -> (String, u16) {
    if let Ok(socket) = address.parse::<SocketAddr>() {
        return (socket.ip().to_canonical().to_string(), socket.port());
    }
    let (host, port) = hearth_text::address::split(address).unwrap_or_else(|| (address.to_owned(), None));
    (host.trim_end_matches('.').to_ascii_lowercase(), port.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_the_seeds_gives_one_valid_name() {
        let long_host = format!("{}:7400", "a".repeat(200));
        for (one, other) in [
            (vec!["a:7400", "b:7400"], vec!["b:7400", "a:7400", "b:7400"]),
            (vec!["node.example.com:7400"], vec!["NODE.example.com.:07400"]),
            (vec!["[fd00::1]:7400"], vec!["[FD00:0:0:0:0:0:0:0001]:7400"]),
            (vec!["10.0.0.1:7400"], vec!["[::ffff:10.0.0.1]:7400"]),
            (vec!["[::]:7400", &long_host], vec![&long_host, "[0::0]:7400"]),
        ] {
            let name = ClusterName::from_seeds(&one);
            assert_eq!(name, ClusterName::from_seeds(&other), "{one:?}");
            assert_eq!(name.as_str().parse(), Ok(name));
        }
    }

    #[test]
    fn other_seeds_give_another_name() {
        let name = ClusterName::from_seeds(&["a:7400", "b:7400"]);
        for seeds in [&["a:7400"][..], &["a:7400", "b:7500"], &["a:7400", "b:7400", "c:7400"]] {
            assert_ne!(ClusterName::from_seeds(seeds), name, "{seeds:?}");
        }
    }

    #[test]
    fn only_the_id_decides_whether_a_call_is_executed() {
        let own = ClusterLabel::from_wire(&[1; 16], "blue").expect("a valid label");
        let mut metadata = MetadataMap::new();
        assert!(own.check_call(&metadata).is_ok());

        ClusterLabel::from_wire(&[1; 16], "").expect("a valid label").mark_call(&mut metadata);
        assert!(own.check_call(&metadata).is_ok());

        let wanted = ClusterLabel::from_wire(&[2; 16], "blue").expect("a valid label");
        wanted.mark_call(&mut metadata);
        let status = own.check_call(&metadata).expect_err("another cluster");
        assert_eq!(WrongCluster::from_status(&status), Some(WrongCluster { found: own, wanted }));
    }
}
