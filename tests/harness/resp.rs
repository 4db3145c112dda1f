//! A Redis client that can also send invalid bytes.

use std::net::Ipv4Addr;

use anyhow::{Context, bail, ensure};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufStream};
use tokio::net::TcpStream;

/// A reply, in RESP2 or RESP3.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// A simple string.
    Simple(String),
    /// An error, including its code.
    Error(String),
    /// A number.
    Integer(i64),
    /// A bulk string.
    Bulk(Vec<u8>),
    /// The null value.
    Null,
    /// An array. A map is an array of alternating keys and values.
    Array(Vec<Reply>),
}

/// A connection to a server with the protocol of Redis.
#[derive(Debug)]
pub struct RespClient<S = TcpStream>(BufStream<S>);

impl RespClient {
    /// Connects to a port of this host.
    ///
    /// # Errors
    /// No process listens there.
    pub async fn connect(port: u16) -> anyhow::Result<Self> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        stream.set_nodelay(true)?;
        Ok(Self::new(stream))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> RespClient<S> {
    /// Uses an existing connection.
    pub fn new(stream: S) -> Self {
        Self(BufStream::new(stream))
    }

    /// Sends a command and returns its reply.
    ///
    /// # Errors
    /// The connection ended. An error reply is returned as [`Reply::Error`].
    pub async fn call(&mut self, words: &[&[u8]]) -> anyhow::Result<Reply> {
        self.write_command(words).await?;
        self.read_reply().await
    }

    /// Writes a command to the buffer. [`Self::read_reply`] sends the buffer and returns the reply.
    ///
    /// # Errors
    /// The connection ended.
    pub async fn write_command(&mut self, words: &[&[u8]]) -> anyhow::Result<()> {
        self.0.write_all(format!("*{}\r\n", words.len()).as_bytes()).await?;
        for word in words {
            self.0.write_all(format!("${}\r\n", word.len()).as_bytes()).await?;
            self.0.write_all(word).await?;
            self.0.write_all(b"\r\n").await?;
        }
        Ok(())
    }

    /// Sends bytes unchanged, and flushes the buffer.
    ///
    /// # Errors
    /// The connection ended.
    pub async fn send_bytes(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.0.write_all(bytes).await?;
        Ok(self.0.flush().await?)
    }

    /// Returns the next reply.
    ///
    /// # Errors
    /// The connection ended, or the reply is malformed.
    pub async fn read_reply(&mut self) -> anyhow::Result<Reply> {
        self.0.flush().await?;
        let mut line = String::new();
        ensure!(self.0.read_line(&mut line).await? > 0, "the connection was closed");
        let line = line.strip_suffix("\r\n").context("the reply ends within a line")?;
        let (kind, text) = line.split_at_checked(1).context("the reply is empty")?;
        Ok(match kind {
            "+" => Reply::Simple(text.into()),
            "-" => Reply::Error(text.into()),
            ":" => Reply::Integer(text.parse()?),
            "_" => Reply::Null,
            "$" if text == "-1" => Reply::Null,
            "$" => {
                let mut bytes = vec![0; text.parse::<usize>()? + 2];
                self.0.read_exact(&mut bytes).await?;
                ensure!(bytes.ends_with(b"\r\n"), "a bulk string does not have the announced length");
                bytes.truncate(bytes.len() - 2);
                Reply::Bulk(bytes)
            }
            "*" => self.read_array(text.parse()?).await?,
            "%" => self.read_array(2 * text.parse::<usize>()?).await?,
            _ => bail!("the reply {line:?} has an unknown type"),
        })
    }

    async fn read_array(&mut self, count: usize) -> anyhow::Result<Reply> {
        let mut replies = Vec::new();
        for _ in 0..count {
            replies.push(Box::pin(self.read_reply()).await?);
        }
        Ok(Reply::Array(replies))
    }
}
