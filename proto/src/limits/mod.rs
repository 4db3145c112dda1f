//! Limits that two crates or both ends of a protocol share. Other limits are next to their use.
//!
//! The name of each number contains its unit. When a limit is reached, the component applies back-pressure or refuses
//! with a typed error; it never grows. Assertions check the relations between limits at compile time. The limits of time
//! are in `time.rs`.

pub mod schema;
mod shared_use;
mod time;

pub use self::shared_use::SharedUse;
pub use self::time::*;

/// Shortest prefix hash that an engine may use.
pub const PREFIX_HASH_BYTES_MIN: usize = 8;
/// Longest prefix hash that an engine may use.
pub const PREFIX_HASH_BYTES_MAX: usize = 64;
/// Maximum number of Raft groups among which the directory of one cluster is divided.
pub const DIRECTORY_GROUPS_MAX: u32 = 64;
/// Maximum number of blocks that one request may name. All of them fit into the body of one frame.
pub const CHAIN_BLOCKS_MAX: usize = 4_096;
/// Maximum number of blocks in a lookup, in which a key may stand for several parts: a million tokens on eight ranks.
pub const LOOKUP_BLOCKS_MAX: usize = 8 * CHAIN_BLOCKS_MAX;
/// Number of looked-up blocks that a curve of hit rates needs. With fewer, less than a thousand are sampled.
pub const CURVE_LOOKUPS_MIN: u32 = 64_000;

/// Longest time for which an unused block keeps a priority above the default: a day, as for the longest retention in
/// OpenAI's API.
pub const RAISED_PRIORITY_MS_MAX: u64 = 86_400_000;
/// Time after its last use for which a block is *live*, so that the fair share of its namespace can protect it: five
/// minutes, as for the default retention in Anthropic's API. With a longer time, the ended sessions of a small tenant take
/// the space of a large one's active sessions.
pub const LIVE_BLOCK_MS: u64 = 300_000;
/// Maximum number of blocks in one fetch, which the node passes on in one call to their source.
pub const FETCH_BLOCKS_MAX: usize = 1_024;
/// Maximum number of parts of a segment. Each distinct shard of an engine's cache is one.
pub const SEGMENT_PARTS_MAX: u16 = 1_024;
/// Largest payload of one block. Its record must fit into one extent, and into a client's staging memory.
pub const BLOCK_BYTES_MAX: usize = 64 << 20;

/// Unit of direct I/O and of slot sizes. It is a multiple of the logical sector size of every supported device.
pub const SECTOR_BYTES: usize = 4_096;
/// Size of an extent, the unit in which memory and disk are assigned to record sizes.
pub const EXTENT_BYTES: usize = 128 << 20;
/// Length of the footer that ends every record on NVMe.
pub const RECORD_FOOTER_BYTES: usize = 128;
/// Length of the superblock that begins every slab file and device.
pub const SUPERBLOCK_BYTES: usize = SECTOR_BYTES;
/// Offset of the first extent in a slab: after the superblock, aligned for any device.
pub const SLAB_DATA_OFFSET_BYTES: u64 = 1 << 20;

