//! Limits that two crates or both ends of a protocol share. Other limits are next to their use.
//!
//! Each constant's name contains its unit. When a limit is reached, the component applies back-pressure or refuses with a
//! typed error; it never grows. Assertions check the relations between limits at compile time. Time limits are in `time.rs`.

pub mod schema;
mod shared_use;
mod time;

pub use self::shared_use::SharedUse;
pub use self::time::*;

/// Shortest prefix hash that an engine may use.
pub const PREFIX_HASH_BYTES_MIN: usize = 8;
/// Longest prefix hash that an engine may use.
pub const PREFIX_HASH_BYTES_MAX: usize = 64;
/// Maximum number of Raft groups that share one cluster's directory.
pub const DIRECTORY_GROUPS_MAX: u32 = 64;
/// Maximum number of blocks that one request may name. All of them fit into one frame body.
pub const CHAIN_BLOCKS_MAX: usize = 4_096;
/// Maximum number of blocks in a lookup, in which a key may stand for several parts: a million tokens on eight ranks.
pub const LOOKUP_BLOCKS_MAX: usize = 8 * CHAIN_BLOCKS_MAX;
/// Number of looked-up blocks that a hit rate curve needs. With fewer, fewer than a thousand are sampled.
pub const CURVE_LOOKUPS_MIN: u32 = 64_000;

/// Longest time for which an unused block keeps a priority above the default: a day, as for the longest retention in
/// OpenAI's API.
pub const RAISED_PRIORITY_MS_MAX: u64 = 86_400_000;
/// Time after its last use for which a block is *live*, so that its namespace's fair share can protect it: five minutes, as
/// for the default retention in Anthropic's API. With a longer time, a small tenant's finished sessions take space from a
/// large one's active sessions.
pub const LIVE_BLOCK_MS: u64 = 300_000;
/// Maximum number of blocks in one fetch, which the node passes on in one call to their source.
pub const FETCH_BLOCKS_MAX: usize = 1_024;
/// Maximum number of parts per segment. Each distinct shard of an engine's cache is one part.
pub const SEGMENT_PARTS_MAX: u16 = 1_024;
/// Maximum block payload size. The block's record must fit into one extent, and into a client's staging memory.
pub const BLOCK_BYTES_MAX: usize = 64 << 20;

/// Unit of direct I/O and of slot sizes. It is a multiple of the logical sector size of every supported device.
pub const SECTOR_BYTES: usize = 4_096;
/// Extent size. An extent is the unit in which memory and disk are assigned to record sizes.
pub const EXTENT_BYTES: usize = 128 << 20;
/// Length of the footer that ends every record on NVMe.
pub const RECORD_FOOTER_BYTES: usize = 128;
/// Length of the superblock at the start of every slab file and device.
pub const SUPERBLOCK_BYTES: usize = SECTOR_BYTES;
/// Offset of the first extent in a slab: after the superblock, aligned for any device.
pub const SLAB_DATA_OFFSET_BYTES: u64 = 1 << 20;

/// Length of a data-plane frame header.
pub const FRAME_HEADER_BYTES: usize = 32;
/// Maximum data-plane frame body length, excluding the payload. It holds a request for [`CHAIN_BLOCKS_MAX`] blocks.
pub const FRAME_BODY_BYTES_MAX: usize = 512 << 10;
/// Maximum number of data-plane connections per node listener. Clients with large transfers open several.
pub const CONNECTIONS_MAX: usize = 4_096;
/// Maximum number of open requests per connection.
pub const CONNECTION_REQUESTS_MAX: usize = 256;
/// Blocks that one connection may have requested and not yet received; further gets are refused.
pub const CONNECTION_BLOCKS_REQUESTED_MAX: usize = 8 * CHAIN_BLOCKS_MAX;
/// Maximum number of blocks per connection that the server handles concurrently.
pub const CONNECTION_BLOCKS_IN_FLIGHT_MAX: usize = 128;
/// Payload bytes that a server may send beyond what the client reported as read, because unread bytes delay every later
/// response. A block that was started is sent in full.
pub const CONNECTION_UNREAD_BYTES_MAX: u64 = 8 << 20;
/// Payload bytes after which a client reports how much it has read. It is at most half of
/// [`CONNECTION_UNREAD_BYTES_MAX`], so that the server can continue while the report is in flight.
pub const RECEIVED_BYTES_STEP: u64 = 4 << 20;
/// Payload bytes that a connection transfers before it yields to the other tasks of its thread.
pub const YIELD_BYTES: usize = 1 << 20;
/// Default and minimum size of a client's staging memory, which nodes on its host, RDMA devices and GPUs access. Unused pages
/// take no memory until a device registers them.
pub const STAGING_BYTES: usize = 128 << 20;
/// Maximum size of a client's staging memory.
pub const STAGING_BYTES_MAX: usize = 4 << 30;
/// Leases that one client on the same host may hold. Further blocks are sent over the socket.
pub const CONNECTION_LEASES_MAX: usize = CHAIN_BLOCKS_MAX;
/// Maximum explanation length in a connection's last frame.
pub const GOODBYE_TEXT_BYTES_MAX: usize = 256;
/// Minimum transfer rate for a peer. A frame may take as long as its bytes need at this rate, plus one stall, so that a peer
/// cannot hold a connection by sending a few bytes at a time.
pub const TRANSFER_BYTES_PER_SECOND_MIN: u64 = 4 << 20;
/// Maximum RDMA message size: many responses without their blocks, or one small block.
pub const RDMA_MESSAGE_BYTES: usize = 8 << 10;
/// Messages that one end of an RDMA connection may send before the other has read any.
pub const RDMA_MESSAGES: usize = 32;

