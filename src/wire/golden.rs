//! A helper for tests that pin the wire encoding of messages.

use serde::Serialize;

/// Returns the encoded message in hexadecimal.
pub(crate) fn hex<T: Serialize>(message: &T) -> String {
    let bytes = postcard::to_stdvec(message).expect("messages always encode into memory");
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
