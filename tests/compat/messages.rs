//! Decodes every message as the previous release encoded it, and encodes it again with the current types.
//!
//! Each recorded message also has a JSON form with the field names. Comparing the JSON reveals swapped fields, which
//! the bytes alone would not show.

use std::collections::BTreeSet;

use bytes::Bytes;
use dynamomini_transport::Credential;
use dynamomini_wire::blob;
use dynamomini_wire::rpc::{Reply, Traced};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::lists;
use crate::samples::samples;

const LIST: &str = "messages.txt";

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn bytes(hex: &str) -> Bytes {
    let byte = |offset: usize| u8::from_str_radix(&hex[offset..offset + 2], 16).unwrap();
    (0..hex.len()).step_by(2).map(byte).collect()
}

/// Returns the bytes of the recorded messages of one kind, such as `request`.
pub(crate) fn recorded(kind: &str) -> Vec<Bytes> {
    lists::read(LIST).iter().filter_map(|line| line.strip_prefix(kind)?.split(' ').nth(1)).map(bytes).collect()
}

fn line<T: Serialize>(kind: &str, message: &T) -> String {
    let encoded = hex(&postcard::to_stdvec(message).unwrap());
    format!("{kind} {encoded} {}", serde_json::to_string(message).unwrap())
}

/// Returns one line for each sample of a message type.
fn sample_lines<T: Serialize + DeserializeOwned>(kind: &str) -> Vec<String> {
    // JSON cannot represent a map whose keys are arrays, so such maps are empty in the samples.
    samples::<T>(|sample| serde_json::to_string(sample).is_ok()).iter().map(|example| line(kind, example)).collect()
}

/// Decodes released bytes with the current type, and formats the result as a line.
fn reencode<T: Serialize + DeserializeOwned>(kind: &str, encoded: &Bytes) -> String {
    match blob::decode::<T>(encoded) {
        Ok(message) => line(kind, &message),
        Err(error) => format!("{kind} {} {error}", hex(encoded)),
    }
}

#[test]
fn released_messages_keep_their_meaning() {
    if lists::recording() {
        let lines = [
            sample_lines::<Traced>("request"),
            sample_lines::<Reply>("reply"),
            sample_lines::<Credential>("credential"),
        ]
        .concat();
        return lists::record(LIST, lines);
    }
    let released = lists::read(LIST);
    let current = released.iter().map(|line| {
        let mut fields = line.split(' ');
        let (kind, encoded) = (fields.next().unwrap(), bytes(fields.next().unwrap()));
        match kind {
            "request" => reencode::<Traced>(kind, &encoded),
            "reply" => reencode::<Reply>(kind, &encoded),
            "credential" => reencode::<Credential>(kind, &encoded),
            other => panic!("{LIST} has the unknown kind {other}"),
        }
    });
    let current: BTreeSet<String> = current.collect();
    assert!(current.len() > 100, "only {} messages", current.len());
    lists::assert_compatible(LIST, &current);
}
