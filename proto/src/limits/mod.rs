//! Limits that two crates or both ends of a protocol share. Other limits are next to their use.
//!
//! The unit is the last part of each name. When a limit is reached, the component applies back-pressure or refuses
//! with a typed error; it never grows. Assertions at the end of the file check the relations between limits at
//! compile time.

pub mod schema;

/// Shortest prefix hash that an engine may use.
pub const PREFIX_HASH_BYTES_MIN: usize = 8;
/// Longest prefix hash that an engine may use.
pub const PREFIX_HASH_BYTES_MAX: usize = 64;
/// Maximum number of Raft groups among which the directory of one cluster is divided.
pub const DIRECTORY_GROUPS_MAX: u32 = 64;
/// Maximum number of blocks that one request may name.
pub const CHAIN_BLOCKS_MAX: usize = 4_096;
/// Maximum number of parts of a segment. Each distinct shard of an engine's cache is one.
pub const SEGMENT_PARTS_MAX: u16 = 1_024;
/// Largest payload of one block.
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
/// Longest body of a data-plane frame, without the payload.
pub const FRAME_BODY_BYTES_MAX: usize = 512 << 10;
/// Data-plane connections that each listener of a node accepts. Clients with large transfers open several.
pub const CONNECTIONS_MAX: usize = 4_096;
/// Requests that one connection may have open.
pub const CONNECTION_REQUESTS_MAX: usize = 256;
/// Blocks that one connection may have requested and not yet received; further gets are refused.
pub const CONNECTION_BLOCKS_REQUESTED_MAX: usize = 8 * CHAIN_BLOCKS_MAX;
/// Blocks of one connection that the server handles at a time.
pub const CONNECTION_BLOCKS_IN_FLIGHT_MAX: usize = 128;
/// Payload bytes that a server may send beyond what the client reported as read. A block that was started is sent in
/// full.
pub const CONNECTION_UNREAD_BYTES_MAX: u64 = 8 << 20;
/// Payload bytes after which a client reports how much it has read.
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
/// Pause of a listener after the system ran out of file descriptors.
pub const ACCEPT_PAUSE_MS: u64 = 50;
/// Longest explanation in the last frame of a connection.
pub const GOODBYE_TEXT_BYTES_MAX: usize = 256;
/// Timeout for the handshake of a new connection.
pub const HANDSHAKE_MS_MAX: u64 = 2_000;
/// Minimum speed of a peer. A frame may take as long as its bytes need at this speed, plus one stall, so that a peer
/// cannot hold a connection by sending a few bytes at a time.
pub const TRANSFER_BYTES_PER_SECOND_MIN: u64 = 4 << 20;
/// Longest message of an RDMA connection: many responses without their blocks, or one small block.
pub const RDMA_MESSAGE_BYTES: usize = 8 << 10;
/// Messages that one end of an RDMA connection may send before the other has read any.
pub const RDMA_MESSAGES: usize = 32;
/// Timeout for finding the device and the route to an RDMA peer.
pub const RDMA_RESOLVE_MS_MAX: u64 = 2_000;
/// Timeout for an RDMA connection. Until it is established, calls use TCP.
pub const RDMA_CONNECT_MS_MAX: u64 = 10_000;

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

/// Deadline of a client call for which the caller states none.
pub const CALL_DEADLINE_MS_DEFAULT: u64 = 2_000;
/// Longest deadline of a call.
pub const CALL_DEADLINE_MS_MAX: u64 = 600_000;
/// How far beyond its deadline a call may return (INV-DEADLINE).
pub const DEADLINE_GRACE_MS: u64 = 50;
/// Pause before a client uses a node again after it failed; doubles with each failure.
pub const BREAKER_PAUSE_MS_MIN: u64 = 100;
/// Steps in which clients resume their calls to a store that was unresponsive. Each step doubles the share of calls.
pub const CLIENT_RAMP_STEPS: u32 = 3;
/// Duration of each step in which a client resumes its calls to a store that was unresponsive.
pub const CLIENT_RAMP_STEP_MS: u64 = 250;

/// Time without a heartbeat after which the control leader declares a node down. Until then, lookups still name its
/// blocks: a get from it is at worst a miss (INV-HARMLESS), and never returns wrong bytes (INV-FENCE).
pub const NODE_DOWN_AFTER_MS: u64 = 3_000;
/// Time for which a Raft voter must be down before another node replaces it as a voter.
pub const VOTER_LOST_AFTER_MS: u64 = 60_000;
/// Default of the longest Raft election timeout. A new leader is elected after at most twice this time and one round of votes,
/// unless the first round fails. The check `failover` of `hearth-chaos run` measures less than a second.
pub const RAFT_ELECTION_MS_MAX: u64 = 400;
/// Longest name or address of a node.
pub const NODE_TEXT_BYTES_MAX: usize = 256;

/// Initial pin quota of the default namespace. It holds six prompts of 128,000 tokens of Llama-70B. Whatever the quota,
/// a node pins at most half of a tier.
pub const PIN_QUOTA_BYTES_DEFAULT: u64 = 256 << 30;
/// Longest duration of a retention that ends: a leap year.
pub const RETENTION_MS_MAX: u64 = 366 * 24 * 3_600_000;
/// Shortest lifetime of a pin.
pub const PIN_TTL_MS_MIN: u64 = 1_000;
/// Shortest lifetime of a claim.
pub const CLAIM_TTL_MS_MIN: u64 = 100;
/// Longest name of a claimant.
pub const CLAIMANT_BYTES_MAX: usize = 128;
/// Maximum number of rounds in one call to claim a block. Another round is needed when the chosen block was stored in
/// the meantime.
pub const CLAIM_ROUNDS_MAX: usize = 8;
/// Largest number of copies of one block in a policy.
pub const REPLICAS_MAX: u32 = 8;
/// Pause before a node that failed to store a copy is sent another one.
pub const COPY_PAUSE_MS: u64 = 1_000;

/// Longest payload of one batch of an engine's events. A prompt of a million tokens in blocks of 16 takes 8 MB.
pub const EVENT_BATCH_BYTES_MAX: usize = 32 << 20;
/// Bytes of one publisher's batches that are buffered while earlier batches are missing.
pub const EVENT_BUFFER_BYTES_MAX: usize = 64 << 20;

/// Longest request to a node's router: a million tokens as JSON.
pub const ROUTER_REQUEST_BYTES_MAX: usize = 8 << 20;
/// Lifetime of a reservation for which the request states none.
pub const RESERVATION_MS_DEFAULT: u64 = 600_000;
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
    assert!(RDMA_RESOLVE_MS_MAX * 2 < RDMA_CONNECT_MS_MAX);
    assert!(RDMA_MESSAGES.is_multiple_of(2) && RDMA_MESSAGES <= 1 << 15 && RDMA_MESSAGE_BYTES > 0);
    assert!(CALL_DEADLINE_MS_DEFAULT <= CALL_DEADLINE_MS_MAX);
    // A node must not be declared down while the control group is without a leader.
    assert!(RAFT_ELECTION_MS_MAX * 3 < NODE_DOWN_AFTER_MS);
    assert!(NODE_DOWN_AFTER_MS < VOTER_LOST_AFTER_MS);
    assert!(EVENT_BATCH_BYTES_MAX <= EVENT_BUFFER_BYTES_MAX && EVENT_BATCH_BYTES_MAX <= u32::MAX as usize);
};
