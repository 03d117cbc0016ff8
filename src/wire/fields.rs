//! Encodes and decodes requests and replies, including their optional fields.
//!
//! Postcard identifies fields by their position, so a released message cannot gain one. A message may instead be
//! followed by a list of tagged fields. A receiver ignores the tags that it does not know, and a missing field has its
//! default value.
//!
//! To add a field, declare it with `#[serde(skip)]` and list it in [`Message::visit`]. A field of an administrative
//! message needs only a name. A field on the request path gets a new tag, which is cheaper. A message that is
//! [`Named`] as a whole needs neither.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use dynamomini_placement::catalog::{Catalog, CatalogChange};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::atomic::BundleReply;
use crate::blob::{self, Blob};
use crate::catalog::{CatalogOutcome, CatalogReply, CatalogRequest};
use crate::consensus::{Applied, Prepared};
use crate::error::ServeError;
use crate::examine::{ExamineReply, ExplainedOutcome};
use crate::layout::{LayoutReply, LayoutRequest, Update};
use crate::named::Named;
use crate::relay::Payload;
use crate::rpc::{Reply, Request, Traced};

/// The tags of the optional fields. A tag is never reused, so the gaps stay.
const SUBMISSION_FORWARDED: u16 = 1;
const PREPARE_ATTEMPTS: u16 = 2;
const PROMISE_FORWARDED: u16 = 3;
const ACCEPT_FORWARDED: u16 = 4;
const PUT_ATTEMPT: u16 = 5;
const CATALOG_QUOTAS: u16 = 6;
const SETTINGS_MAX_KEYS: u16 = 7;
const SETTINGS_MAX_BYTES: u16 = 8;
const SETTINGS_EVICTION: u16 = 9;
const NAMESPACE_QUOTA: u16 = 10;
const NAMESPACE_USAGE: u16 = 11;
const SETTINGS_ATOMIC: u16 = 12;
const NAMESPACE_ATOMIC: u16 = 13;
const DETAILS_RESTORES: u16 = 14;
const ERROR_CODES: u16 = 15;
const CONNECT_FAILURE_CAUSE: u16 = 16;
const DETAILS_TIGHT_QUOTAS: u16 = 17;
const PAGE_KEYS_ONLY: u16 = 18;
const CATALOG_KEYSPACE_EVENTS: u16 = 31;
const CATALOG_OUT_OF_DATE: u16 = 40;
const DETAILS_OUT_OF_DATE: u16 = 41;
const DETAILS_MEMORY_LASTS: u16 = 42;
const DETAILS_HELD_JOINS: u16 = 47;
const DETAILS_CACHE_KEYS: u16 = 48;
const PREPARE_KNOWN_VALUES: u16 = 50;
const BUNDLE_OUTPUT_MAX: u16 = 51;
const SUBMISSION_KNOWN_VALUES: u16 = 52;
const DETAILS_LINKS: u16 = 53;
const KEY_REDIS_ARGUMENTS: u16 = 54;
const DETAILS_CLIENT_CERTIFICATES: u16 = 55;
const BUNDLE_TERM: u16 = 56;
const ACCEPT_DELTA: u16 = 57;
const GET_SLOPPY: u16 = 70;
/// The tag of all fields that are identified by a name.
const NAMED: u16 = 71;
const PAGES_WITH_VALUES: u16 = 80;
const CHANGES_NO_WAIT: u16 = 90;
const CHANGES_BACKLOG: u16 = 91;
const BUNDLE_CHAIN: u16 = 92;

/// An optional field with a value other than its default.
#[derive(Debug, Serialize, Deserialize)]
struct Field {
    tag: u16,
    /// The index of the item that the field belongs to, if the message is a batch.
    item: usize,
    value: Blob,
}

/// The optional fields of a message that is being encoded or decoded.
#[derive(Debug)]
pub struct Fields {
    list: Vec<Field>,
    is_decoding: bool,
}

impl Fields {
    /// Copies one field from the message to the list, or from the list to the message.
    fn field<T>(&mut self, tag: u16, item: usize, value: &mut T) -> Result<(), postcard::Error>
    where
        T: Default + PartialEq + Serialize + DeserializeOwned,
    {
        if !self.is_decoding {
            self.list.extend((*value != T::default()).then(|| Field { tag, item, value: blob::encode(value) }));
        } else if let Ok(index) = self.list.binary_search_by_key(&(tag, item), |field| (field.tag, field.item)) {
            *value = blob::decode(&self.list[index].value.0)?;
        }
        Ok(())
    }

