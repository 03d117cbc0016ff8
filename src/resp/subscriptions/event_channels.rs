//! The channels of keyspace events. A message on such a channel needs the grants for the key that it reports, whether a
//! sequencer or a client has published it.

use std::sync::Arc;

use dynamomini_commands::args::integer;
use dynamomini_model::event_flags::EventFlag;
use dynamomini_model::types::Namespace;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::pubsub::{ChannelKind, KeyEvent, Message};

use crate::databases::Databases;

/// The start of the channels that are named after a key, and carry the name of the event.
const KEYSPACE: &str = "__keyspace@";
/// The start of the channels that are named after an event, and carry the key.
const KEYEVENT: &str = "__keyevent@";
pub(crate) const EVENT_PREFIXES: [&str; 2] = [KEYSPACE, KEYEVENT];

/// Checks whether a channel is reserved for keyspace events, or whether a pattern matches only such channels.
pub(crate) fn is_event_channel(name: &[u8]) -> bool {
    EVENT_PREFIXES.iter().any(|prefix| name.starts_with(prefix.as_bytes()))
}

/// The listener's mapping of databases and prefixes to namespaces.
#[derive(Debug)]
pub(crate) struct EventChannels {
    pub(crate) databases: Arc<Databases>,
    pub(crate) prefixes: Vec<(String, Namespace)>,
}

impl EventChannels {
    fn namespace(&self, database: usize, key: &[u8]) -> Option<&Namespace> {
        let selected = self.databases.all().get(database)?;
        let route = self.prefixes.iter().find(|(prefix, _)| key.starts_with(prefix.as_bytes()));
        Some(route.map_or(selected, |(_, namespace)| namespace))
    }

    /// Returns the messages of an event. There are none if this listener's clients cannot reach the key. A key that only
    /// its prefix routes to the namespace is in every database, and is reported for database 0.
    pub(super) fn messages(&self, namespace: &str, event: &KeyEvent) -> [Option<Message>; 2] {
        let database = self.databases.all().iter().position(|one| one.as_str() == namespace).unwrap_or(0);
        let is_reachable = self.namespace(database, &event.key).is_some_and(|found| found.as_str() == namespace);
        let message = |flag, prefix: &str, suffix: &[u8], payload: &[u8]| {
            (is_reachable && event.flags.contains(flag)).then(|| Message {
                kind: ChannelKind::Plain,
                channel: Blob([format!("{prefix}{database}__:").as_bytes(), suffix].concat().into()),
                payload: Blob::copy(payload),
            })
        };
        let name = event.name.as_bytes();
        [
            message(EventFlag::KeyspaceChannel, KEYSPACE, &event.key[..], name),
            message(EventFlag::KeyeventChannel, KEYEVENT, name, &event.key[..]),
        ]
    }

    /// Returns the key that a message reports, with its namespace, or `None` if the channel is not reserved. If the name of
    /// a reserved channel is malformed, the name itself counts as the key, as it does for any other channel.
    pub(crate) fn subject<'a>(&self, channel: &'a [u8], payload: &'a [u8]) -> Option<(&Namespace, &'a [u8])> {
        let rest = EVENT_PREFIXES.iter().find_map(|prefix| channel.strip_prefix(prefix.as_bytes()))?;
        let parse = || {
            let (number, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'_')?);
            let suffix = rest.strip_prefix(b"__:")?;
            let key = if channel.starts_with(KEYSPACE.as_bytes()) { suffix } else { payload };
            Some((self.namespace(usize::try_from(integer(number).ok()?).ok()?, key)?, key))
        };
        parse().or_else(|| Some((self.namespace(0, channel)?, channel)))
    }
}