/// Number of hash ranges, out of a directory group's 256, that one command covers when it purges a node's replicas. All group
/// members must use the same number.
pub const PURGE_RANGES: usize = 16;
/// Largest Raft message or gRPC message.
pub const GRPC_MESSAGE_BYTES_MAX: usize = 32 << 20;

/// Maximum number of nodes in one cluster.
pub const NODES_MAX: usize = 10_000;
/// Number of directory nodes, unless an operator changes it: three voters, and two copies that can replace them.
pub const DIRECTORY_NODES_DEFAULT: u32 = 5;
/// The directory node counts that an operator can choose. Each directory node receives every directory change.
pub const DIRECTORY_NODES: std::ops::RangeInclusive<u32> = 3..=9;
/// Maximum length of a node name or address. Every node keeps all other nodes' names and addresses in its control state.
pub const NODE_TEXT_BYTES_MAX: usize = 256;
/// Maximum length of a node's RDMA address list. It holds 48 IPv4 addresses with the default port, and at least 21 of any
/// kind.
pub const RDMA_ADDRESS_BYTES_MAX: usize = 4 * NODE_TEXT_BYTES_MAX;
/// Slow nodes that one lookup may report. The node ignores further ones, which bounds its work for a lookup.
pub const SLOW_NODES_MAX: usize = 8;

/// The default namespace's initial pin quota. It holds six 128,000-token Llama-70B prompts. Whatever the quota, a node pins
/// at most half of a tier.
pub const PIN_QUOTA_BYTES_DEFAULT: u64 = 256 << 30;
/// Maximum length of a claimant name, which the replicated state stores with each claim.
pub const CLAIMANT_BYTES_MAX: usize = 128;
/// Maximum number of rounds in one call to claim a block. Another round is needed when the chosen block was stored in
/// the meantime.
pub const CLAIM_ROUNDS_MAX: usize = 8;
/// Maximum number of copies per block in a policy.
pub const REPLICAS_MAX: u32 = 8;

/// Maximum payload size of one engine event batch. A million-token prompt in 16-token blocks takes 8 MB.
pub const EVENT_BATCH_BYTES_MAX: usize = 32 << 20;
/// Bytes of one publisher's batches that are buffered while earlier batches are missing. The longest batch must fit.
pub const EVENT_BUFFER_BYTES_MAX: usize = 64 << 20;

/// Longest request to a node's router: a million tokens as JSON.
pub const ROUTER_REQUEST_BYTES_MAX: usize = 8 << 20;
/// Maximum number of measurements in one report to a router.
pub const ROUTER_MEASURES_MAX: usize = 256;

/// Maximum length of a model, tenant, adapter or instance name.
pub const PARTITION_NAME_BYTES_MAX: usize = 256;
/// Maximum number of tokens in one block.
pub const BLOCK_TOKENS_MAX: u32 = 65_536;

const _: () = {
    assert!(EXTENT_BYTES.is_multiple_of(SECTOR_BYTES));
    assert!(BLOCK_BYTES_MAX + SECTOR_BYTES <= EXTENT_BYTES);
    assert!(RECORD_FOOTER_BYTES < SECTOR_BYTES);
    assert!(SUPERBLOCK_BYTES as u64 <= SLAB_DATA_OFFSET_BYTES);
    assert!(SLAB_DATA_OFFSET_BYTES.is_multiple_of(SECTOR_BYTES as u64));
    assert!(BLOCK_BYTES_MAX <= u32::MAX as usize);
    assert!(CHAIN_BLOCKS_MAX * 64 <= FRAME_BODY_BYTES_MAX);
    assert!(2 * RECEIVED_BYTES_STEP <= CONNECTION_UNREAD_BYTES_MAX);
    assert!(BLOCK_BYTES_MAX <= STAGING_BYTES && STAGING_BYTES.is_multiple_of(SECTOR_BYTES));
    assert!(CONNECTION_LEASES_MAX <= CHAIN_BLOCKS_MAX);
    assert!(RDMA_MESSAGES.is_multiple_of(2) && RDMA_MESSAGES <= 1 << 15 && RDMA_MESSAGE_BYTES > 0);
    assert!(EVENT_BATCH_BYTES_MAX <= EVENT_BUFFER_BYTES_MAX && EVENT_BATCH_BYTES_MAX <= u32::MAX as usize);
};
