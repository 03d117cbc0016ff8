//! Converts the keys of a Redis dump to writes, and records everything that the conversion skips or changes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::BufRead;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use dynamomini_client::CausalContext;
use dynamomini_collections::Value;
use dynamomini_collections::rdb::{DumpKey, DumpValue, ExpiringField, Item, Parser, RdbError, hash_expiry};

use crate::batch::{BatchEntry, EntrySource, KeyWrites, TimedValue, too_large};
use crate::limits;
use crate::paged::LargeCollection;

/// The parts of a dump that were not converted to writes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DumpOmissions {
    /// The number of keys in each database other than the selected one.
    pub other_databases: BTreeMap<u64, u64>,
    /// The number of hash fields that had expired.
    pub expired_fields: u64,
    /// The kinds of server state in the dump other than keys, such as "function libraries".
    pub other_state: BTreeSet<&'static str>,
}

/// The number of [`GeospatialKeys`] whose names are kept.
const EXAMPLES_MAX: usize = 20;

/// The sorted sets of a dump that may be geospatial indexes, for which there are no commands.
#[derive(Debug, Default)]
pub struct GeospatialKeys {
    pub count: u64,
    /// The first of the keys.
    pub examples: Vec<Bytes>,
}

impl GeospatialKeys {
    /// Adds a key if all its scores could be geohashes. A dump does not mark an index, and timestamps in microseconds
    /// look the same.
    fn note(&mut self, key: &Bytes, value: &Value) {
        // A geohash is an integer of 52 bits. The lower bound excludes counters and timestamps in milliseconds, and
        // only a part of the Southern Ocean.
        let geohashes = (1_u64 << 44) as f64..(1_u64 << 52) as f64;
        if let Value::SortedSet(members) = value
            && !members.is_empty()
            && members.iter().all(|(score, _)| geohashes.contains(score) && score.fract() == 0.0)
        {
            self.count += 1;
            if self.examples.len() < EXAMPLES_MAX {
                self.examples.push(key.clone());
            }
        }
    }
}

/// Reads the keys of a Redis dump, one database at a time.
pub(super) struct DumpEntries {
    parser: Parser,
    name: String,
    /// The only database to read, or `None` for all of them.
    selected: Option<u64>,
    /// The database whose keys are being returned.
    pub(super) database: u64,
    /// The database that follows, once the keys of the current one have ended.
    next_database: Option<u64>,
    /// The number of keys returned so far.
    count: u64,
    pub(super) omissions: DumpOmissions,
    pub(super) geospatial: GeospatialKeys,
}

impl DumpEntries {
    /// Reads the dump's header. `name` identifies the input in error messages.
    pub(super) fn new(mut input: Box<dyn BufRead>, name: String, selected: Option<u64>) -> anyhow::Result<Self> {
        let chunks = std::iter::from_fn(move || match input.fill_buf().map(Bytes::copy_from_slice) {
            Ok(chunk) => {
                input.consume(chunk.len());
                (!chunk.is_empty()).then_some(Ok(chunk))
            }
            Err(error) => Some(Err(RdbError::Input(error.to_string()))),
        });
        let parser = Parser::new(Box::new(chunks)).with_context(|| format!("failed to read {name}"))?;
        Ok(Self {
            parser,
            name,
            selected,
            database: selected.unwrap_or(0),
            next_database: None,
            count: 0,
            omissions: DumpOmissions::default(),
            geospatial: GeospatialKeys::default(),
        })
    }

    /// Sets whether collections that exceed the limits of one value are read, instead of being skipped.
    pub(super) fn allow_large_collections(&mut self, is_allowed: bool) {
        self.parser.set_entry_limit(if is_allowed { limits::LARGE_ENTRY_MAX } else { limits::RDB_ENTRY_MAX as u64 });
    }

