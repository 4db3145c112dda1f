//! State record keys. Within one group, encoded keys sort in the same order as the keys.

use hearth_proto::{BlockId, BlockKey, NamespaceId, NodeId};
use prost::Message;

// The first byte of an encoded key, which names the record kind.
const CLUSTER: u8 = 1;
const NODE: u8 = 2;
const REPLICA_NODE: u8 = 3;
const BLOCKS: u8 = 5;
const NAMESPACE: u8 = 16;
const PIN: u8 = 17;
const CLOCK: u8 = 18;
const CLAIM: u8 = 19;
/// Earlier versions stored the retention of a block under this kind.
const OBSOLETE_RETENTION: u8 = 20;
const ENGINE: u8 = 21;
const LAYOUT: u8 = 22;
const EPOCHS: u8 = 23;

/// The id that a caller chooses for a pin.
pub(crate) type PinId = [u8; 16];
/// The digest that identifies a registered layout within its namespace.
pub(crate) type LayoutRecordId = [u8; 16];

/// Identifies one record of a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum RecordKey {
    /// Control: the identity of the cluster.
    Cluster,
    /// Control: one node.
    Node(NodeId),
    /// Directory: the node with this number, and the progress of its reports.
    ReplicaNode(u16),
    /// Directory: many blocks with their replicas.
    Blocks,
    /// Control: the settings of a namespace.
    Namespace(NamespaceId),
    /// Control: one pin of a namespace.
    Pin(NamespaceId, PinId),
    /// Control: the engine with this registration number.
    Engine(u64),
    /// Directory: the replicated time, and the last claim token that was issued.
    Clock,
    /// Directory: the claim on a missing block.
    Claim(BlockId),
    /// Control: one layout of a namespace's engines.
    Layout(NamespaceId, LayoutRecordId),
    /// Control: the purge epochs of a namespace.
    Epochs(NamespaceId),
}

/// A record that is damaged, or belongs to another kind of group. The text describes the defect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a state record is damaged: {0}")]
pub(crate) struct RecordError(pub(crate) &'static str);

impl RecordKey {
    /// Encodes the key.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(9);
        self.encode_to(&mut out);
        out
    }

    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Cluster => out.push(CLUSTER),
            Self::Node(id) => {
                out.push(NODE);
                out.extend_from_slice(&id.0.to_be_bytes());
            }
            Self::ReplicaNode(number) => {
                out.push(REPLICA_NODE);
                out.extend_from_slice(&number.to_be_bytes());
            }
            Self::Blocks => out.push(BLOCKS),
            Self::Namespace(id) => {
                out.push(NAMESPACE);
                out.extend_from_slice(&id.0.to_be_bytes());
            }
            Self::Pin(namespace, pin) => {
                out.push(PIN);
                out.extend_from_slice(&namespace.0.to_be_bytes());
                out.extend_from_slice(pin);
            }
            Self::Engine(revision) => {
                out.push(ENGINE);
                out.extend_from_slice(&revision.to_be_bytes());
            }
            Self::Layout(namespace, layout) => {
                out.push(LAYOUT);
                out.extend_from_slice(&namespace.0.to_be_bytes());
                out.extend_from_slice(layout);
            }
            Self::Epochs(namespace) => {
                out.push(EPOCHS);
                out.extend_from_slice(&namespace.0.to_be_bytes());
            }
            Self::Clock => out.push(CLOCK),
            Self::Claim(id) => {
                out.push(CLAIM);
                out.extend_from_slice(&id.namespace.0.to_be_bytes());
                out.extend_from_slice(&id.key.0);
            }
        }
    }

    /// Returns whether an encoded key belongs to a record that only earlier versions use.
    pub(crate) fn is_obsolete(bytes: &[u8]) -> bool {
        bytes.first() == Some(&OBSOLETE_RETENTION)
    }

    /// Decodes a key that [`Self::encode`] wrote.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let (&kind, rest) = bytes.split_first().ok_or(RecordError("an empty key"))?;
        match kind {
            CLUSTER if rest.is_empty() => Ok(Self::Cluster),
            NODE => {
                let id = rest.try_into().map_err(|_| RecordError("a node id of the wrong length"))?;
                Ok(Self::Node(NodeId(u64::from_be_bytes(id))))
            }
            REPLICA_NODE => {
                let number = rest.try_into().map_err(|_| RecordError("a node number of the wrong length"))?;
                Ok(Self::ReplicaNode(u16::from_be_bytes(number)))
            }
            BLOCKS if rest.is_empty() => Ok(Self::Blocks),
            NAMESPACE => decode_only_namespace(rest).map(Self::Namespace),
            EPOCHS => decode_only_namespace(rest).map(Self::Epochs),
            PIN => {
                let (namespace, pin) = decode_namespace(rest)?;
                let pin = pin.try_into().map_err(|_| RecordError("a pin id of the wrong length"))?;
                Ok(Self::Pin(namespace, pin))
            }
            ENGINE => {
                let revision = rest.try_into().map_err(|_| RecordError("a revision of the wrong length"))?;
                Ok(Self::Engine(u64::from_be_bytes(revision)))
            }
            LAYOUT => {
                let (namespace, layout) = decode_namespace(rest)?;
                let layout = layout.try_into().map_err(|_| RecordError("a layout id of the wrong length"))?;
                Ok(Self::Layout(namespace, layout))
            }
            CLOCK if rest.is_empty() => Ok(Self::Clock),
            CLAIM => decode_block(rest).map(Self::Claim),
            _ => Err(RecordError("a key of an unknown kind")),
        }
    }
}

/// Appends a record that is a Protobuf message to `out`. Returns false if there is no record.
pub(super) fn encode_if_present(record: Option<&impl Message>, out: &mut Vec<u8>) -> bool {
    let Some(record) = record else { return false };
    record.encode_raw(out);
    true
}

/// Returns the namespace at the start of `bytes`, and the bytes after it.
fn decode_namespace(bytes: &[u8]) -> Result<(NamespaceId, &[u8]), RecordError> {
    let (namespace, rest) = bytes.split_first_chunk::<4>().ok_or(RecordError("a key without a namespace"))?;
    Ok((NamespaceId(u32::from_be_bytes(*namespace)), rest))
}

fn decode_only_namespace(bytes: &[u8]) -> Result<NamespaceId, RecordError> {
    match decode_namespace(bytes)? {
        (namespace, []) => Ok(namespace),
        _ => Err(RecordError("a namespace id of the wrong length")),
    }
}

fn decode_block(bytes: &[u8]) -> Result<BlockId, RecordError> {
    let (namespace, key) = decode_namespace(bytes)?;
    let key = key.try_into().map_err(|_| RecordError("a block key of the wrong length"))?;
    Ok(BlockId { namespace, key: BlockKey(key) })
}
