//! Redis as a peer. The client has minimal overhead: it pipelines commands, sends
//! values without copying them, and receives into reused buffers.

use std::io::{IoSlice, IoSliceMut, Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures::FutureExt;
use futures::future::BoxFuture;
use hearth_harness::free_port;

use super::{BlockSet, BlockTransport, TestBlocks};
use crate::measure::{Stopwatch, TransferSample};

/// Time that the server has to listen after its start. Afterwards, the benchmark continues without Redis.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of the attempts to connect to a starting server.
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Size of the buffer for protocol headers.
const HEAD_BYTES: usize = 16 << 10;

/// A redis-server without persistence. The process is killed on drop.
pub(in crate::fabric) struct RedisServer {
    child: Child,
    port: u16,
    version: String,
}

impl RedisServer {
    /// Starts `redis-server` on a free port of this host, and waits until it accepts connections.
    pub(in crate::fabric) fn start() -> anyhow::Result<Self> {
        let port = free_port();
        let mut command = Command::new("redis-server");
        command.args(["--bind", "127.0.0.1", "--port", &port.to_string()]);
        command.args(["--save", "", "--appendonly", "no"]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child =
            command.spawn().context("cannot start redis-server; on Debian: apt-get install redis-server")?;
        // From here on, an error drops the server and thereby kills the process.
        let mut server = Self { child, port, version: String::new() };

        let deadline = Instant::now() + START_TIMEOUT;
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            ensure!(Instant::now() < deadline, "redis-server does not listen after {START_TIMEOUT:?}");
            std::thread::sleep(START_POLL_INTERVAL);
        }
        server.version = installed_version()?;
        Ok(server)
    }
}

/// Returns the word after `v=` in the output of `redis-server --version`, or a question mark.
fn installed_version() -> anyhow::Result<String> {
    let output = Command::new("redis-server").arg("--version").output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let after_marker = text.split("v=").nth(1).unwrap_or("?");
    let version = after_marker.split(' ').next().unwrap_or("?");
    Ok(version.to_owned())
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        // Errors are ignored: the process may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A client of a server with blocks of one size.
pub(in crate::fabric) struct RedisTransport {
    name: String,
    server_process_id: u32,
    connection: RedisConnection,
    stored: TestBlocks,
    new: TestBlocks,
    buffers: Vec<Vec<u8>>,
    unverified_puts: Vec<Range<usize>>,
    wrong_blocks: u64,
}

impl RedisTransport {
    /// Connects to the server, and replaces all its values with the blocks `stored`. Returns a transport whose gets read
    /// those blocks and whose puts add the blocks `new`.
    pub(in crate::fabric) fn fill(
        server: &RedisServer,
        stored: TestBlocks,
        new: TestBlocks,
    ) -> anyhow::Result<Self> {
        let mut side = Self {
            connection: RedisConnection::connect(server.port)?,
            name: format!("Redis {}", server.version),
            server_process_id: server.child.id(),
            stored,
            new,
            buffers: Vec::new(),
            unverified_puts: Vec::new(),
            wrong_blocks: 0,
        };

        side.connection.send_command(&[b"FLUSHALL"])?;
        side.connection.expect_line(b"+OK")?;
        for number in 0..side.stored.count() {
            let payload = side.stored.payloads(number..number + 1).remove(0);
            side.connection.send_command(&[b"SET", &side.stored.key(number).0, &payload])?;
            side.connection.expect_line(b"+OK")?;
        }
        Ok(side)
    }

    /// Gets the blocks `numbers` of `set` with pipelined commands, and returns the client's times for that. Afterwards
    /// verifies the blocks, and counts the wrong ones in `wrong_blocks`.
    fn receive(&mut self, numbers: Range<usize>, set: BlockSet) -> anyhow::Result<TransferSample> {
        let blocks = match set {
            BlockSet::Stored => &self.stored,
            BlockSet::New => &self.new,
        };
        while self.buffers.len() < numbers.len() {
            self.buffers.push(vec![0; blocks.block_bytes]);
        }

        let clock = Stopwatch::start();
        let mut commands = Vec::new();
        for number in numbers.clone() {
            write_command(&mut commands, &[b"GET", &blocks.key(number).0]);
        }
        self.connection.stream.write_all(&commands)?;
        // Each answer is a line with the length, the value, and the end of a line.
        let length_line = format!("${}", blocks.block_bytes);
        for buffer in &mut self.buffers[..numbers.len()] {
            self.connection.expect_line(length_line.as_bytes())?;
            self.connection.read_payload(buffer)?;
            self.connection.expect_line(b"")?;
        }
        // The sample has 0 bytes, because the caller counts them.
        let client_time = clock.stop(0);

        for (number, buffer) in numbers.zip(&self.buffers) {
            if !blocks.is_correct(number, buffer) {
                self.wrong_blocks += 1;
            }
        }
        Ok(client_time)
    }

    /// Puts the new blocks `numbers` with pipelined commands, and returns the client's times until the last answer. The
    /// numbers are remembered for the next `verify_puts`.
    fn send(&mut self, numbers: Range<usize>) -> anyhow::Result<TransferSample> {
        let payloads = self.new.payloads(numbers.clone());
        self.unverified_puts.push(numbers.clone());

        let clock = Stopwatch::start();
        for (number, payload) in numbers.zip(&payloads) {
            self.connection.send_command(&[b"SET", &self.new.key(number).0, payload])?;
        }
        for _ in &payloads {
            self.connection.expect_line(b"+OK")?;
        }
        // The sample has 0 bytes, because the caller counts them.
        Ok(clock.stop(0))
    }

    /// Reads back and verifies the blocks that were put since the last call. Then deletes them from the server, so that
    /// they are new again for the next put.
    fn verify_and_remove_new_blocks(&mut self) -> anyhow::Result<()> {
        for numbers in std::mem::take(&mut self.unverified_puts) {
            self.receive(numbers.clone(), BlockSet::New)?;
            for number in numbers {
                self.connection.send_command(&[b"DEL", &self.new.key(number).0])?;
                // The answer is the number of removed keys.
                self.connection.expect_line(b":1")?;
            }
        }
        Ok(())
    }
}

impl BlockTransport for RedisTransport {
    fn name(&self) -> &str {
        &self.name
    }

    fn server_process_ids(&self) -> Vec<u32> {
        vec![self.server_process_id]
    }

    fn get(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<TransferSample>> {
        async { self.receive(numbers, BlockSet::Stored) }.boxed()
    }

    fn put(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<Option<TransferSample>>> {
        async { self.send(numbers).map(Some) }.boxed()
    }

    fn verify_puts(&mut self) -> BoxFuture<'_, anyhow::Result<()>> {
        async { self.verify_and_remove_new_blocks() }.boxed()
    }

    fn take_wrong_blocks(&mut self) -> u64 {
        std::mem::take(&mut self.wrong_blocks)
    }
}

/// A connection whose reader works like that of Hearth's client: headers go through a small buffer, and
/// values directly to their destination.
struct RedisConnection {
    stream: TcpStream,
    read_ahead: Vec<u8>,
    /// The bytes `start..end` of `read_ahead` were received and are not consumed yet.
    start: usize,
    end: usize,
}

impl RedisConnection {
    fn connect(port: u16) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        Ok(Self { stream, read_ahead: vec![0; HEAD_BYTES], start: 0, end: 0 })
    }

    /// Sends the command `words` as an array of bulk strings, and does not wait for the answer. The last word is written
    /// directly from the caller's memory, because it may be a whole block.
    fn send_command(&mut self, words: &[&[u8]]) -> anyhow::Result<()> {
        let (last_word, first_words) = words.split_last().context("a command needs at least one argument")?;
        let mut head = format!("*{}\r\n", words.len()).into_bytes();
        for word in first_words {
            write_word(&mut head, word);
        }
        head.extend(format!("${}\r\n", last_word.len()).into_bytes());

        let mut parts = [IoSlice::new(&head), IoSlice::new(last_word), IoSlice::new(b"\r\n")];
        let mut unsent = &mut parts[..];
        while !unsent.is_empty() {
            let sent_bytes = self.stream.write_vectored(unsent)?;
            ensure!(sent_bytes > 0, "Redis closed the connection during a command");
            IoSlice::advance_slices(&mut unsent, sent_bytes);
        }
        Ok(())
    }

    /// Consumes the next line from the server, and fails unless the line is `expected` followed by CR LF.
    fn expect_line(&mut self, expected: &[u8]) -> anyhow::Result<()> {
        let line_bytes = expected.len() + b"\r\n".len();
        while self.end - self.start < line_bytes {
            // The unconsumed bytes move to the front, so that the rest of the buffer is free.
            self.read_ahead.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
            let received_bytes = self.stream.read(&mut self.read_ahead[self.end..])?;
            ensure!(received_bytes > 0, "Redis closed the connection");
            self.end += received_bytes;
        }

        let line = &self.read_ahead[self.start..self.start + line_bytes];
        ensure!(
            line.starts_with(expected) && line.ends_with(b"\r\n"),
            "unexpected answer from Redis: {:?}",
            String::from_utf8_lossy(line)
        );
        self.start += line_bytes;
        Ok(())
    }

    /// Fills `buffer` with the next bytes from the server: first with those in `read_ahead`, and then directly from the
    /// socket.
    fn read_payload(&mut self, buffer: &mut [u8]) -> anyhow::Result<()> {
        let mut filled_bytes = buffer.len().min(self.end - self.start);
        buffer[..filled_bytes].copy_from_slice(&self.read_ahead[self.start..self.start + filled_bytes]);
        self.start += filled_bytes;

        while filled_bytes < buffer.len() {
            let missing_bytes = buffer.len() - filled_bytes;
            // The same call receives the bytes after the value into `read_ahead`, which is empty by now.
            let mut parts =
                [IoSliceMut::new(&mut buffer[filled_bytes..]), IoSliceMut::new(&mut self.read_ahead)];
            let received_bytes = self.stream.read_vectored(&mut parts)?;
            ensure!(received_bytes > 0, "Redis closed the connection");
            filled_bytes += received_bytes.min(missing_bytes);
            self.start = 0;
            self.end = received_bytes.saturating_sub(missing_bytes);
        }
        Ok(())
    }
}

/// Appends a command in the protocol of Redis: an array of bulk strings.
fn write_command(out: &mut Vec<u8>, words: &[&[u8]]) {
    out.extend(format!("*{}\r\n", words.len()).into_bytes());
    for word in words {
        write_word(out, word);
    }
}

/// Appends one bulk string.
fn write_word(out: &mut Vec<u8>, word: &[u8]) {
    out.extend(format!("${}\r\n", word.len()).into_bytes());
    out.extend(word);
    out.extend(b"\r\n");
}
