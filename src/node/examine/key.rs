//! What this node holds of one key.

use crate::base::Base;
use crate::record;
use crate::replica::hint_record;
use crate::replica::places::Owners;
use crate::replica::places::Places;
use crate::store::Slot;
use crate::types::Namespace;
use crate::version::Version;
use crate::wire::examine::{HeldVersion, KeyContent, KeyState};
use crate::wire::rpc::{self, ServeError};
use crate::wire::sync::TreeId;

/// Reads it, and looks whether somebody else lacks it as far as this node knows.
pub(super) async fn state(base: &Base, namespace: &Namespace, key: &[u8]) -> Result<KeyState, ServeError> {
    rpc::check_key(key)?;
    let view = base.view();
    let copies =
        view.copies(namespace).ok_or_else(|| ServeError::Invalid(format!("there is no namespace {namespace}")))?;
    let slot = base.places.of(namespace, key).slot;
    let (_, partition) = view.place(namespace, key);
    let owners = Owners::of(&view, TreeId { partition, copies }).all();

    // A hint is for this key, or stands for all that its bucket holds.
    let mut slots = vec![slot.clone()];
    for owner in &owners {
        slots.extend(hint_record::either(*owner, &slot));
    }
    let mut stored = base.replica.fetch(slots).await?.into_iter();

    let record = stored.next().flatten();
    let hints: Vec<bool> = stored.map(|hint| hint.is_some()).collect();
    let hinted = owners.iter().zip(hints.chunks(2)).filter(|(_, hints)| hints.contains(&true));
    let hints = match record {
        Some(_) => hinted.map(|(owner, _)| view.name_of(*owner)).collect(),
        // A bucket hint says nothing of what is not here.
        None => Vec::new(),
    };

    Ok(KeyState { held: held(&base.places, &slot, record), hints, wall_ms: base.env.wall_ms() })
}

fn held(places: &Places, slot: &Slot, record: Option<bytes::Bytes>) -> KeyContent {
    let Some(record) = record else { return KeyContent::Nothing };
    match record::decode(places.hash(), &slot.key, &record) {
        Err(error) => KeyContent::Unreadable(error.to_string()),
        Ok(state) => KeyContent::Record {
            digest: record::digest(&record).unwrap_or(0),
            versions: state.versions().iter().map(version).collect(),
        },
    }
}

fn version(version: &Version) -> HeldVersion {
    HeldVersion {
        dot: version.dot,
        stamp: version.stamp,
        expires_at: version.expires_at,
        bytes: version.value.as_ref().map(|value| u64::try_from(value.len()).unwrap_or(u64::MAX)),
    }
}
