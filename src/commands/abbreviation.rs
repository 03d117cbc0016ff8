//! Leaves the large scripts out of an envelope, so that a node holds each source once however many commands use it.
//!
//! An abbreviated envelope has the ID of a script in place of its source. The envelope *pins* the sources in the node's
//! [`ScriptRuntime`] for as long as it exists, so the interpreter never depends on what the script cache has kept. A node
//! that receives such an envelope pins them again before it admits the request.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::script::{ScriptId, ScriptRequest};
use postcard::ser_flavors::Flavor;
use serde::Serialize;

use crate::args::Args;
use crate::command::Run;
use crate::envelope::Part;
use crate::message::to_args;
use crate::script::ScriptRuntime;
use crate::{envelope, table};

/// The size of the smallest script that is omitted. A smaller one would not save a packet, and a cache miss costs a round trip.
const SOURCE_BYTES_MIN: usize = 512;

/// The scripts that an envelope leaves out.
#[derive(Debug, Default)]
pub struct OmittedScripts {
    /// The ID of each source, by the source's address and length.
    ids: BTreeMap<(usize, usize), ScriptId>,
    pins: BTreeMap<ScriptId, Arc<Bytes>>,
    /// The size of the sources that the envelope contains, with one copy for each command.
    pub included_bytes: usize,
}

impl OmittedScripts {
    /// Selects the large scripts of the commands that other nodes are likely to have cached.
    pub fn of(commands: &[Vec<Blob>], runtime: &dyn ScriptRuntime) -> Self {
        let mut omitted = Self::default();
        for args in commands {
            let [name, source, ..] = &args[..] else { continue };
            let is_eval = table::find(name).is_some_and(|row| matches!(row.run, Run::Script(kind) if !kind.is_by_id));
            if !is_eval || omitted.ids.contains_key(&location(source)) {
                continue;
            }
            let is_large = source.len() >= SOURCE_BYTES_MIN;
            match if is_large { runtime.id_if_reused(source) } else { None } {
                Some(id) => {
                    omitted.ids.insert(location(source), id);
                    omitted.pins.entry(id).or_insert_with(|| runtime.pin(id, source));
                }
                None => omitted.included_bytes += source.len(),
            }
        }
        omitted
    }

    /// Encodes an envelope that contains the commands from which the scripts were selected.
    pub fn encode(&self, envelope: &impl Serialize) -> Bytes {
        if self.ids.is_empty() {
            return blob::encode(envelope).0;
        }
        let writer = PartWriter { ids: &self.ids, parts: Vec::new(), literal: BytesMut::new() };
        let parts = postcard::serialize_with_flavor(envelope, writer).expect("messages always encode into memory");
        with_pins(envelope::encode_abbreviated(&parts), self.pins.values().cloned().collect())
    }
}

fn location(bytes: &[u8]) -> (usize, usize) {
    (bytes.as_ptr().addr(), bytes.len())
}

/// Divides postcard's output at the omitted sources.
struct PartWriter<'a> {
    ids: &'a BTreeMap<(usize, usize), ScriptId>,
    parts: Vec<Part>,
    literal: BytesMut,
}

impl PartWriter<'_> {
    fn end_literal(&mut self) {
        self.parts.push(Part::Literal(Blob(self.literal.split().freeze())));
    }
}

impl Flavor for PartWriter<'_> {
    type Output = Vec<Part>;

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        match self.ids.get(&location(bytes)) {
            Some(id) => {
                self.end_literal();
                self.parts.push(Part::Script(*id));
            }
            None => self.literal.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(mut self) -> postcard::Result<Vec<Part>> {
        self.end_literal();
        Ok(self.parts)
    }
}

struct PinningEnvelope {
    encoded: Bytes,
    _pins: Vec<Arc<Bytes>>,
}

impl AsRef<[u8]> for PinningEnvelope {
    fn as_ref(&self) -> &[u8] {
        &self.encoded
    }
}

/// Returns an envelope with the same bytes, which holds the pins until its last reference is dropped.
pub(crate) fn with_pins(encoded: Bytes, pins: Vec<Arc<Bytes>>) -> Bytes {
    Bytes::from_owner(PinningEnvelope { encoded, _pins: pins })
}

/// Returns the distinct IDs of the scripts that an envelope leaves out.
pub(crate) fn omitted_scripts(encoded: &Bytes) -> Vec<ScriptId> {
    let mut ids = Vec::new();
    for part in envelope::decode_abbreviated(encoded).unwrap_or_default() {
        if let Part::Script(id) = part {
            ids.push(id);
        }
    }
    ids.sort_unstable();
    ids.dedup();
    ids
}

/// An abbreviated envelope in a form that can be decoded: a placeholder of one byte stands for each omitted source.
pub(crate) struct Expansion {
    pub(crate) encoded: Bytes,
    /// The source for each placeholder, by its offset.
    sources: BTreeMap<usize, Bytes>,
}

