//! Replaces the large scripts in an envelope with their IDs, for the way from one node to another.
//!
//! The receiver restores the envelope byte for byte before it admits the request. Proposers and sequencers therefore never
//! depend on the contents of a script cache.

use bytes::{Bytes, BytesMut};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::script::ScriptId;

use crate::command::Run;
use crate::envelope::{Part, Payload};
use crate::message::{Body, Message};
use crate::{envelope, table};

/// The size of the smallest script that is replaced. A smaller one would not save a packet, and a cache miss costs a round trip.
const SOURCE_BYTES_MIN: usize = 512;

/// Returns the abbreviated form of an envelope, or `None` if it has no large script for which `id_of` returns an ID.
pub(crate) fn abbreviate(encoded: &Bytes, id_of: impl Fn(&[u8]) -> Option<ScriptId>) -> Option<Bytes> {
    if encoded.len() < SOURCE_BYTES_MIN || !envelope::is_expensive(encoded) {
        return None;
    }

    let mut parts = Vec::new();
    let mut position = 0;
    for args in commands_of(encoded)? {
        let [name, source, ..] = &args[..] else { continue };
        let is_eval = table::find(name).is_some_and(|found| matches!(found.run, Run::Script(kind) if !kind.is_by_id));
        if !is_eval || source.len() < SOURCE_BYTES_MIN {
            continue;
        }
        let Some(id) = id_of(source) else { continue };

        debug_assert!(encoded.as_ptr_range().contains(&source.as_ptr()), "an argument is a slice of its envelope");
        let offset = source.as_ptr().addr() - encoded.as_ptr().addr();
        parts.push(Part::Literal(Blob(encoded.slice(position..offset))));
        parts.push(Part::Script(id));
        position = offset + source.len();
    }
    if parts.is_empty() {
        return None;
    }
    parts.push(Part::Literal(Blob(encoded.slice(position..))));
    Some(envelope::encode_abbreviated(&parts))
}

/// Returns the commands of an envelope that may have scripts.
fn commands_of(encoded: &Bytes) -> Option<Vec<Vec<Blob>>> {
    if let Some(Message { body: Body::Transaction { commands, .. }, .. }) = envelope::decode_atomic(encoded) {
        return Some(commands);
    }
    match envelope::decode(encoded)? {
        (_, Payload::Scripted(transaction)) => Some(transaction.commands),
        _ => None,
    }
}

/// Returns the IDs of the scripts that were replaced in an envelope, in their order.
pub(crate) fn omitted_scripts(encoded: &Bytes) -> Vec<ScriptId> {
    let mut ids = Vec::new();
    for part in envelope::decode_abbreviated(encoded).unwrap_or_default() {
        if let Part::Script(id) = part {
            ids.push(id);
        }
    }
    ids
}

/// Reverses [`abbreviate`], given the source of each of the [`omitted_scripts`].
pub(crate) fn expand(encoded: &Bytes, sources: &[Bytes]) -> Option<Bytes> {
    let source_bytes: usize = sources.iter().map(Bytes::len).sum();
    let mut expanded = BytesMut::with_capacity(encoded.len() + source_bytes);
    let mut sources = sources.iter();
    for part in envelope::decode_abbreviated(encoded)? {
        match part {
            Part::Literal(bytes) => expanded.extend_from_slice(&bytes),
            Part::Script(_) => expanded.extend_from_slice(sources.next()?),
        }
    }
    Some(expanded.freeze())
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::Namespace;

    use super::*;
    use crate::access::Access;
    use crate::envelope::{Caller, ScriptedTransaction};
    use crate::lua::sha1;

    fn source(byte: u8) -> Bytes {
        vec![byte; SOURCE_BYTES_MIN].into()
    }

    fn command(name: &str, argument: Bytes) -> Vec<Blob> {
        vec![Blob::copy(name.as_bytes()), Blob(argument), Blob::copy(b"0")]
    }

    /// Encodes commands for an ordinary and for an atomic namespace.
    fn envelopes(commands: &[Vec<Blob>]) -> [Bytes; 2] {
        let caller = Caller { resp3: false, may_put: true, may_delete: true };
        let transaction = ScriptedTransaction { key: None, channels: Vec::new(), commands: commands.to_vec() };
        let namespace = Namespace::default();
        let access = Access::new(&namespace, [(&b""[..], &namespace)].into_iter());
        let body = Body::Transaction { commands: commands.to_vec(), watched: Vec::new(), channels: Vec::new() };
        [
            envelope::encode_scripted(caller, &transaction).unwrap(),
            envelope::encode_atomic(&Message { resp3: false, access, body }, true),
        ]
    }

    #[test]
    fn expansion_restores_the_envelope() {
        let commands = [
            command("EVAL", source(b'a')),
            command("eval", source(b'u')),
            command("set", source(b'a')),
            command("eval_ro", source(b'b')),
            command("eval", source(b'a')),
        ];
        let omitted = [source(b'a'), source(b'b'), source(b'a')];
        for encoded in envelopes(&commands) {
            let abbreviated = abbreviate(&encoded, |source| (source[0] != b'u').then(|| sha1(source))).unwrap();
            assert!(abbreviated.len() < encoded.len() - 2 * SOURCE_BYTES_MIN);
            assert_eq!(omitted_scripts(&abbreviated), omitted.each_ref().map(|source| sha1(source)));
            assert_eq!(expand(&abbreviated, &omitted), Some(encoded.clone()));
            assert_eq!(expand(&abbreviated, &omitted[1..]), None);
            assert!(omitted_scripts(&encoded).is_empty());
            // An abbreviation that reaches an interpreter is rejected.
            assert!(envelope::decode(&abbreviated).is_none());
            assert!(envelope::decode_atomic::<Message>(&abbreviated).is_none());
        }
    }

    #[test]
    fn small_scripts_are_kept() {
        let small = command("eval", source(b'a').slice(1..));
        for encoded in envelopes(&[small.clone(), small]) {
            assert_eq!(abbreviate(&encoded, |source| Some(sha1(source))), None);
        }
    }

    #[test]
    fn format_is_stable() {
        let encoded = envelope::encode_abbreviated(&[Part::Literal(Blob::copy(b"ab")), Part::Script([7; 20])]);
        assert_eq!(encoded, [&b"\x05\x02\x00\x02ab\x01"[..], &[7; 20]].concat());
    }
}