/// Length of the header of a data-plane frame.
pub const FRAME_HEADER_BYTES: usize = 32;
/// Longest body of a data-plane frame, without the payload. It holds a request for [`CHAIN_BLOCKS_MAX`] blocks.
pub const FRAME_BODY_BYTES_MAX: usize = 512 << 10;
/// Data-plane connections that each listener of a node accepts. Clients with large transfers open several.
pub const CONNECTIONS_MAX: usize = 4_096;
/// Requests that one connection may have open.
pub const CONNECTION_REQUESTS_MAX: usize = 256;
/// Blocks that one connection may have requested and not yet received; further gets are refused.
pub const CONNECTION_BLOCKS_REQUESTED_MAX: usize = 8 * CHAIN_BLOCKS_MAX;
/// Blocks of one connection that the server handles at a time.
pub const CONNECTION_BLOCKS_IN_FLIGHT_MAX: usize = 128;
/// Payload bytes that a server may send beyond what the client reported as read, because unread bytes delay every later
/// answer. A block that was started is sent in full.
pub const CONNECTION_UNREAD_BYTES_MAX: u64 = 8 << 20;
/// Payload bytes after which a client reports how much it has read. It is at most half of
/// [`CONNECTION_UNREAD_BYTES_MAX`], so that the server can continue while the report is in flight.
pub const RECEIVED_BYTES_STEP: u64 = 4 << 20;
/// Payload bytes that a connection transfers before it yields to the other tasks of its thread.
pub const YIELD_BYTES: usize = 1 << 20;
/// Default and least size of a client's staging memory, which nodes on its host, RDMA devices and GPUs access. Unused
/// pages take no memory until a device registers them.
pub const STAGING_BYTES: usize = 128 << 20;
/// Largest staging memory of a client.
pub const STAGING_BYTES_MAX: usize = 4 << 30;
/// Leases that one client on the same host may hold. Further blocks are sent over the socket.
pub const CONNECTION_LEASES_MAX: usize = CHAIN_BLOCKS_MAX;
/// Longest explanation in the last frame of a connection.
pub const GOODBYE_TEXT_BYTES_MAX: usize = 256;
/// Minimum speed of a peer. A frame may take as long as its bytes need at this speed, plus one stall, so that a peer
/// cannot hold a connection by sending a few bytes at a time.
pub const TRANSFER_BYTES_PER_SECOND_MIN: u64 = 4 << 20;
/// Longest message of an RDMA connection: many responses without their blocks, or one small block.
pub const RDMA_MESSAGE_BYTES: usize = 8 << 10;
/// Messages that one end of an RDMA connection may send before the other has read any.
pub const RDMA_MESSAGES: usize = 32;

/// Number of the 256 ranges of a directory group that one purge of a node's replicas covers. All replicas of the
/// group must use the same number.
pub const PURGE_RANGES: usize = 16;
/// Largest Raft message or gRPC message.
pub const GRPC_MESSAGE_BYTES_MAX: usize = 32 << 20;

/// Maximum number of nodes in one cluster.
pub const NODES_MAX: usize = 10_000;
/// Number of directory nodes, unless an operator changes it: three voters, and two copies that can replace them.
pub const DIRECTORY_NODES_DEFAULT: u32 = 5;
/// Numbers of directory nodes that an operator can choose. Each one receives every change of the directory.
pub const DIRECTORY_NODES: std::ops::RangeInclusive<u32> = 3..=9;
/// Longest name or address of a node. Every node keeps those of all others in its control state.
pub const NODE_TEXT_BYTES_MAX: usize = 256;
/// Longest list of a node's RDMA addresses. It holds 48 IPv4 addresses with the default port, and at least 21 of any kind.
pub const RDMA_ADDRESS_BYTES_MAX: usize = 4 * NODE_TEXT_BYTES_MAX;
/// Slow nodes that one lookup may report. The node ignores further ones, which bounds its work for a lookup.
pub const SLOW_NODES_MAX: usize = 8;

/// Initial pin quota of the default namespace. It holds six prompts of 128,000 tokens of Llama-70B. Whatever the quota,
/// a node pins at most half of a tier.
pub const PIN_QUOTA_BYTES_DEFAULT: u64 = 256 << 30;
/// Longest name of a claimant, which the replicated state keeps with its claims.
pub const CLAIMANT_BYTES_MAX: usize = 128;
/// Maximum number of rounds in one call to claim a block. Another round is needed when the chosen block was stored in
/// the meantime.
pub const CLAIM_ROUNDS_MAX: usize = 8;
/// Largest number of copies of one block in a policy.
pub const REPLICAS_MAX: u32 = 8;

/// Longest payload of one batch of an engine's events. A prompt of a million tokens in blocks of 16 takes 8 MB.
pub const EVENT_BATCH_BYTES_MAX: usize = 32 << 20;
/// Bytes of one publisher's batches that are buffered while earlier batches are missing. The longest batch must fit.
pub const EVENT_BUFFER_BYTES_MAX: usize = 64 << 20;

/// Longest request to a node's router: a million tokens as JSON.
pub const ROUTER_REQUEST_BYTES_MAX: usize = 8 << 20;
/// Maximum number of measurements in one report to a router.
pub const ROUTER_MEASURES_MAX: usize = 256;

/// Longest name of a model, a tenant, an adapter or an instance.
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
