//! The physical limit for TCP: a process that only writes to a socket or reads from it, with or without TLS.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Context;
use clap::Args;
use hearth_client::Tls;
use rustls::{Connection, StreamOwned};

/// Bytes that are passed to the kernel in one call.
const CHUNK_BYTES: usize = 1 << 20;
/// Bytes that are encrypted for one call, as by Hearth.
const TLS_WRITE_BYTES: usize = 256 << 10;
/// This bit of a request means that the client sends the bytes.
const RECEIVE_FLAG: u64 = 1 << 63;

#[derive(Debug, Args)]
pub(crate) struct TcpPeerArgs {
    /// Size of the memory that is sent repeatedly. It is equal to the size of Hearth's blocks, so that the
    /// processor's caches help neither system more.
    #[arg(long)]
    working_set_bytes: usize,
    /// The certificates of a node, for a stream with TLS.
    #[arg(long)]
    tls_dir: Option<PathBuf>,
}

/// A socket, or a TLS connection over a socket.
trait ByteStream: Read + Write + Send {}

impl<S: Read + Write + Send> ByteStream for S {}

fn open_stream(socket: TcpStream, mut tls: Option<Connection>) -> std::io::Result<Box<dyn ByteStream>> {
    if let Some(tls) = &mut tls {
        tls.set_buffer_limit(Some(TLS_WRITE_BYTES));
    }
    socket.set_nodelay(true)?;
    Ok(match tls {
        None => Box::new(socket),
        Some(Connection::Client(client)) => Box::new(StreamOwned::new(client, socket)),
        Some(Connection::Server(server)) => Box::new(StreamOwned::new(server, socket)),
    })
}

/// Runs the peer process: prints its port, and then serves connections one at a time until it is killed.
///
/// A request is a byte count, encoded as a little-endian `u64`. The peer responds by sending that many bytes. If the count
/// has [`RECEIVE_FLAG`] set, the peer receives that many bytes instead, and acknowledges them with one byte.
pub(crate) fn serve(args: &TcpPeerArgs) -> anyhow::Result<()> {
    let mut memory: Vec<u8> = (0..args.working_set_bytes).map(|i| i as u8).collect();
    let tls = args.tls_dir.as_deref().map(Tls::read).transpose()?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    print_port(listener.local_addr()?.port())?;

    // The position in `memory` continues across requests, so that the transfers cycle through the whole working set.
    let mut offset = 0;
    loop {
        let (socket, _) = listener.accept()?;
        let mut stream =
            open_stream(socket, tls.as_ref().map(|tls| tls.server_connection(None)).transpose()?)?;
        let mut request = [0; 8];
        while stream.read_exact(&mut request).is_ok() {
            let request = u64::from_le_bytes(request);
            let is_receive = request & RECEIVE_FLAG != 0;
            let mut remaining_bytes = (request & !RECEIVE_FLAG) as usize;
            while remaining_bytes > 0 {
                let chunk_bytes = remaining_bytes.min(CHUNK_BYTES).min(memory.len() - offset);
                let chunk = &mut memory[offset..offset + chunk_bytes];
                if is_receive {
                    stream.read_exact(chunk)?;
                } else {
                    stream.write_all(chunk)?;
                }
                offset = (offset + chunk_bytes) % memory.len();
                remaining_bytes -= chunk_bytes;
            }
            if is_receive {
                stream.write_all(&[1])?;
            }
            stream.flush()?;
        }
    }
}

/// Reports the port to the parent process, which reads the standard output.
#[allow(clippy::print_stdout)]
fn print_port(port: u16) -> std::io::Result<()> {
    println!("{port}");
    std::io::stdout().flush()
}

/// The peer in its own process, which is killed on drop.
pub(crate) struct TcpPeer {
    child: Child,
    port: u16,
    tls: Option<Tls>,
}

/// A connection to the peer.
pub(crate) struct TcpPeerConnection {
    stream: Box<dyn ByteStream>,
}

impl TcpPeer {
    /// Starts this binary again as the peer, and waits until the peer has printed its port.
    pub(crate) fn start(working_set_bytes: usize, tls_dir: Option<&Path>) -> anyhow::Result<Self> {
        let tls = tls_dir.map(Tls::read).transpose()?;
        let mut child = Command::new(std::env::current_exe()?)
            .args(["tcp-peer", "--working-set-bytes", &working_set_bytes.to_string()])
            .args(tls_dir.map(|dir| format!("--tls-dir={}", dir.display())))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start the bare TCP sender")?;

        let output = child.stdout.take().context("the output of the peer is not a pipe")?;
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line)?;
        let port = line.trim().parse().context("the peer does not print its port")?;
        Ok(Self { child, port, tls })
    }

    pub(crate) fn process_id(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn connect(&self) -> anyhow::Result<TcpPeerConnection> {
        let socket = TcpStream::connect(("127.0.0.1", self.port))?;
        let stream = open_stream(socket, self.tls.as_ref().map(Tls::client_connection).transpose()?)?;
        Ok(TcpPeerConnection { stream })
    }
}

impl TcpPeerConnection {
    /// Requests the total length of `buffers` from the peer, and receives the bytes into them.
    pub(crate) fn get(&mut self, buffers: &mut [Vec<u8>]) -> std::io::Result<()> {
        let total_bytes: usize = buffers.iter().map(Vec::len).sum();
        self.stream.write_all(&(total_bytes as u64).to_le_bytes())?;
        for buffer in buffers {
            self.stream.read_exact(buffer)?;
        }
        Ok(())
    }

    /// Sends all buffers and waits until the peer has received them.
    pub(crate) fn put(&mut self, buffers: &[Vec<u8>]) -> std::io::Result<()> {
        let total_bytes: usize = buffers.iter().map(Vec::len).sum();
        self.stream.write_all(&(total_bytes as u64 | RECEIVE_FLAG).to_le_bytes())?;
        for buffer in buffers {
            self.stream.write_all(buffer)?;
        }
        let mut acknowledgement = [0];
        self.stream.read_exact(&mut acknowledgement)
    }
}

impl Drop for TcpPeer {
    fn drop(&mut self) {
        // Errors are ignored: the process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