    /// Like [`Self::field`], for a field that has a name instead of a tag. The value is [`Named`], so it can gain fields.
    fn named<T>(&mut self, name: &str, value: &mut T) -> Result<(), postcard::Error>
    where
        T: Default + PartialEq + Serialize + DeserializeOwned,
    {
        if !self.is_decoding {
            if *value != T::default() {
                self.list.push(Field { tag: NAMED, item: 0, value: blob::encode(&(name, Named(&*value))) });
            }
            return Ok(());
        }
        for field in self.list.iter().filter(|field| field.tag == NAMED) {
            let (received, rest): (String, _) = blob::decode_prefix(&field.value.0)?;
            if received == name {
                *value = blob::decode::<Named<T>>(&rest)?.0;
            }
        }
        Ok(())
    }

    /// Copies the codes of an error.
    fn error(&mut self, item: usize, error: &mut ServeError) -> Result<(), postcard::Error> {
        if !self.is_decoding {
            return self.field(ERROR_CODES, item, &mut error.codes());
        }
        // A later release may send a code that this one cannot decode. The error is still valid without it.
        let mut codes = Vec::new();
        if self.field(ERROR_CODES, item, &mut codes).is_ok() {
            error.set_codes(&codes);
        }
        Ok(())
    }

    /// Copies the codes of the errors in a batch.
    fn outcomes<T>(&mut self, outcomes: &mut [Result<T, ServeError>]) -> Result<(), postcard::Error> {
        for (item, outcome) in outcomes.iter_mut().enumerate() {
            if let Err(error) = outcome {
                self.error(item, error)?;
            }
        }
        Ok(())
    }

    /// Copies the optional fields of a catalog. The catalog may be shared, in which case it is cloned.
    fn catalog(&mut self, catalog: &mut Arc<Catalog>) -> Result<(), postcard::Error> {
        let catalog = Arc::make_mut(catalog);
        self.field(CATALOG_QUOTAS, 0, &mut catalog.quotas)?;
        self.field(CATALOG_KEYSPACE_EVENTS, 0, &mut catalog.keyspace_events)?;
        self.field(CATALOG_OUT_OF_DATE, 0, &mut catalog.out_of_date)?;
        self.named("choices", &mut catalog.choices)?;
        self.named("users", &mut catalog.users)?;
        self.named("redis_routes", &mut catalog.redis_routes)?;
        self.named("last_backup", &mut catalog.last_backup)
    }
}

/// A request or a reply.
pub trait Message: Serialize + DeserializeOwned {
    /// Passes each optional field of the message to `fields`.
    ///
    /// # Errors
    /// Fails if a received field is malformed.
    fn visit(&mut self, fields: &mut Fields) -> Result<(), postcard::Error>;
}

impl Message for Traced {
    fn visit(&mut self, fields: &mut Fields) -> Result<(), postcard::Error> {
        match &mut self.request {
            Request::Submit(submission) => {
                fields.field(SUBMISSION_FORWARDED, 0, &mut submission.forwarded)?;
                fields.field(SUBMISSION_KNOWN_VALUES, 0, &mut submission.known_values)
            }
            Request::Prepare(prepare) => {
                fields.field(PREPARE_ATTEMPTS, 0, &mut prepare.attempts)?;
                fields.field(PREPARE_KNOWN_VALUES, 0, &mut prepare.known_values)
            }
            Request::Bundle(bundle) => {
                fields.field(BUNDLE_OUTPUT_MAX, 0, &mut bundle.output_max)?;
                fields.field(BUNDLE_CHAIN, 0, &mut bundle.chain)?;
                fields.field(BUNDLE_TERM, 0, &mut bundle.term)
            }
            Request::Changes(changes) => fields.field(CHANGES_NO_WAIT, 0, &mut changes.no_wait),
            Request::Get(get) => fields.field(GET_SLOPPY, 0, &mut get.sloppy),
            Request::FetchLivePage(page) => fields.field(PAGE_KEYS_ONLY, 0, &mut page.keys_only),
            Request::FetchPages(pages) => fields.field(PAGES_WITH_VALUES, 0, &mut pages.with_values),
            Request::Accept(items) => items.iter_mut().enumerate().try_for_each(|(item, (_, accept))| {
                fields.field(ACCEPT_FORWARDED, item, &mut accept.forwarded)?;
                fields.field(ACCEPT_DELTA, item, &mut accept.delta)
            }),
            Request::Relay(relay) => {
                relay.items.iter_mut().enumerate().try_for_each(|(item, (_, relayed))| match &mut relayed.payload {
                    Payload::Proposal(accept) => fields.field(ACCEPT_FORWARDED, item, &mut accept.forwarded),
                    Payload::Write(_) => Ok(()),
                })
            }
            Request::Layout(
                LayoutRequest::Sync(Update { catalog: Some(catalog), .. })
                | LayoutRequest::AcceptWithCatalog { catalog, .. },
            ) => fields.catalog(catalog),
            Request::Catalog(CatalogRequest::Change(
                CatalogChange::CreateNamespace { settings, .. } | CatalogChange::AlterNamespace { settings, .. },
            )) => {
                fields.field(SETTINGS_MAX_KEYS, 0, &mut settings.max_keys)?;
                fields.field(SETTINGS_MAX_BYTES, 0, &mut settings.max_bytes)?;
                fields.field(SETTINGS_ATOMIC, 0, &mut settings.atomic)?;
                fields.named("force", &mut settings.force)?;
                fields.named("groups", &mut settings.groups)?;
                fields.field(SETTINGS_EVICTION, 0, &mut settings.eviction)
            }
            request => request.as_write_mut().map_or(Ok(()), |put| fields.field(PUT_ATTEMPT, 0, &mut put.attempt)),
        }
    }
}