impl Expansion {
    /// Returns `None` if the envelope is not abbreviated, is malformed, or needs a script that is not pinned.
    pub(crate) fn of(encoded: &Bytes, runtime: &dyn ScriptRuntime) -> Option<Self> {
        let mut expanded = BytesMut::new();
        let mut sources = BTreeMap::new();
        for part in envelope::decode_abbreviated(encoded)? {
            match part {
                Part::Literal(bytes) => expanded.extend_from_slice(&bytes),
                Part::Script(id) => {
                    let source = runtime.serve_cache(ScriptRequest::Fetch(id))?;
                    // The previous literal ends with the length of the source.
                    let start = expanded.strip_suffix(&blob::encode(&source.len())[..])?.len();
                    expanded.truncate(start);
                    blob::append(&Blob::copy(&[0]), &mut expanded);
                    sources.insert(expanded.len() - 1, source);
                }
            }
        }
        Some(Self { encoded: expanded.freeze(), sources })
    }

    fn restore(&self, arg: &mut Bytes) {
        let offset = arg.as_ptr().addr().wrapping_sub(self.encoded.as_ptr().addr());
        if let Some(source) = self.sources.get(&offset) {
            *arg = source.clone();
        }
    }
}

/// Converts the decoded commands of an envelope, and replaces the placeholders if it was expanded.
pub(crate) fn to_commands(decoded: Vec<Vec<Blob>>, expansion: Option<&Expansion>) -> Vec<Args> {
    let mut commands: Vec<Args> = decoded.into_iter().map(to_args).collect();
    if let Some(expansion) = expansion {
        for arg in commands.iter_mut().flatten() {
            expansion.restore(arg);
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::envelope::{Caller, Payload, ScriptedTransaction};
    use crate::lua::sha1;
    use crate::tests::FixedRuntime;

    const CALLER: Caller = Caller { resp3: false, may_put: true, may_delete: true };

    fn source(byte: u8) -> Bytes {
        vec![byte; SOURCE_BYTES_MIN].into()
    }

    fn command(name: &str, argument: Bytes) -> Vec<Blob> {
        vec![Blob::copy(name.as_bytes()), Blob(argument), Blob::copy(b"0")]
    }

    fn encode(commands: &[Vec<Blob>], omitted: &OmittedScripts) -> Bytes {
        let transaction = ScriptedTransaction { key: None, channels: Vec::new(), commands: commands.to_vec() };
        omitted.encode(&envelope::scripted(CALLER, &transaction))
    }

    #[test]
    fn expansion_shares_the_sources() {
        let runtime = FixedRuntime { scripts: vec![source(b'a'), source(b'b')] };
        let commands = [
            command("EVAL", source(b'a')),
            command("eval", source(b'u')),
            command("set", source(b'a')),
            command("eval_ro", source(b'b')),
            command("eval", source(b'a')),
        ];
        let omitted = OmittedScripts::of(&commands, &runtime);
        assert_eq!(omitted.included_bytes, SOURCE_BYTES_MIN);
        let abbreviated = encode(&commands, &omitted);
        let mut ids: Vec<ScriptId> = runtime.scripts.iter().map(|source| sha1(source)).collect();
        ids.sort_unstable();
        assert_eq!(omitted_scripts(&abbreviated), ids);

        // Release 0.5.0 restores the envelope by concatenating the parts.
        let concatenated =
            envelope::decode_abbreviated(&abbreviated).unwrap().into_iter().flat_map(|part| match part {
                Part::Literal(bytes) => bytes.0,
                Part::Script(id) => runtime.serve_cache(ScriptRequest::Fetch(id)).unwrap(),
            });
        assert_eq!(concatenated.collect::<Bytes>(), encode(&commands, &OmittedScripts::default()));

        let expansion = Expansion::of(&abbreviated, &runtime).unwrap();
        let Some((_, Payload::Scripted(decoded))) = envelope::decode(&expansion.encoded) else { panic!("no scripts") };
        let restored = to_commands(decoded.commands, Some(&expansion));
        assert_eq!(restored, commands.map(to_args));
        assert_eq!([0, 4].map(|index| restored[index][1].as_ptr()), [runtime.scripts[0].as_ptr(); 2]);
        assert!(Expansion::of(&abbreviated, &FixedRuntime::default()).is_none());
    }

    #[test]
    fn small_scripts_are_kept() {
        let small = source(b'a').slice(1..);
        let runtime = FixedRuntime { scripts: vec![small.clone()] };
        let commands = [command("eval", small.clone()), command("eval", small.clone())];
        let omitted = OmittedScripts::of(&commands, &runtime);
        assert_eq!(omitted.included_bytes, 2 * small.len());
        assert!(omitted_scripts(&encode(&commands, &omitted)).is_empty());
    }

    #[test]
    fn format_is_stable() {
        let encoded = envelope::encode_abbreviated(&[Part::Literal(Blob::copy(b"ab")), Part::Script([7; 20])]);
        assert_eq!(encoded, [&b"\x05\x02\x00\x02ab\x01"[..], &[7; 20]].concat());
    }
}
