//! Frame bodies for RDMA block transfers. They carry the blocks' positions in the client's memory.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use super::blocks::{CopyHead, Get, GetBlock, PutBlock};
use super::error::FrameError;
use super::fields::{FieldReader, is_valid_block_len};

/// The GIDs of both ends of an RDMA connection. With RoCE, a GID is an IP address, mapped to IPv6.
///
/// The node states them inside TLS, and the client compares them with its own before it exposes memory. A host that relays
/// the handshake between the two has its own connection to each, so the addresses differ (INV-CALLER).
///
/// *Source*: RFC 5056, "On the Use of Channel Bindings to Secure Channels".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RdmaEnds {
    /// The address of the client's device.
    pub client: Ipv6Addr,
    /// The address of the node's device.
    pub node: Ipv6Addr,
    /// The port at which the node listens.
    pub node_port: u16,
}

impl RdmaEnds {
    /// Returns the ends of a connection from the address `client` to the listener at `node`.
    pub fn new(client: IpAddr, node: SocketAddr) -> Self {
        let to_ipv6 = |address| match address {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        Self { client: to_ipv6(client), node: to_ipv6(node.ip()), node_port: node.port() }
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.client.octets());
        out.extend_from_slice(&self.node.octets());
        out.extend_from_slice(&self.node_port.to_le_bytes());
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        Ok(Self {
            client: fields.array::<16>("client")?.into(),
            node: fields.array::<16>("node")?.into(),
            node_port: fields.u16("node_port")?,
        })
    }
}

impl fmt::Display for RdmaEnds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = SocketAddr::new(self.node.to_canonical(), self.node_port);
        write!(f, "from {} to {node}", self.client.to_canonical())
    }
}

/// A region in the client's memory that the node's device may access.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RemoteMemory {
    /// Address of the first byte.
    pub address: u64,
    /// Remote key that permits the access.
    pub key: u32,
}

impl RemoteMemory {
    const BYTES: usize = 12;
    /// The value that is encoded for a block without a destination, whose place is `None`.
    const ABSENT: Self = Self { address: 0, key: 0 };

    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.address.to_le_bytes());
        out.extend_from_slice(&self.key.to_le_bytes());
    }

    fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        Ok(Self { address: fields.u64("address")?, key: fields.u32("key")? })
    }
}

/// A [`Get`] with a destination for each block.
///
/// The response for each block is a [`PlacedBlock`] or, if the block has no destination, a [`GetBlock`] with the payload. If
/// the client cancels the request, the node responds with a cancel frame and writes nothing after it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetInto {
    /// The request.
    pub get: Get,
    /// Each block's destination, in entry order; `None` if its bytes should follow the response.
    pub places: Vec<Option<RemoteMemory>>,
}

impl GetInto {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        assert_eq!(self.get.entries.len(), self.places.len(), "there is one place per block");
        self.get.write(out);
        for place in &self.places {
            place.unwrap_or(RemoteMemory::ABSENT).write(out);
        }
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        // The body is a `Get`, followed by one `RemoteMemory` for each of its entries. `Get::read` needs a reader that ends
        // with the get, so the entry count is first computed from the body length.
        let bytes_after_head = fields.remaining_bytes().saturating_sub(Get::HEAD_BYTES);
        let count = bytes_after_head / (Get::ENTRY_BYTES + RemoteMemory::BYTES);
        let mut get_fields = fields.part(Get::HEAD_BYTES + Get::ENTRY_BYTES * count)?;
        let get = Get::read(&mut get_fields)?;

        let mut places = Vec::with_capacity(count);
        for _ in 0..count {
            match RemoteMemory::read(fields)? {
                RemoteMemory::ABSENT => places.push(None),
                place => places.push(Some(place)),
            }
        }
        Ok(Self { get, places })
    }
}

/// The response for one block in a [`GetInto`]. The block is at its destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlacedBlock(
    /// Key, generation, length and checksum, as in a response with a payload. The status is `Ok`.
    pub GetBlock,
);

impl PlacedBlock {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        self.0.write(out);
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        GetBlock::read_without_payload(fields).map(Self)
    }
}

/// One block to store, which the node's device reads from the client's memory.
///
/// The client must not change or free the memory until the node responds to the put. The node responds to every put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchBlock {
    /// The other fields, as in a put.
    pub block: PutBlock,
    /// Length of the block in bytes.
    pub len: u32,
    /// The position of the block.
    pub memory: RemoteMemory,
}

impl FetchBlock {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        self.block.write(out);
        out.extend_from_slice(&self.len.to_le_bytes());
        self.memory.write(out);
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let block = PutBlock::read_without_payload(fields)?;
        let len = fields.u32("len")?;
        if !is_valid_block_len(len) {
            return Err(fields.invalid("len"));
        }
        let memory = RemoteMemory::read(fields)?;
        Ok(Self { block, len, memory })
    }
}

/// A block copy that another cluster node reads from the sender's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchCopy {
    /// Namespace, purpose and rank of the copy.
    pub head: CopyHead,
    /// The other fields, as in a put of a client.
    pub fetch: FetchBlock,
}

impl FetchCopy {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        self.head.write(out);
        self.fetch.write(out);
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let head = CopyHead::read(fields)?;
        let fetch = FetchBlock::read(fields)?;
        Ok(Self { head, fetch })
    }
}
