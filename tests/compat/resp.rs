//! A minimal Redis client that opens one connection per command and never retries.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::processes::Cluster;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Sends inline commands, one per line, and returns all responses as one space-separated string, with arrays flattened.
/// Values must not contain line breaks. An error response is returned as an error.
pub(crate) async fn call(address: &str, command: &str) -> io::Result<String> {
    tokio::time::timeout(TIMEOUT, exchange(address, command)).await?
}

/// Sends commands, separated by `; `, to a node and returns their replies. Panics if a command fails.
pub(crate) async fn redis(cluster: &Cluster, node: usize, commands: &str) -> String {
    let replies = call(cluster.field(node, "redis"), &commands.replace("; ", "\r\n")).await;
    replies.unwrap_or_else(|error| panic!("node {node}: {commands}: {error}"))
}

async fn exchange(address: &str, command: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(format!("{command}\r\n").as_bytes()).await?;
    let mut lines = BufReader::new(stream).lines();
    let mut next_line = async || lines.next_line().await?.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof));

    let (mut elements, mut remaining) = (Vec::new(), command.lines().count());
    while remaining > 0 {
        remaining -= 1;
        let line = next_line().await?;
        match line.split_at(1) {
            ("-", error) => return Err(io::Error::other(error)),
            ("$" | "*", "-1") => elements.push("(nil)".to_owned()),
            ("$", _) => elements.push(next_line().await?),
            ("*", count) => remaining += count.parse::<usize>().unwrap(),
            (_, text) => elements.push(text.to_owned()),
        }
    }
    Ok(elements.join(" "))
}