impl Message for Reply {
    fn visit(&mut self, fields: &mut Fields) -> Result<(), postcard::Error> {
        match self {
            Self::Prepared(Prepared::Promised(promise) | Prepared::PromisedKnown(promise)) => {
                fields.field(PROMISE_FORWARDED, 0, &mut promise.forwarded)
            }
            Self::Layout(
                LayoutReply::Synced { update: Update { catalog: Some(catalog), .. }, .. }
                | LayoutReply::PreparedWithCatalog { accepted: Some(catalog), .. },
            )
            | Self::Catalog(CatalogReply::Show(catalog) | CatalogReply::Changed(CatalogOutcome { catalog, .. })) => {
                fields.catalog(catalog)
            }
            Self::Changes(changes) => fields.field(CHANGES_BACKLOG, 0, &mut changes.backlog),
            Self::View(_, catalog) => {
                fields.named("revoked_nodes", &mut catalog.revoked_nodes)?;
                fields.named("grouped", &mut catalog.grouped)
            }
            Self::Checkpoint(seen) => {
                fields.named("redis_mapping", &mut seen.redis_mapping)?;
                fields.named("lacks_redis_mapping", &mut seen.lacks_redis_mapping)
            }
            Self::Catalog(CatalogReply::Namespaces(report)) => {
                fields.named("redis_databases", &mut report.redis_databases)?;
                fields.named("lacks_redis_mapping", &mut report.lacks_redis_mapping)?;
                report.namespaces.iter_mut().enumerate().try_for_each(|(item, info)| {
                    fields.field(NAMESPACE_QUOTA, item, &mut info.quota)?;
                    fields.field(NAMESPACE_ATOMIC, item, &mut info.is_atomic)?;
                    fields.field(NAMESPACE_USAGE, item, &mut info.usage)
                })
            }
            Self::Examined(ExamineReply::Node(report)) => {
                for (item, peer) in report.peers.iter_mut().enumerate() {
                    if let Some(failure) = &mut peer.connect_failure {
                        fields.field(CONNECT_FAILURE_CAUSE, item, &mut failure.cause)?;
                    }
                }
                Ok(())
            }
            Self::Examined(ExamineReply::Details(details)) => {
                fields.field(DETAILS_RESTORES, 0, &mut details.restores)?;
                fields.field(DETAILS_OUT_OF_DATE, 0, &mut details.out_of_date)?;
                fields.field(DETAILS_MEMORY_LASTS, 0, &mut details.memory_lasts_ms)?;
                fields.field(DETAILS_CACHE_KEYS, 0, &mut details.cache_keys_in_shortage)?;
                fields.field(DETAILS_LINKS, 0, &mut details.links)?;
                fields.field(DETAILS_CLIENT_CERTIFICATES, 0, &mut details.client_certificates)?;
                fields.field(DETAILS_HELD_JOINS, 0, &mut details.held_joins)?;
                fields.field(DETAILS_TIGHT_QUOTAS, 0, &mut details.tight_quotas)
            }
            Self::Examined(ExamineReply::Hour(intervals)) => {
                let mut requests: Vec<_> = intervals.iter().map(|interval| interval.requests).collect();
                fields.named("requests", &mut requests)?;
                for (interval, requests) in intervals.iter_mut().zip(requests) {
                    interval.requests = requests;
                }
                Ok(())
            }
            Self::Examined(ExamineReply::Key(state)) => {
                fields.field(KEY_REDIS_ARGUMENTS, 0, &mut state.redis_arguments)
            }
            Self::Error(error) => fields.error(0, error),
            Self::Put(outcomes) => fields.outcomes(outcomes),
            Self::Get(outcomes) => fields.outcomes(outcomes),
            Self::Apply(outcomes) => fields.outcomes(outcomes),
            Self::Fetch(outcomes) => fields.outcomes(outcomes),
            Self::Replaced(outcomes) => fields.outcomes(outcomes),
            Self::Votes(outcomes) => fields.outcomes(outcomes),
            Self::Relayed(outcomes) => fields.outcomes(outcomes),
            Self::Applied(Applied::Replies { replies, .. }) => fields.outcomes(replies),
            Self::Bundle(BundleReply::Done(outcomes)) => fields.outcomes(outcomes),
            Self::Bundle(BundleReply::Ended(waits)) => {
                waits.iter_mut().enumerate().try_for_each(|(item, wait)| match &mut wait.outcome {
                    Some(Err(error)) => fields.error(item, error),
                    _ => Ok(()),
                })
            }
            Self::Examined(ExamineReply::Explained(explained)) => match &mut explained.outcome {
                ExplainedOutcome::Get(outcomes) => fields.outcomes(outcomes),
                ExplainedOutcome::Put(outcomes) => fields.outcomes(outcomes),
                ExplainedOutcome::Failed(error) => fields.error(0, error),
            },
            _ => Ok(()),
        }
    }
}

