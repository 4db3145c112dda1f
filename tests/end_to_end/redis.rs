//! Tests of the Redis protocol with real nodes: correct clients, misbehaving clients, and the programs of Redis.

use std::io::Write;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_client::Tls;
use hearth_proto::limits::{BLOCK_BYTES_MAX, COPY_PAUSE_MS};
use hearth_tests::resp::{Reply, RespClient};
use hearth_tests::{
    CertificateAuthority, NodeOptions, NodeProcess, OVERRUN_MAX, TIMEOUT, TestCluster, measure_overrun,
};
use tokio::io::{AsyncWriteExt, empty, join, sink};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::support::{start_nodes_with, wait_until};

/// Timeout of a command in tests with a node that does not respond.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts nodes whose commands have a timeout that is long enough for a busy machine.
async fn start(nodes: usize, extra: &[&str]) -> TestCluster {
    start_with_timeout(nodes, TIMEOUT, extra).await
}

async fn start_with_timeout(nodes: usize, timeout: Duration, extra: &[&str]) -> TestCluster {
    let limits = ["--resp-timeout-ms", &timeout.as_millis().to_string()];
    let extra = limits.iter().chain(extra).map(ToString::to_string).collect();
    // Each value size needs an extent of the arena.
    let host_capacity = if nodes == 1 { "1GiB" } else { "256MiB" }.into();
    let node = NodeOptions { resp: true, extra, host_capacity, ..NodeOptions::default() };
    start_nodes_with(nodes, node).await
}

async fn connect(node: &NodeProcess) -> RespClient {
    RespClient::connect(node.resp_port).await.expect("the node listens")
}

/// Returns `len` bytes, which are different for each `seed`.
fn value(seed: u64, len: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    (0..len).map(|_| next()).collect()
}

fn ok() -> Reply {
    Reply::Simple("OK".into())
}

fn bulk(text: &[u8]) -> Reply {
    Reply::Bulk(text.to_vec())
}

fn error(reply: &Reply) -> &str {
    let Reply::Error(text) = reply else { panic!("an error is expected, not {reply:?}") };
    text
}

/// Waits until a node finds a value. A busy node may learn of it after the acknowledgement. Until then it finds no
/// value, never an older one.
async fn wait_value(client: &mut RespClient, key: &[u8], value: &[u8]) {
    let until = Instant::now() + TIMEOUT;
    loop {
        match client.call(&[b"GET", key]).await.expect("the node replies") {
            Reply::Null if Instant::now() < until => tokio::time::sleep(Duration::from_millis(10)).await,
            reply => return assert!(reply == bulk(value), "another value"),
        }
    }
}