    /// Continues with the next database. Returns false at the end of the dump.
    pub(super) fn advance(&mut self) -> bool {
        let Some(next) = self.next_database.take() else { return false };
        self.database = next;
        true
    }

    fn entry(&mut self, DumpKey { key, value, mut expires_at, .. }: DumpKey, now_ms: u64) -> BatchEntry {
        let mut warning = None;
        let value = match value {
            _ if expires_at.is_some_and(|time| time <= now_ms) => Ok(None),
            DumpValue::Value(value) => {
                self.geospatial.note(&key, &value);
                Ok(Some(value))
            }
            DumpValue::ExpiringHash(mut fields) => {
                let count = fields.len();
                fields.retain(|field| field.expires_at.is_none_or(|time| time > now_ms));
                self.omissions.expired_fields += (count - fields.len()) as u64;
                expires_at = hash_expiry(&fields, expires_at);
                warning = outliving_fields_warning(&fields, expires_at);
                Ok(Some(Value::Hash(fields.into_iter().map(|field| (field.name, field.value)).collect())))
            }
            DumpValue::Unsupported(kind) => Err(format!("the value is {kind}, which is not supported")),
            DumpValue::InvalidStream(error) => Err(error.to_string()),
            DumpValue::TooLarge => Err(format!("the value {}", too_large())),
        };

        let ttl = expires_at.map(|time| Duration::from_millis(time.saturating_sub(now_ms)));
        let name = String::from_utf8_lossy(&key).into_owned();
        let mut large = None;
        let writes = value.and_then(|value| {
            // Like Redis, treat a collection without members as a missing key.
            let value = value.filter(|value| !value.is_empty());
            let encoded = value.as_ref().map(Value::encode).transpose().map_err(|error| {
                large = value.map(|value| LargeCollection { key: key.clone(), value, ttl });
                error.to_string()
            });
            let values = encoded?.map(|value| TimedValue { value, ttl });
            Ok(KeyWrites { key, context: CausalContext::default(), values: values.into_iter().collect() })
        });
        self.count += 1;
        BatchEntry { number: self.count, name, writes, warning, large }
    }
}

/// Returns a warning if Redis would have expired some fields before the hash itself. DynamoMini expires only whole
/// keys, so these fields will live longer than they would in Redis.
fn outliving_fields_warning(fields: &[ExpiringField], key_expiry: Option<u64>) -> Option<String> {
    let expires_early =
        |field: &&ExpiringField| field.expires_at.is_some_and(|time| time < key_expiry.unwrap_or(u64::MAX));
    let count = fields.iter().filter(expires_early).count();
    (count > 0)
        .then(|| format!("dropped the expiry time of {count} of {} fields; only whole keys expire", fields.len()))
}