/// Returns the bytes that must follow a message. They are usually empty. The message is not changed.
pub fn trailer(message: &mut impl Message) -> Bytes {
    let mut fields = Fields { list: Vec::new(), is_decoding: false };
    if message.visit(&mut fields).is_err() {
        return Bytes::new();
    }
    if fields.list.is_empty() { Bytes::new() } else { blob::encode(&fields.list).0 }
}

// The following functions are not generic, so the large codecs of requests and replies are compiled only in this crate.

impl Traced {
    /// Appends the request to a frame, without its optional fields.
    pub fn append_to(&self, frame: &mut BytesMut) {
        blob::append(self, frame);
    }

    /// Decodes a request with its optional fields.
    ///
    /// # Errors
    /// Fails unless the frame contains exactly one request.
    pub fn decode(frame: &Bytes) -> Result<Self, postcard::Error> {
        decode(frame)
    }
}

impl Reply {
    /// Appends the reply to a frame, without its optional fields.
    pub fn append_to(&self, frame: &mut BytesMut) {
        blob::append(self, frame);
    }

    /// Decodes a reply with its optional fields.
    ///
    /// # Errors
    /// Fails unless the frame contains exactly one reply.
    pub fn decode(frame: &Bytes) -> Result<Self, postcard::Error> {
        decode(frame)
    }
}

