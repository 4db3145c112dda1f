//! Answers to HELLO, CONFIG GET and INFO.

use std::fmt::Write;
use std::sync::atomic::Ordering;

use super::RedisServer;
use super::commands::reply_unknown_subcommand;
use super::limits::CONNECTIONS_MAX;
use super::protocol::{Protocol, Replies, Words};

/// Redis version that this node reports, for clients that check it before they use a command.
const REDIS_VERSION: &str = "7.0.0";
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Answers HELLO.
pub(super) fn write_hello(id: u64, replies: &mut Replies) {
    let protocol = if replies.protocol == Protocol::Resp3 { 3 } else { 2 };
    replies.map(7);
    let mut text = |name: &str, value: &str| {
        replies.bulk(name.as_bytes());
        replies.bulk(value.as_bytes());
    };
    text("server", "hearth");
    text("version", REDIS_VERSION);
    text("mode", "standalone");
    text("role", "master");
    for (name, number) in [("proto", protocol), ("id", id as i64)] {
        replies.bulk(name.as_bytes());
        replies.integer(number);
    }
    replies.bulk(b"modules");
    replies.array(0);
}

/// Answers CONFIG GET. Load generators use it to find out whether Redis writes to disk.
pub(super) fn write_config(server: &RedisServer, words: &Words, replies: &mut Replies) {
    if !words.word(1).eq_ignore_ascii_case(b"GET") {
        return reply_unknown_subcommand("CONFIG", words.word(1), replies);
    }
    let memory = server.values.stats().host_capacity_bytes.to_string();
    let clients = CONNECTIONS_MAX.to_string();
    let all = [
        ("appendonly", "no"),
        ("databases", "1"),
        ("maxclients", &clients),
        ("maxmemory", &memory),
        ("save", ""),
        ("timeout", "0"),
    ];
    let is_requested =
        |name: &str| words.from(2).any(|word| word == b"*" || word.eq_ignore_ascii_case(name.as_bytes()));
    let requested: Vec<_> = all.into_iter().filter(|(name, _)| is_requested(name)).collect();
    replies.map(requested.len());
    for (name, value) in requested {
        replies.bulk(name.as_bytes());
        replies.bulk(value.as_bytes());
    }
}

/// Returns the answer to INFO. Section names are ignored, because the whole text is short.
pub(super) fn info_text(server: &RedisServer) -> String {
    let stats = server.values.stats();
    let mut text = String::new();
    let mut section = |name: &str, figures: &[(&str, &dyn std::fmt::Display)]| {
        let _ = write!(text, "# {name}\r\n");
        for (name, value) in figures {
            let _ = write!(text, "{name}:{value}\r\n");
        }
        text.push_str("\r\n");
    };
    section(
        "Server",
        &[
            ("redis_version", &REDIS_VERSION),
            ("server_name", &"hearth"),
            ("hearth_version", &VERSION),
            ("process_id", &std::process::id()),
            ("tcp_port", &server.port),
            ("uptime_in_seconds", &server.started_at.elapsed().as_secs()),
        ],
    );
    section(
        "Clients",
        &[
            ("connected_clients", &server.connections.load(Ordering::Relaxed)),
            ("maxclients", &CONNECTIONS_MAX),
        ],
    );
    section(
        "Memory",
        &[
            ("used_memory", &(stats.host_used_bytes + stats.index_bytes)),
            ("maxmemory", &stats.host_capacity_bytes),
        ],
    );
    section(
        "Stats",
        &[
            ("keyspace_hits", &(stats.gets_host + stats.gets_nvme)),
            ("keyspace_misses", &stats.gets_missed),
            ("evicted_keys", &stats.evicted_host),
        ],
    );
    section(
        "Nvme",
        &[("nvme_used_bytes", &stats.nvme_used_bytes), ("nvme_capacity_bytes", &stats.nvme_capacity_bytes)],
    );
    section("Keyspace", &[("db0", &format_args!("keys={},expires=0,avg_ttl=0", stats.blocks))]);
    text
}
