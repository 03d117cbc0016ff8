//! Decodes every message as each release encoded it, and encodes it again with the current types.
//!
//! The JSON beside the bytes has the names of all fields, so that two fields which changed places are noticed, too.

use std::collections::BTreeSet;

use bytes::Bytes;
use dynamomini::net::Credential;
use dynamomini::wire::blob;
use dynamomini::wire::rpc::{Reply, Traced};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::example::examples;
use crate::lists;

const LIST: &str = "messages.txt";

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn bytes(hex: &str) -> Bytes {
    let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    (0..hex.len()).step_by(2).map(byte).collect()
}

fn line<T: Serialize>(kind: &str, message: &T) -> String {
    let encoded = hex(&postcard::to_stdvec(message).unwrap());
    format!("{kind} {encoded} {}", serde_json::to_string(message).unwrap())
}

/// Examples of all messages, a line each.
fn of<T: Serialize + DeserializeOwned>(kind: &str) -> Vec<String> {
    examples::<T>().iter().map(|example| line(kind, example)).collect()
}

/// The line that today's types make of the bytes of a released one.
fn again<T: Serialize + DeserializeOwned>(kind: &str, encoded: &Bytes) -> String {
    match blob::decode::<T>(encoded) {
        Ok(message) => line(kind, &message),
        Err(error) => format!("{kind} {} {error}", hex(encoded)),
    }
}

#[test]
fn released_messages_keep_their_meaning() {
    if lists::recording() {
        let lines = [of::<Traced>("request"), of::<Reply>("reply"), of::<Credential>("credential")].concat();
        return lists::record(LIST, lines);
    }
    let released = lists::read(LIST);
    let today = released.iter().map(|line| {
        let mut words = line.split(' ');
        let (kind, encoded) = (words.next().unwrap(), bytes(words.next().unwrap()));
        match kind {
            "request" => again::<Traced>(kind, &encoded),
            "reply" => again::<Reply>(kind, &encoded),
            "credential" => again::<Credential>(kind, &encoded),
            other => panic!("{LIST} has a {other}"),
        }
    });
    let today: BTreeSet<String> = today.collect();
    assert!(today.len() > 100, "only {} messages", today.len());
    lists::hold(LIST, &today);
}
