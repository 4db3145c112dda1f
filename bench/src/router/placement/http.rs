//! A minimal HTTP client with a persistent connection.

use std::io::ErrorKind;

use anyhow::{Context, bail, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Maximum length of a response.
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// A persistent connection to an HTTP server on loopback.
pub(super) struct HttpConnection {
    port: u16,
    stream: TcpStream,
    buffer: Vec<u8>,
}

impl HttpConnection {
    pub(super) async fn open(port: u16) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        Ok(Self { port, stream, buffer: Vec::new() })
    }

    /// Opens the connection again if the server has closed it, as it does with idle ones.
    async fn reopen_if_closed(&mut self) -> anyhow::Result<()> {
        if !self.stream.try_read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
            *self = Self::open(self.port).await?;
        }
        Ok(())
    }

    /// Sends a request and returns the body of the response, which must have status 200 and a
    /// `Content-Length`.
    pub(super) async fn post(&mut self, request: &[u8]) -> anyhow::Result<&[u8]> {
        self.reopen_if_closed().await?;
        self.stream.write_all(request).await?;
        self.buffer.clear();
        let head = loop {
            ensure!(self.stream.read_buf(&mut self.buffer).await? > 0, "the server closed the connection");
            if let Some(at) = self.buffer.windows(4).position(|bytes| bytes == b"\r\n\r\n") {
                break at + 4;
            }
        };
        let text = std::str::from_utf8(&self.buffer[..head])?;
        if !text.starts_with("HTTP/1.1 200 ") {
            bail!("unexpected response of the server: {text:?}");
        }
        let len = text
            .lines()
            .find_map(|line| line.to_ascii_lowercase().strip_prefix("content-length: ").map(str::to_owned));
        let len: usize = len.context("the response has no Content-Length")?.parse()?;
        ensure!(len <= ANSWER_BYTES_MAX, "the response is too long: {len} bytes");
        while self.buffer.len() < head + len {
            ensure!(self.stream.read_buf(&mut self.buffer).await? > 0, "the server closed the connection");
        }
        Ok(&self.buffer[head..head + len])
    }
}

/// Encodes a POST request.
pub(super) fn post_request(path: &str, body: &[u8]) -> Vec<u8> {
    let head = format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", body.len());
    [head.as_bytes(), body].concat()
}