/// Returns the memory of a node without the arena, in bytes.
fn anonymous_memory_bytes(node: &NodeProcess) -> u64 {
    let id = node.process_id().expect("the process is running");
    let status = std::fs::read_to_string(format!("/proc/{id}/status")).expect("the process exists");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("Linux reports RssAnon");
    let kib: u64 = line.trim().trim_end_matches(" kB").parse().expect("a number");
    kib << 10
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_commands_are_answered_in_order() {
    let cluster = start(1, &[]).await;
    let stream =
        TcpStream::connect(("127.0.0.1", cluster.nodes[0].resp_port)).await.expect("the node listens");
    let (read, write) = stream.into_split();
    let (mut orders, mut replies) =
        (RespClient::new(join(empty(), write)), RespClient::new(join(read, sink())));
    let sizes = [1, 700, 4_096, 4_097, 65_536, 300_001, 1 << 20];
    let count = 12 * sizes.len();
    let len = move |number: usize| sizes[number % sizes.len()];
    let sending = tokio::spawn(async move {
        for round in 0..2 {
            for number in 0..count {
                let key = format!("key {number}");
                // The second round replaces the value of each key.
                let value = value((round * count + number) as u64, len(number));
                orders
                    .write_command(&[b"SET", key.as_bytes(), &value])
                    .await
                    .expect("the node reads commands");
                orders.write_command(&[b"GET", key.as_bytes()]).await.expect("the node reads commands");
                orders.write_command(&[b"GET", b"absent"]).await.expect("the node reads commands");
            }
        }
        orders.send_bytes(b"").await.expect("the node reads commands");
    });
    for round in 0..2 {
        for number in 0..count {
            assert_eq!(replies.read_reply().await.expect("the node replies"), ok(), "{round} {number}");
            let Reply::Bulk(found) = replies.read_reply().await.expect("the node replies") else {
                panic!("no value")
            };
            assert!(found == value((round * count + number) as u64, len(number)), "{round} {number}");
            assert_eq!(replies.read_reply().await.expect("the node replies"), Reply::Null);
        }
    }
    sending.await.expect("all commands were sent");
}

#[tokio::test(flavor = "multi_thread")]
async fn values_are_stored_up_to_the_size_limit() {
    let cluster = start(1, &[]).await;
    let mut client = connect(&cluster.nodes[0]).await;
    let mut longest = value(1, BLOCK_BYTES_MAX);
    assert_eq!(client.call(&[b"SET", b"k", &longest]).await.expect("the node replies"), ok());
    let found = client.call(&[b"GET", b"k"]).await.expect("the node replies");
    assert!(found == bulk(&longest), "another value");
    longest.push(0);
    let refused = client.call(&[b"SET", b"k", &longest]).await.expect("the node replies");
    assert_eq!(error(&refused), "ERR a value must have 1 to 67108864 bytes");
    assert_eq!(client.call(&[b"STRLEN", b"k"]).await.expect("the node replies"), Reply::Integer(64 << 20));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_finds_replaces_and_removes_a_value() {
    let mut cluster = start(3, &["--announce-timeout-ms", "60000"]).await;
    let mut clients = Vec::new();
    for node in &cluster.nodes {
        clients.push(connect(node).await);
    }
    for (round, len) in [(0, 10), (1, 200_000), (2, 200_000), (3, 1)] {
        let (writer, value) = (round as usize % 3, value(round, len));
        assert_eq!(clients[writer].call(&[b"SET", b"k", &value]).await.expect("the node replies"), ok());
        for client in &mut clients {
            wait_value(client, b"k", &value).await;
            assert_eq!(
                client.call(&[b"EXISTS", b"k", b"k", b"l"]).await.expect("the node replies"),
                Reply::Integer(2)
            );
            assert_eq!(
                client.call(&[b"STRLEN", b"k"]).await.expect("the node replies"),
                Reply::Integer(len as i64)
            );
        }
    }
    // These values have equal lengths and equal CRC-32 checksums.
    for value in [b"plumless", b"buckeroo"] {
        assert_eq!(clients[0].call(&[b"SET", b"k", value]).await.expect("the node replies"), ok());
        wait_value(&mut clients[1], b"k", value).await;
    }
    assert_eq!(
        clients[0].call(&[b"SET", b"k", b"plumless", b"NX"]).await.expect("the node replies"),
        Reply::Null
    );
    wait_value(&mut clients[0], b"k", b"buckeroo").await;
    assert_eq!(clients[1].call(&[b"DEL", b"k", b"l"]).await.expect("the node replies"), Reply::Integer(1));
    for client in &mut clients {
        assert_eq!(client.call(&[b"GET", b"k"]).await.expect("the node replies"), Reply::Null);
        assert_eq!(client.call(&[b"EXISTS", b"k"]).await.expect("the node replies"), Reply::Integer(0));
    }

    assert_eq!(clients[2].call(&[b"MSET", b"a", b"1", b"b", b"2"]).await.expect("the node replies"), ok());
    let both = Reply::Array(vec![bulk(b"1"), Reply::Null, bulk(b"2")]);
    wait_value(&mut clients[0], b"b", b"2").await;
    assert_eq!(clients[0].call(&[b"MGET", b"a", b"?", b"b"]).await.expect("the node replies"), both);
    cluster.nodes[2].kill().expect("the process was running");
    // Values that only a dead node has are misses at once, and new values can be stored.
    let started = Instant::now();
    for key in [&b"a"[..], b"b", b"a"] {
        assert_eq!(clients[0].call(&[b"GET", key]).await.expect("the node replies"), Reply::Null);
    }
    assert!(started.elapsed() < TIMEOUT, "a GET waited for a dead node");
    assert_eq!(clients[1].call(&[b"SET", b"c", b"3"]).await.expect("the node replies"), ok());
    wait_value(&mut clients[0], b"c", b"3").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_node_delays_no_command_beyond_its_timeout() {
    let cluster = start_with_timeout(2, COMMAND_TIMEOUT, &[]).await;
    let (mut near, mut far) = (connect(&cluster.nodes[0]).await, connect(&cluster.nodes[1]).await);
    for key in 0..20_u8 {
        assert_eq!(far.call(&[b"SET", &[key], b"far"]).await.expect("the node replies"), ok());
    }
    wait_value(&mut near, &[19], b"far").await;
    cluster.nodes[1].pause().expect("the process is running");
    let (first_started, mut waits) = (Instant::now(), 0);
    for key in 0..20_u8 {
        let started = Instant::now();
        let (overrun, reply) = measure_overrun(COMMAND_TIMEOUT, near.call(&[b"GET", &[key]])).await;
        assert_eq!(reply.expect("the node replies"), Reply::Null);
        assert!(overrun <= OVERRUN_MAX, "INV-DEADLINE: {overrun:?}");
        waits += u32::from(started.elapsed() >= COMMAND_TIMEOUT);
        if key == 0 {
            // A SET fails while the paused node may have an older value.
            let refused = near.call(&[b"SET", &[0], b"near"]).await.expect("the node replies");
            assert!(error(&refused).contains("does not answer"), "{refused:?}");
        }
    }
    assert!(waits > 0, "the first GET waits for the paused node");
    // Between GETs that wait, the circuit breaker pauses.
    let least = COMMAND_TIMEOUT * waits + Duration::from_millis(COPY_PAUSE_MS) * (waits - 1);
    assert!(
        first_started.elapsed() >= least,
        "{waits} of 20 GETs waited, within {:?}",
        first_started.elapsed()
    );
    cluster.nodes[1].resume().expect("the process is running");
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_have_the_replies_of_redis() {
    let folder = tempfile::tempdir().expect("a folder");
    let password = folder.path().join("password");
    std::fs::write(&password, "secret\n").expect("the file is writable");
    let cluster = start(1, &["--resp-password-file", password.to_str().expect("a printable path")]).await;
    let mut client = connect(&cluster.nodes[0]).await;
    let long = vec![b'x'; 5_000];
    for (words, expected) in [
        (&[&b"GET"[..], b"k"][..], "NOAUTH Authentication required."),
        (&[b"SET", b"k", &long], "NOAUTH Authentication required."),
        (&[b"AUTH", b"wrong"], "WRONGPASS invalid username-password pair or user is disabled."),
        (&[b"HELLO", b"3"], "NOAUTH HELLO must be called with the client already authenticated"),
        (&[b"HELLO", b"4"], "NOPROTO unsupported protocol version"),
    ] {
        let reply = client.call(words).await.expect("the node replies");
        assert!(error(&reply).starts_with(expected), "{reply:?}");
    }
    let Reply::Array(hello) =
        client.call(&[b"HELLO", b"3", b"AUTH", b"default", b"secret"]).await.expect("the node replies")
    else {
        panic!("the reply to HELLO is an array")
    };
    assert_eq!(hello[..2], [bulk(b"server"), bulk(b"hearth")]);
    for (words, expected) in [
        (&[&b"GET"[..]][..], "ERR wrong number of arguments for 'get' command"),
        (&[b"MSET", b"a", b"1", b"b"], "ERR wrong number of arguments for 'mset' command"),
        (&[b"LPUSH", b"a", b"1"], "ERR unknown command 'LPUSH', with args beginning with: 'a' '1'"),
        (&[b"SET", b"k", b"v", b"EXAT", b"10"], "ERR syntax error"),
        (&[b"SET", b"k", b"v", b"EX"], "ERR syntax error"),
        (&[b"SET", b"k", b"v", b"EX", b"1", b"PX", b"1"], "ERR syntax error"),
        (&[b"SET", b"k", b"v", b"PX", b"0"], "ERR invalid expire time"),
        (&[b"SET", b"k", b"v", b"EX", b"soon"], "ERR value is not an integer"),
        (&[b"SET", b"k", b""], "ERR a value must have 1 to 67108864 bytes"),
        (&[b"GET", &long], "ERR only values may be longer than 4096 bytes"),
        (&[b"SET", &long, b"v"], "ERR only values may be longer than 4096 bytes"),
        (&[b"SELECT", b"1"], "ERR DB index is out of range"),
        (&[b"CONFIG", b"SET", b"save", b""], "ERR unknown subcommand"),
    ] {
        let reply = client.call(words).await.expect("the node replies");
        assert!(error(&reply).starts_with(expected), "{reply:?}");
    }
    for (words, expected) in [
        (&[&b"set"[..], b"k", b"v", b"xx"][..], Reply::Null),
        (&[b"SET", b"k", &long, b"NX"], ok()),
        (&[b"SET", b"k", b"v", b"NX"], Reply::Null),
        (&[b"GET", b"k"], bulk(&long)),
        (&[b"SET", b"k", b"v", b"XX"], ok()),
        (&[b"GET", b"k"], bulk(b"v")),
        (&[b"SET", b"k", b"w", b"ex", b"3600", b"XX"], ok()),
        (&[b"GET", b"k"], bulk(b"w")),
        (&[b"SET", b"k", b"v", b"NX", b"PX", b"1"], Reply::Null),
        (&[b"SET", b"k", b"v", b"PX", b"1"], ok()),
        (&[b"GET", b"k"], bulk(b"v")),
        (&[b"DBSIZE"], Reply::Integer(1)),
        (&[b"UNLINK", b"k"], Reply::Integer(1)),
        (&[b"GET", b"k"], Reply::Null),
        (&[b"PING"], Reply::Simple("PONG".into())),
        (&[b"PING", b"a b"], bulk(b"a b")),
        (&[b"SELECT", b"0"], ok()),
        (&[b"CLIENT", b"SETNAME", b"me"], ok()),
        (&[b"CLIENT", b"SETINFO", b"LIB-NAME", b"tests"], ok()),
        (&[b"CLIENT", b"GETNAME"], bulk(b"me")),
        (&[b"COMMAND", b"COUNT"], Reply::Integer(20)),
        (&[b"CONFIG", b"GET", b"save"], Reply::Array(vec![bulk(b"save"), bulk(b"")])),
        (&[b"RESET"], Reply::Simple("RESET".into())),
        (&[b"AUTH", b"secret"], ok()),
        (&[b"QUIT"], ok()),
    ] {
        assert_eq!(client.call(words).await.expect("the node replies"), expected, "{words:?}");
    }
    assert!(client.read_reply().await.is_err(), "QUIT ends the connection");
    let mut client = connect(&cluster.nodes[0]).await;
    client.send_bytes(b"*1\r\n$9999999999\r\n").await.expect("the bytes are sent");
    assert_eq!(
        error(&client.read_reply().await.expect("the node replies")),
        "ERR Protocol error: invalid bulk length"
    );
    assert!(client.read_reply().await.is_err(), "a protocol error ends the connection");
}

#[tokio::test(flavor = "multi_thread")]
async fn misbehaving_clients_neither_exhaust_memory_nor_block_others() {
    let cluster = start(1, &[]).await;
    let node = &cluster.nodes[0];
    let mut good = connect(node).await;
    let large = value(1, 1 << 20);
    for key in 0..8_u8 {
        assert_eq!(good.call(&[b"SET", &[key], &large]).await.expect("the node replies"), ok());
    }
    let before = anonymous_memory_bytes(node);
    let mut bad = Vec::new();
    for number in 0..160_u32 {
        let mut client = connect(node).await;
        match number % 4 {
            // Requests gigabytes and reads nothing.
            0 => {
                let gets: Vec<u8> = (0..2_000).flat_map(|_| *b"*2\r\n$3\r\nGET\r\n$1\r\n\x01\r\n").collect();
                client.send_bytes(&gets).await.expect("the bytes are sent");
            }
            // Announces a large value and does not send it.
            1 => {
                client
                    .send_bytes(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$67108864\r\n")
                    .await
                    .expect("the bytes are sent");
            }
            2 => client.send_bytes(b"*2\r\n$4\r\nECHO\r\n$536870912\r\n").await.expect("the bytes are sent"),
            // Begins a command with many words.
            _ => {
                let words = format!("*8000\r\n{}", "$1000\r\n".to_owned() + &"w".repeat(1_000) + "\r\n");
                client.send_bytes(words.as_bytes()).await.expect("the bytes are sent");
                for _ in 0..200 {
                    let word = format!("$1000\r\n{}\r\n", "w".repeat(1_000));
                    client.send_bytes(word.as_bytes()).await.expect("the bytes are sent");
                }
            }
        }
        bad.push(client);
    }
    let (mut memory_growth_max, mut latency_max) = (0, Duration::ZERO);
    let are_disconnected = async || {
        let started = Instant::now();
        assert!(good.call(&[b"GET", &[7]]).await.expect("the node replies") == bulk(&large), "another value");
        latency_max = latency_max.max(started.elapsed());
        memory_growth_max = memory_growth_max.max(anonymous_memory_bytes(node).saturating_sub(before));
        let info = connect(node).await.call(&[b"INFO"]).await.expect("the node replies");
        let Reply::Bulk(info) = info else { panic!("INFO returned {info:?}") };
        String::from_utf8(info).expect("a text").contains("connected_clients:2\r\n")
    };
    wait_until("stalled clients are disconnected", are_disconnected).await;
    assert!(latency_max < Duration::from_secs(5), "a GET waited for stalled clients, for {latency_max:?}");
    // A connection buffers 256 KiB of replies or of a command, and the allocator has some overhead.
    assert!(memory_growth_max < (bad.len() as u64) << 20, "it grew by {} MiB", memory_growth_max >> 20);
    assert_eq!(good.call(&[b"SET", b"new", &large]).await.expect("the node replies"), ok());
    drop(bad);
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_that_wait_for_a_slow_one_are_bounded() {
    let cluster = start_with_timeout(2, COMMAND_TIMEOUT, &[]).await;
    let (mut near, mut far) = (connect(&cluster.nodes[0]).await, connect(&cluster.nodes[1]).await);
    assert_eq!(far.call(&[b"SET", b"k", b"far"]).await.expect("the node replies"), ok());
    wait_value(&mut near, b"k", b"far").await;
    cluster.nodes[1].pause().expect("the process is running");
    let before = anonymous_memory_bytes(&cluster.nodes[0]);
    // Each has a reply of 400 KiB.
    let long = format!("*8002\r\n$7\r\nCOMMAND\r\n$4\r\nINFO\r\n{}", "$3\r\nGET\r\n".repeat(8_000));
    let commands: Arc<str> = format!("*2\r\n$3\r\nGET\r\n$1\r\nk\r\n{}", long.repeat(64)).into();
    let (mut writers, mut readers) = (JoinSet::new(), JoinSet::new());
    for _ in 0..16 {
        let stream =
            TcpStream::connect(("127.0.0.1", cluster.nodes[0].resp_port)).await.expect("the node listens");
        let ((mut read, mut write), commands) = (stream.into_split(), Arc::clone(&commands));
        writers.spawn(async move { write.write_all(commands.as_bytes()).await });
        readers.spawn(async move { read.peek(&mut [0]).await });
    }
    let mut memory_growth_max = 0;
    wait_until("the first GET is answered", async || {
        memory_growth_max =
            memory_growth_max.max(anonymous_memory_bytes(&cluster.nodes[0]).saturating_sub(before));
        readers.try_join_next().is_some()
    })
    .await;
    // A connection buffers 256 KiB of replies and the one that exceeds them. All replies have 400 MiB.
    assert!(memory_growth_max < 100 << 20, "it grew by {} MiB", memory_growth_max >> 20);
    cluster.nodes[1].resume().expect("the process is running");
}

#[tokio::test(flavor = "multi_thread")]
async fn with_tls_only_clients_with_a_certificate_are_served() {
    let (authority, folder) =
        (CertificateAuthority::new().expect("keys"), tempfile::tempdir().expect("a folder"));
    let (own, guest) = (
        authority.issue_role("hearth", "hearth://node").expect("a certificate is issued"),
        authority.issue_role("engine-7", "hearth://namespace/default").expect("a certificate is issued"),
    );
    let extra = vec![
        format!("--tls-dir={}", own.path().display()),
        format!("--resp-timeout-ms={}", TIMEOUT.as_millis()),
    ];
    let options = NodeOptions { resp: true, extra, ..NodeOptions::default() };
    let node = NodeProcess::start(folder.path().to_owned(), None, options).expect("it starts");
    let port = node.resp_port;
    wait_until("it listens", async || RespClient::connect(port).await.is_ok()).await;
    let mut plain = RespClient::connect(port).await.expect("the node listens");
    assert!(plain.call(&[b"PING"]).await.is_err(), "connections without TLS are refused");
    let tls = Tls::read(guest.path()).expect("the certificates are valid");
    let stream = TcpStream::connect(("127.0.0.1", port)).await.expect("the node listens");
    let mut client = RespClient::new(tls.connect(stream).await.expect("the TLS handshake succeeds"));
    let value = value(5, 3 << 20);
    assert_eq!(client.call(&[b"SET", b"k", &value]).await.expect("the node replies"), ok());
    assert_eq!(client.call(&[b"GET", b"k"]).await.expect("the node replies"), bulk(&value));

    let tenant = authority.issue_to_tenant("team-a").expect("a certificate is issued");
    let tls = Tls::read(tenant.path()).expect("the certificates are valid");
    let stream = TcpStream::connect(("127.0.0.1", port)).await.expect("the node listens");
    let mut client = RespClient::new(tls.connect(stream).await.expect("the TLS handshake succeeds"));
    let refused = client.call(&[b"GET", b"k"]).await.expect("the node replies");
    assert!(error(&refused).starts_with("NOPERM"), "{refused:?}");
    assert!(client.read_reply().await.is_err(), "the connection ends after the refusal");
}

/// Runs a program of Redis and returns its output. Returns `None` if it is not installed, and reports that directly on
/// stderr, because the test harness hides the output of tests that pass.
fn redis(program: &str, node: &NodeProcess, arguments: &[&str]) -> Option<String> {
    let port = node.resp_port.to_string();
    let result = Command::new(program).args(["-p", &port]).args(arguments).output();
    let result = match result {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let _ignored = writeln!(
                std::io::stderr(),
                "\nNOT TESTED: the programs of Redis, because {program} is missing; `make setup` installs it"
            );
            return None;
        }
        result => result.expect("the process is running"),
    };
    let output =
        String::from_utf8_lossy(&result.stdout).into_owned() + &String::from_utf8_lossy(&result.stderr);
    assert!(result.status.success(), "{program} {arguments:?}: {output}");
    Some(output)
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_cli_and_redis_benchmark_work_unchanged() {
    let cluster = start(1, &[]).await;
    let node = &cluster.nodes[0];
    for (arguments, expected) in [
        (&["SET", "text", "hello there"][..], "OK\n"),
        (&["GET", "text"], "hello there\n"),
        (&["-3", "EXISTS", "text"], "1\n"),
        (&["DEL", "text"], "1\n"),
        (&["GET", "text"], "\n"),
    ] {
        let Some(output) = redis("redis-cli", node, arguments) else { return };
        assert_eq!(output, expected, "{arguments:?}");
    }
    for (bytes, requests) in [("3", "20000"), ("65536", "4000"), ("1048576", "400")] {
        let arguments = [
            "-t",
            "ping,set,get,mset",
            "-d",
            bytes,
            "-n",
            requests,
            "-r",
            "100",
            "-c",
            "8",
            "-P",
            "4",
            "--csv",
        ];
        let Some(output) = redis("redis-benchmark", node, &arguments) else { return };
        assert_eq!(output.lines().filter(|line| line.starts_with('"')).count(), 6, "{output}");
        assert!(!output.contains("rror"), "{output}");
    }
}

#[tokio::test]
async fn slow_values_neither_displace_other_values_nor_flush_the_memory() {
    let extra = vec![format!("--resp-timeout-ms={}", TIMEOUT.as_millis())];
    let node = NodeOptions { resp: true, host_capacity: "512MiB".into(), extra, ..NodeOptions::default() };
    let cluster = start_nodes_with(1, node).await;
    let mut client = connect(&cluster.nodes[0]).await;
    let bytes = value(1, 64 << 10);
    assert_eq!(client.call(&[b"SET", b"first", &bytes]).await.expect("a reply"), ok());
    let mut slow = Vec::new();
    for round in 0..50_u8 {
        let mut attacker = connect(&cluster.nodes[0]).await;
        let header = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${BLOCK_BYTES_MAX}\r\nx");
        attacker.send_bytes(header.as_bytes()).await.expect("the node reads");
        slow.push(attacker);
        assert_eq!(client.call(&[b"SET", &[round], &bytes]).await.expect("a reply"), ok(), "round {round}");
    }
    assert!(client.call(&[b"GET", b"first"]).await.expect("a reply") == bulk(&bytes));
}

#[tokio::test]
async fn a_client_without_the_password_is_disconnected_and_others_stay() {
    let password = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&password, "secret").expect("the file is writable");
    let cluster = start(1, &["--resp-password-file", password.path().to_str().expect("a path")]).await;
    let mut known = connect(&cluster.nodes[0]).await;
    assert_eq!(known.call(&[b"AUTH", b"secret"]).await.expect("a reply"), ok());
    let mut unknown =
        TcpStream::connect(("127.0.0.1", cluster.nodes[0].resp_port)).await.expect("the node listens");
    assert!(tokio::time::timeout(2 * TIMEOUT, tokio::io::copy(&mut unknown, &mut sink())).await.is_ok());
    assert_eq!(known.call(&[b"PING"]).await.expect("a reply"), Reply::Simple("PONG".into()));
}
