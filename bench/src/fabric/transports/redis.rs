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
use hearth_tests::free_port;

use super::{BlockTransport, TestBlocks};
use crate::measure::{Stopwatch, TransferSample};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Size of the buffer for protocol headers.
const HEAD_BYTES: usize = 16 << 10;

/// A redis-server without persistence. The process is killed on drop.
pub(in crate::fabric) struct RedisServer {
    child: Child,
    port: u16,
    version: String,
}

impl RedisServer {
    pub(in crate::fabric) fn start() -> anyhow::Result<Self> {
        let port = free_port();
        let mut command = Command::new("redis-server");
        command.args([
            "--bind",
            "127.0.0.1",
            "--port",
            &port.to_string(),
            "--save",
            "",
            "--appendonly",
            "no",
        ]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child =
            command.spawn().context("cannot start redis-server; on Debian: apt-get install redis-server")?;
        let mut server = Self { child, port, version: String::new() };
        let until = Instant::now() + TIMEOUT;
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            ensure!(Instant::now() < until, "redis-server does not listen after {TIMEOUT:?}");
            std::thread::sleep(Duration::from_millis(20));
        }
        let output = Command::new("redis-server").arg("--version").output()?;
        let output = String::from_utf8_lossy(&output.stdout).into_owned();
        server.version = output.split("v=").nth(1).and_then(|v| v.split(' ').next()).unwrap_or("?").into();
        Ok(server)
    }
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
    server: u32,
    connection: RedisConnection,
    stored: TestBlocks,
    new: TestBlocks,
    buffers: Vec<Vec<u8>>,
    unverified_puts: Vec<Range<usize>>,
    wrong: u64,
}

impl RedisTransport {
    /// Replaces all values of the server with the blocks of `stored`.
    pub(in crate::fabric) fn fill(
        server: &RedisServer,
        stored: TestBlocks,
        new: TestBlocks,
    ) -> anyhow::Result<Self> {
        let mut side = Self {
            connection: RedisConnection::to(server.port)?,
            name: format!("Redis {}", server.version),
            server: server.child.id(),
            stored,
            new,
            buffers: Vec::new(),
            unverified_puts: Vec::new(),
            wrong: 0,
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

    fn receive(&mut self, numbers: Range<usize>, is_new: bool) -> anyhow::Result<TransferSample> {
        let blocks = if is_new { &self.new } else { &self.stored };
        let missing = numbers.len().saturating_sub(self.buffers.len());
        self.buffers.extend((0..missing).map(|_| vec![0; blocks.len]));
        let clock = Stopwatch::start();
        let mut commands = Vec::new();
        numbers.clone().for_each(|number| write_command(&mut commands, &[b"GET", &blocks.key(number).0]));
        self.connection.stream.write_all(&commands)?;
        let head = format!("${}", blocks.len);
        for buffer in &mut self.buffers[..numbers.len()] {
            self.connection.expect_line(head.as_bytes())?;
            self.connection.read_payload(buffer)?;
            self.connection.expect_line(b"")?;
        }
        let client_time = clock.stop(0);
        let wrong = numbers.zip(&self.buffers).filter(|(number, buffer)| !blocks.is_correct(*number, buffer));
        self.wrong += wrong.count() as u64;
        Ok(client_time)
    }

    fn send(&mut self, numbers: Range<usize>) -> anyhow::Result<TransferSample> {
        let payloads = self.new.payloads(numbers.clone());
        self.unverified_puts.push(numbers.clone());
        let clock = Stopwatch::start();
        for (number, payload) in numbers.zip(&payloads) {
            self.connection.send_command(&[b"SET", &self.new.key(number).0, payload])?;
        }
        payloads.iter().try_for_each(|_| self.connection.expect_line(b"+OK"))?;
        Ok(clock.stop(0))
    }

    fn check(&mut self) -> anyhow::Result<()> {
        for numbers in std::mem::take(&mut self.unverified_puts) {
            self.receive(numbers.clone(), true)?;
            for number in numbers {
                self.connection.send_command(&[b"DEL", &self.new.key(number).0])?;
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
        vec![self.server]
    }

    fn get(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<TransferSample>> {
        async { self.receive(numbers, false) }.boxed()
    }

    fn put(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<Option<TransferSample>>> {
        async { self.send(numbers).map(Some) }.boxed()
    }

    fn verify_puts(&mut self) -> BoxFuture<'_, anyhow::Result<()>> {
        async { self.check() }.boxed()
    }

    fn take_wrong_blocks(&mut self) -> u64 {
        std::mem::take(&mut self.wrong)
    }
}

/// A connection whose reader works like that of Hearth's client: headers go through a small buffer, and
/// values directly to their destination.
struct RedisConnection {
    stream: TcpStream,
    read_ahead: Vec<u8>,
    start: usize,
    end: usize,
}

impl RedisConnection {
    fn to(port: u16) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        Ok(Self { stream, read_ahead: vec![0; HEAD_BYTES], start: 0, end: 0 })
    }

    /// Sends a command without copying its last argument.
    fn send_command(&mut self, words: &[&[u8]]) -> anyhow::Result<()> {
        let (last, first) = words.split_last().context("a command needs at least one argument")?;
        let mut head = format!("*{}\r\n", words.len()).into_bytes();
        first.iter().for_each(|word| write_word(&mut head, word));
        head.extend(format!("${}\r\n", last.len()).into_bytes());
        let mut parts = [IoSlice::new(&head), IoSlice::new(last), IoSlice::new(b"\r\n")];
        let mut left = &mut parts[..];
        while !left.is_empty() {
            let count = self.stream.write_vectored(left)?;
            ensure!(count > 0, "Redis closed the connection during a command");
            IoSlice::advance_slices(&mut left, count);
        }
        Ok(())
    }

    /// Reads a line and checks that it is equal to `line`.
    fn expect_line(&mut self, line: &[u8]) -> anyhow::Result<()> {
        let len = line.len() + 2;
        while self.end - self.start < len {
            self.read_ahead.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
            let count = self.stream.read(&mut self.read_ahead[self.end..])?;
            ensure!(count > 0, "Redis closed the connection");
            self.end += count;
        }
        let found = &self.read_ahead[self.start..self.start + len];
        ensure!(
            found.starts_with(line) && found.ends_with(b"\r\n"),
            "unexpected answer from Redis: {:?}",
            String::from_utf8_lossy(found)
        );
        self.start += len;
        Ok(())
    }

    fn read_payload(&mut self, buffer: &mut [u8]) -> anyhow::Result<()> {
        let mut filled = buffer.len().min(self.end - self.start);
        buffer[..filled].copy_from_slice(&self.read_ahead[self.start..self.start + filled]);
        self.start += filled;
        while filled < buffer.len() {
            let missing = buffer.len() - filled;
            let mut parts = [IoSliceMut::new(&mut buffer[filled..]), IoSliceMut::new(&mut self.read_ahead)];
            let count = self.stream.read_vectored(&mut parts)?;
            ensure!(count > 0, "Redis closed the connection");
            filled += count.min(missing);
            (self.start, self.end) = (0, count.saturating_sub(missing));
        }
        Ok(())
    }
}

fn write_command(out: &mut Vec<u8>, words: &[&[u8]]) {
    out.extend(format!("*{}\r\n", words.len()).into_bytes());
    words.iter().for_each(|word| write_word(out, word));
}

fn write_word(out: &mut Vec<u8>, word: &[u8]) {
    out.extend(format!("${}\r\n", word.len()).into_bytes());
    out.extend(word);
    out.extend(b"\r\n");
}
