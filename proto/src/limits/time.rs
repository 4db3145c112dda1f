//! Time limits that several crates share, with the base values from which other timeouts are derived.
//!
//! A crate derives its own timeouts from these, or asserts its relation to them. `docs/internals/raft.md` has an overview.

use std::time::Duration;

// Calls

/// Default deadline for a client call that does not specify one. It leaves time to try another node after one that accepts no
/// connection.
pub const CALL_DEADLINE_MS_DEFAULT: u64 = 2_000;
/// Maximum call deadline. Nodes shorten longer ones, so that a caller cannot occupy their resources indefinitely.
pub const CALL_DEADLINE_MS_MAX: u64 = 600_000;
/// How far beyond its deadline a call may return (INV-DEADLINE). In this time a put releases the caller's memory.
pub const DEADLINE_GRACE_MS: u64 = 50;
/// Timeout for a call between Hearth's own processes that transfers no blocks and commits nothing. A node works this long on
/// a call that has no deadline.
pub const PEER_CALL_TIMEOUT: Duration = Duration::from_millis(CALL_DEADLINE_MS_DEFAULT);
/// Pause before a client uses a node again after it failed, so that its calls do not each wait for that node. The pause
/// doubles with each further failure.
pub const BREAKER_PAUSE_MS_MIN: u64 = 100;
/// Number of steps in which clients resume their calls to a store that was unresponsive. Each step doubles the share of
/// calls.
pub const CLIENT_RAMP_STEPS: u32 = 3;
/// Duration of each step in which a client resumes its calls to a store that was unresponsive. Without the steps, a store
/// that has just started would be overloaded.
pub const CLIENT_RAMP_STEP_MS: u64 = 250;

const _: () =
    assert!(CALL_DEADLINE_MS_DEFAULT <= CALL_DEADLINE_MS_MAX, "the default deadline must be accepted");

// Connections

/// Longest time without progress in the middle of a frame, a request or a message, on any port. A peer that stops there would
/// otherwise keep its memory or its permit forever (INV-BOUND).
pub const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time on an HTTP/2 connection after which either end sends a ping. Without pings, a connection that a network
/// partition has cut would stay open forever. A server closes the connection if no response arrives within another interval.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for the response to a caller's ping, after which the caller closes the connection. A caller gives up sooner than a
/// server, because its calls are waiting meanwhile.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Handshake timeout for a new data-plane connection. A silent peer would otherwise keep its connection's slot.
pub const HANDSHAKE_MS_MAX: u64 = 2_000;
/// How long a listener pauses after the system runs out of file descriptors. An immediate attempt would fail again, in a busy
/// loop.
pub const ACCEPT_PAUSE_MS: u64 = 50;
/// How long a put may wait for a slot. The server reads none of the frames behind the put during this time.
pub const SLOT_WAIT_MS_MAX: u64 = 250;
/// How long a block service that shuts down waits for requests in progress, so that no client can delay the shutdown
/// further.
pub const CONNECTION_DRAIN_MS_MAX: u64 = 5_000;

const _: () = {
    assert!(
        KEEP_ALIVE_TIMEOUT.as_millis() <= KEEP_ALIVE_INTERVAL.as_millis(),
        "a caller gives up before a server"
    );
    assert!(SLOT_WAIT_MS_MAX < CALL_DEADLINE_MS_DEFAULT, "a get behind a waiting put has time left");
};

// RDMA

/// Timeout for finding the device for an RDMA peer, and again for finding the route. The connection manager requires one.
pub const RDMA_RESOLVE_MS_MAX: u64 = 2_000;
/// Timeout for an RDMA connection. It can be long, because calls use TCP until the connection is established.
pub const RDMA_CONNECT_MS_MAX: u64 = 10_000;
/// How long a client avoids an RDMA route after its first failure; the pause doubles with each failure. Calls use another
/// route or TCP in the meantime.
pub const RDMA_ROUTE_PAUSE_MIN: Duration = Duration::from_secs(1);
/// How long a process reuses its RDMA port list, and the routes that it has chosen from them. A host's links can change, but
/// reading the list takes milliseconds, and a client needs it for every node.
pub const RDMA_PORTS_AGE_MAX: Duration = Duration::from_secs(30);

const _: () = assert!(
    RDMA_RESOLVE_MS_MAX * 3 < RDMA_CONNECT_MS_MAX,
    "a connection resolves the address and the route, and the address again to set an InfiniBand service level"
);

// Elections and failure detection

