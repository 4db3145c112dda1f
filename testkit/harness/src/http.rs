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

/// Sends a request on a new connection. Returns the status code and the body of the response.
async fn call(host: Ipv4Addr, port: u16, request: &[u8], timeout: Duration) -> io::Result<(u16, String)> {
    let Ok(response) = tokio::time::timeout(timeout, exchange(host, port, request)).await else {
        return Err(io::ErrorKind::TimedOut.into());
    };
    match parse_response(&response?) {
        Some(status_and_body) => Ok(status_and_body),
        None => Err(io::Error::new(io::ErrorKind::InvalidData, "the response is not HTTP")),
    }
}

/// Sends a request, and returns all that the server sends until it closes the connection.
async fn exchange(host: Ipv4Addr, port: u16, request: &[u8]) -> io::Result<String> {
    let mut stream = TcpStream::connect((host, port)).await?;
    let write_result = stream.write_all(request).await;
    let mut response = String::new();
    let read_result = stream.read_to_string(&mut response).await;

    // A server may refuse a long request and close the connection before it has read all of it. Errors therefore
    // count only without a response.
    if response.is_empty() {
        write_result?;
        read_result?;
    }
    Ok(response)
}

/// Returns the status code and the body, or `None` if the response is not HTTP.
fn parse_response(response: &str) -> Option<(u16, String)> {
    let status = response.split(' ').nth(1)?.parse().ok()?;
    let (_head, body) = response.split_once("\r\n\r\n")?;
    Some((status, body.to_owned()))
}
