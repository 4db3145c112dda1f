//! A minimal HTTP client.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Gets `path` from a loopback port. Returns the status code and the body.
///
/// # Errors
/// Any I/O error, `TimedOut` after `timeout`, and `InvalidData` if the response is not HTTP.
pub async fn http_get(port: u16, path: &str, timeout: Duration) -> io::Result<(u16, String)> {
    http_get_from(Ipv4Addr::LOCALHOST, port, path, timeout).await
}

/// Gets `path` from a port of `host`. Returns the status code and the body.
///
/// # Errors
/// As [`http_get`].
pub async fn http_get_from(
    host: Ipv4Addr,
    port: u16,
    path: &str,
    timeout: Duration,
) -> io::Result<(u16, String)> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    call(host, port, request.as_bytes(), timeout).await
}

/// Posts JSON to a loopback port. Returns the status code and the body.
///
/// # Errors
/// As [`http_get`].
pub async fn http_post(port: u16, path: &str, body: &[u8], timeout: Duration) -> io::Result<(u16, String)> {
    http_post_to(Ipv4Addr::LOCALHOST, port, path, body, timeout).await
}

/// Posts JSON to a port of `host`. Returns the status code and the body.
///
/// # Errors
/// As [`http_get`].
pub async fn http_post_to(
    host: Ipv4Addr,
    port: u16,
    path: &str,
    body: &[u8],
    timeout: Duration,
) -> io::Result<(u16, String)> {
    let len = body.len();
    let head = format!(
        "POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json\r\n\
         Content-Length: {len}\r\n\r\n"
    );
    call(host, port, &[head.as_bytes(), body].concat(), timeout).await
}

/// Returns the status code and the body.
fn parse(answer: &str) -> io::Result<(u16, String)> {
    let not_http = || io::Error::new(io::ErrorKind::InvalidData, "the response is not HTTP");
    let status = answer.split(' ').nth(1).and_then(|code| code.parse().ok()).ok_or_else(not_http)?;
    let (_, body) = answer.split_once("\r\n\r\n").ok_or_else(not_http)?;
    Ok((status, body.to_owned()))
}

async fn call(host: Ipv4Addr, port: u16, request: &[u8], timeout: Duration) -> io::Result<(u16, String)> {
    let fetch = async {
        let mut stream = TcpStream::connect((host, port)).await?;
        // A server may refuse a long request and close the connection before it has read all of it.
        let sent = stream.write_all(request).await;
        let mut answer = String::new();
        let read = stream.read_to_string(&mut answer).await;
        if answer.is_empty() {
            sent?;
            read?;
        }
        parse(&answer)
    };
    tokio::time::timeout(timeout, fetch).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