/// Default maximum Raft election timeout. A new leader is elected after at most twice this time and one voting round, unless
/// the first round fails. The check `failover` of `hearth-chaos run` measures less than a second.
pub const RAFT_ELECTION_MS_MAX: u64 = 400;
/// Raft leader heartbeat interval, with the default election timeout. openraft ignores a response that takes longer than the
/// interval, so a shorter one would make a busy leader lose its lease.
pub const RAFT_HEARTBEAT_MS: u64 = RAFT_ELECTION_MS_MAX / 4;
/// Time without a heartbeat after which the control leader declares a node down. Until then, lookups still name its
/// blocks: a get from it is at worst a miss (INV-HARMLESS), and never returns wrong bytes (INV-FENCE).
pub const NODE_DOWN_AFTER_MS: u64 = RAFT_ELECTION_MS_MAX * 15 / 2;
/// Timeout for one attempt to commit a command. An attempt includes the wait for a leader, so it outlasts an election.
pub const PROPOSE_ATTEMPT_MS: u64 = 5_000;
/// Default time that an unreachable node has to return before its replicas are copied again. It covers a restart, after
/// which the blocks on disk are available again. It counts from when the node is declared down, and therefore need not
/// grow with the election timeout.
pub const REPAIR_GRACE_MS: u64 = 10_000;
/// Default time for which a directory node must be down before another node receives a copy of the directory in its place. It
/// is replaced as a voter much earlier, by a node that already has a copy.
pub const REPLACE_DOWN_AFTER_MS: u64 = 60_000;

const _: () = {
    assert!(RAFT_HEARTBEAT_MS * 3 < RAFT_ELECTION_MS_MAX, "one late heartbeat must not end a leader's lease");
    assert!(
        RAFT_ELECTION_MS_MAX * 3 < NODE_DOWN_AFTER_MS,
        "a node must not be declared down while the control group is without a leader"
    );
    assert!(
        RAFT_ELECTION_MS_MAX * 2 < PROPOSE_ATTEMPT_MS,
        "an attempt must outlast the election of a new leader"
    );
    assert!(NODE_DOWN_AFTER_MS < REPLACE_DOWN_AFTER_MS, "only a node that counts as down is replaced");
};

// Reports between nodes

/// Timeout for resolving one seed, and for querying one address. A silent address delays a node's start, or a whole round of
/// calls, by this time.
pub const SEED_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a member's call counts as evidence that its cluster exists. The time covers two rounds with silent seeds. A
/// member's report that it is out of file descriptors expires after the same time.
pub const SEED_CALL_VALID: Duration = Duration::from_secs(10);
/// Longest interval for which a node's changes wait to fill a report to the directory. Only large clusters reach it. An
/// announcement keeps a new block visible meanwhile.
pub const REPORT_LINGER_MAX: Duration = Duration::from_secs(1);

// Lifetimes of replicated state and of reservations

/// Maximum duration of a finite retention: a leap year. A retention that must last longer never expires.
pub const RETENTION_MS_MAX: u64 = 366 * 24 * 3_600_000;
/// Minimum pin TTL. Each renewal is a commit, and so is the expiry.
pub const PIN_TTL_MS_MIN: u64 = 1_000;
/// Minimum claim TTL. Each renewal is a commit, and so is the expiry.
pub const CLAIM_TTL_MS_MIN: u64 = 100;
/// Time after its last registration at which a layout expires. A cache has long replaced its blocks by then.
pub const LAYOUT_LIFETIME_MS: u64 = 90 * 86_400_000;
/// Default reservation lifetime, if the request does not specify one. If a request's completion is never reported, the
/// request counts towards its worker's utilization for this long.
pub const RESERVATION_MS_DEFAULT: u64 = 600_000;

// Files and logs

/// Interval at which a process checks whether its configuration and certificate files have changed. A change takes effect
/// after about this time. Without the interval, every TLS handshake would read the files.
pub const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Number of events that one log statement may emit in a burst, such as one for each drive or node.
pub const LOG_BURST: u32 = 20;
/// Interval between a log statement's events after its burst. A lasting fault stays visible, and writes 17,000 lines a day.
pub const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Shortest time between two identical warnings whose cause is outside the process and recurs all the time, such as a peer
/// with a wrong certificate or an unavailable trace collector.
pub const WARNING_INTERVAL: Duration = Duration::from_secs(60);

// Blocks

/// Upper limit for a namespace's maximum block age: 30 days. A store does not measure a longer downtime.
pub const BLOCK_AGE_MS_MAX: u64 = 30 * 86_400_000;