impl EntrySource for DumpEntries {
    fn next(&mut self, now_ms: u64) -> anyhow::Result<Option<BatchEntry>> {
        while self.next_database.is_none()
            && let Some(item) = self.parser.next_item().with_context(|| format!("failed to read {}", self.name))?
        {
            match item {
                Item::Key(key) if key.database == self.database => return Ok(Some(self.entry(key, now_ms))),
                Item::Key(key) => {
                    let databases = &mut self.omissions.other_databases;
                    *databases.entry(key.database).or_default() += 1;
                    let max = limits::RDB_DATABASES_MAX;
                    anyhow::ensure!(databases.len() <= max, "{} has more than {max} databases", self.name);
                }
                Item::Database(number) if self.selected.is_none() && number != self.database => {
                    self.next_database = Some(number);
                }
                Item::Database(_) => {}
                Item::Other(kind) => drop(self.omissions.other_state.insert(kind)),
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_collections::rdb::testing::{REDIS_8, VALKEY_9};

    use super::*;

    /// The script `collections/rdb/fixtures/create` uses an early and a late expiry time. This time lies between the two.
    const NOW_MS: u64 = 4_500_000_000_000;
    const REMAINING: Option<Duration> = Some(Duration::from_millis(500_000_000_000));

    fn read(dump: &'static [u8], database: u64) -> (BTreeMap<String, BatchEntry>, DumpOmissions) {
        let mut source = DumpEntries::new(Box::new(dump), "dump.rdb".to_owned(), Some(database)).unwrap();
        let entries = std::iter::from_fn(|| source.next(NOW_MS).unwrap()).map(|entry| (entry.name.clone(), entry));
        (entries.collect(), source.omissions)
    }

    /// Returns an entry's value and TTL, or `None` if the key has expired.
    fn value(entry: &BatchEntry) -> Option<(Value, Option<Duration>)> {
        let TimedValue { value, ttl } = entry.writes.as_ref().unwrap().values.first()?;
        Some((Value::decode(value).unwrap(), *ttl))
    }

    #[test]
    fn reads_dumps_of_redis_8_and_valkey_9() {
        for dump in [REDIS_8, VALKEY_9] {
            let (entries, omissions) = read(dump, 0);
            let lasting = |value| Some((value, None));
            assert_eq!(value(&entries["text"]), lasting(Value::String("hello".into())));
            assert_eq!(value(&entries["numbers"]), lasting(Value::Set(vec!["1".into(), "70000".into()])));
            let scores = vec![(f64::NEG_INFINITY, "b".into()), (1.5, "a".into())];
            assert_eq!(value(&entries["scores"]), lasting(Value::SortedSet(scores)));
            assert_eq!(value(&entries["list"]), lasting(Value::List(vec!["x".repeat(16_378).into(), "last".into()])));
            assert_eq!(value(&entries["expired"]), None);
            assert_eq!(value(&entries["stream"]).unwrap().0.name(), "stream");
            assert_eq!(omissions.other_databases, [(3, 1)].into());
            assert_eq!(omissions.other_state, ["function libraries"].into());
            assert_eq!(read(dump, 3).0.into_keys().collect::<Vec<_>>(), ["other"]);
        }
        let (entries, _) = read(REDIS_8, 0);
        for (key, kind) in [("array", "an array"), ("ring", "an array"), ("vectors", "the module type vectorset")] {
            assert!(entries[key].writes.as_ref().unwrap_err().contains(kind), "{key}");
        }
    }

    #[test]
    fn notes_possible_geospatial_indexes() {
        // The score that `GEOADD` gives to Palermo.
        const GEOHASH: f64 = 3_479_099_956_230_698.0;
        let mut keys = GeospatialKeys::default();
        for (key, score) in [("places", GEOHASH), ("ranks", 7.0), ("millis", 1.8e12), ("fraction", GEOHASH - 0.5)] {
            keys.note(&key.into(), &Value::SortedSet(vec![(score, "a".into()), (GEOHASH, "b".into())]));
        }
        assert_eq!((keys.count, keys.examples), (1, vec![Bytes::from("places")]));
    }

    #[test]
    fn omits_expired_fields_and_reports_dropped_expiry_times() {
        for dump in [REDIS_8, VALKEY_9] {
            let (entries, omissions) = read(dump, 0);
            for key in ["small", "large"] {
                let Some((Value::Hash(fields), None)) = value(&entries[key]) else { panic!("{key} is not a hash") };
                let names: BTreeSet<&[u8]> = fields.iter().map(|(name, _)| &name[..]).collect();
                assert_eq!(names, [&b"keep"[..], b"later"].into());
                assert!(entries[key].warning.as_ref().unwrap().starts_with("dropped the expiry time of 1 of 2 fields"));
            }
            assert_eq!(value(&entries["all-gone"]), None);
            // If all fields expire at the same time, a TTL on the whole key has the same effect, so there is no
            // warning.
            assert_eq!((value(&entries["all-later"]).unwrap().1, &entries["all-later"].warning), (REMAINING, &None));
            assert_eq!(omissions.expired_fields, 3);
        }
    }
}