/// Decodes a message with its optional fields. Its blobs are slices of the frame.
///
/// # Errors
/// Fails unless the frame contains exactly one message of this type.
pub fn decode<T: Message>(frame: &Bytes) -> Result<T, postcard::Error> {
    let (mut message, trailer): (T, _) = blob::decode_prefix(frame)?;
    if !trailer.is_empty() {
        let mut list: Vec<Field> = blob::decode(&trailer)?;
        list.sort_by_key(|field| (field.tag, field.item));
        message.visit(&mut Fields { list, is_decoding: true })?;
    }
    Ok(message)
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::{Bucket, NodeName, Partitions, TraceId};
    use dynamomini_model::version::{Ballot, RequestId};

    use super::*;
    use crate::consensus::{Accept, Attempt, AttemptInfo};
    use crate::error::{ErrorCode, QuorumError, Reason, Verb};
    use crate::golden::hex;
    use crate::rpc::{LivePageRequest, PageRequest, StorageKeyRef};

    /// Returns two proposals, the second of which has the given attempt number as an optional field.
    fn proposals(number: Option<u8>) -> Traced {
        let accept = |number: Option<u8>| {
            let attempts = |number| vec![Attempt { id: RequestId { client: 5, sequence: 6 }, number }];
            let forwarded =
                number.map(|number| Box::new(AttemptInfo { attempts: attempts(number), replies: Vec::new() }));
            let key = StorageKeyRef { bucket: Bucket(1), key: Blob::copy(b"k") };
            let record = Blob::copy(b"r");
            (TraceId::NONE, Accept { key, record, base: Ballot::NONE, unprepared: None, forwarded, delta: None })
        };
        Traced::untraced(Request::Accept(vec![accept(None), accept(number)]))
    }

    fn frame(message: &impl Message, trailer: &[u8]) -> Bytes {
        [&blob::encode(message)[..], trailer].concat().into()
    }

    #[test]
    fn fields_follow_the_message() {
        let mut message = proposals(Some(7));
        let fields = trailer(&mut message);
        assert_eq!(decode::<Traced>(&frame(&message, &fields)).unwrap(), proposals(Some(7)));
        assert_eq!(decode::<Traced>(&frame(&message, &[])).unwrap(), proposals(None));
        assert!(trailer(&mut proposals(None)).is_empty());
    }

    #[test]
    fn keys_only_is_an_optional_field() {
        let request = |keys_only| {
            let partition = Partitions::new(16).unwrap().nth(0);
            let page = PageRequest { partition, prefix: Blob::copy(b"p"), after: None, limit: 1 };
            let request = LivePageRequest { page, wall_ms: 1, with_deletes: false, keys_only };
            Traced::untraced(Request::FetchLivePage(request))
        };
        let mut message = request(true);
        let trailer = trailer(&mut message);
        assert_eq!(trailer[..], [1, 18, 0, 1, 1]);
        assert_eq!(decode::<Traced>(&frame(&message, &trailer)).unwrap(), message);
        assert_eq!(hex(&message), hex(&request(false)), "a peer that ignores the field sees a request for records");
    }

    #[test]
    fn error_codes_override_the_text() {
        let reworded = Reason { text: "no space".into(), code: Some(ErrorCode::StoreFull) };
        let misleading = Reason::from("the key 'the store is full' is locked");
        let node = NodeName::new("n").unwrap();
        let missing = vec![(node.clone(), reworded.clone()), (node, misleading.clone())];
        let quorum = QuorumError { verb: Verb::Write, needed: 2, got: vec![], missing, may_appear: false, trace: None };
        let mut reply = Reply::Apply(vec![
            Ok(()),
            Err(ServeError::Uncertain(reworded)),
            Err(ServeError::Unavailable(misleading)),
            Err(ServeError::Quorum(Box::new(quorum))),
        ]);
        let trailer = trailer(&mut reply);
        assert_eq!(decode::<Reply>(&frame(&reply, &trailer)).unwrap(), reply);
    }

    #[test]
    fn missing_or_unknown_error_code_is_derived() {
        let mut reply = Reply::Error(ServeError::over_quota("x"));
        assert_eq!(trailer(&mut reply)[..], [1, 15, 0, 3, 1, 1, 3]);
        for trailer in [&[][..], &[1, 15, 0, 3, 1, 1, 99]] {
            assert_eq!(decode::<Reply>(&frame(&reply, trailer)).unwrap(), reply);
        }
    }

    #[test]
    fn named_fields_are_found_by_name() {
        let mut fields = Fields { list: Vec::new(), is_decoding: false };
        fields.named("unknown", &mut "x".to_owned()).unwrap();
        fields.named("count", &mut 7_u64).unwrap();
        fields.named("missing", &mut 0_u64).unwrap();
        assert_eq!(fields.list.len(), 2, "a default is not sent");

        fields.is_decoding = true;
        for (name, expected) in [("count", 7), ("missing", 0)] {
            let mut value = 0_u64;
            fields.named(name, &mut value).unwrap();
            assert_eq!(value, expected);
        }
        assert!(fields.named("unknown", &mut 0_u64).is_err(), "a value of another type is rejected");
    }

    #[test]
    fn trailer_encoding_is_stable() {
        assert_eq!(trailer(&mut proposals(Some(7)))[..], [1, 4, 1, 6, 1, 1, 5, 6, 7, 0]);
    }

    #[test]
    fn unknown_fields_are_ignored_and_malformed_ones_rejected() {
        let with_field = |tag| {
            let trailer = blob::encode(&vec![Field { tag, item: 0, value: Blob::copy(b"\xff") }]);
            decode::<Traced>(&frame(&proposals(None), &trailer))
        };
        assert_eq!(with_field(999).unwrap(), proposals(None));
        assert!(with_field(ACCEPT_FORWARDED).is_err());
        assert!(decode::<Traced>(&frame(&proposals(None), b"\x05")).is_err());
    }
}
