//! A minimal HTTP client for a node's admin listener.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::exposition::{self, Family};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a raw HTTP request and returns the status code and body, or `None` if there is no response.
pub(crate) async fn http_request(address: &str, request: &str) -> Option<(u16, String)> {
    let (head, body) = exchange(address, request).await?;
    Some((head.split(' ').nth(1)?.parse().ok()?, body))
}

/// Sends a raw HTTP request and returns the head and body of the response.
pub(crate) async fn exchange(address: &str, request: &str) -> Option<(String, String)> {
    let mut stream = TcpStream::connect(address).await.ok()?;
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut response = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut response)).await.ok()?.ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some((head.to_owned(), body.to_owned()))
}

pub(crate) async fn get(address: &str, path: &str) -> (u16, String) {
    try_get(address, path).await.unwrap_or_else(|| panic!("no response to {path}"))
}

/// Like [`get`], but returns `None` if the listener is not up.
pub(crate) async fn try_get(address: &str, path: &str) -> Option<(u16, String)> {
    http_request(address, &format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n")).await
}

pub(crate) async fn metrics(address: &str) -> BTreeMap<String, Family> {
    let (status, text) = get(address, "/metrics").await;
    assert_eq!(status, 200, "{text}");
    exposition::parse(&text)
}
