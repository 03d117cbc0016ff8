//! The format in which a read-modify-write command travels to an owner of its key.
//!
//! Nodes of different versions exchange this format, so it must not change. A command is the postcard encoding of a
//! [`Header`], followed by each argument as a postcard byte string. The owner encodes the reply as RESP, in the
//! client's protocol version. The listener passes that reply on to the client without parsing it.
//!
//! A transaction is a [`Header`] followed by the list of its commands, and its reply is a [`TransactionReply`]. If
//! the commands include a script, the header is followed by a [`ScriptedTransaction`], and the reply is a
//! [`ScriptedReply`].
//!
//! A series of pipelined commands has the layout of a transaction, and its reply is a [`SeriesReply`]. Like any
//! envelope, it gets a RESP error and has no effect if the owner does not know its header.
//!
//! An [abbreviation](crate::abbreviation) is a [`Header`] followed by the list of the [`Part`]s of another envelope.

use std::borrow::Cow;

use bytes::Bytes;
use dynamomini_model::permission::Permission;
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::modify::Modification;
use dynamomini_wire::pubsub::Message;
use dynamomini_wire::script::ScriptId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::args::Args;
use crate::limits;
use crate::lua::Abort;
use crate::reply::{CommandError, ErrorKind, Reply};

/// The reply to a command that would write a value although [`Caller::may_put`] is false.
pub(crate) const PUT_DENIED: CommandError = CommandError { text: Cow::Borrowed("NOPERM put"), kind: ErrorKind::Denied };
/// The reply to a command that would delete its key although [`Caller::may_delete`] is false.
pub(crate) const DELETE_DENIED: CommandError =
    CommandError { text: Cow::Borrowed("NOPERM delete"), kind: ErrorKind::Denied };

/// Returns the missing permission if an error is [`PUT_DENIED`] or [`DELETE_DENIED`]. Their texts are part of the format.
pub fn denied_permission(error: &CommandError) -> Option<Permission> {
    if error.text == PUT_DENIED.text {
        Some(Permission::Put)
    } else if error.text == DELETE_DENIED.text {
        Some(Permission::Delete)
    } else {
        None
    }
}

/// Upper bound for the size of the header and of a length prefix.
const OVERHEAD: usize = 4;

/// The properties of the client that affect the outcome of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    pub resp3: bool,
    /// Whether the client has the `put` grant for the key.
    pub may_put: bool,
    /// Whether the client has the `delete` grant for the key.
    pub may_delete: bool,
}

/// The start of an encoded command. A new format gets a new variant at the end.
#[derive(Debug, Serialize, Deserialize)]
enum Header {
    V1(Caller),
    Transaction(Caller),
    Scripted(Caller),
    /// A message for the sequencer of an atomic namespace follows.
    Atomic {
        is_expensive: bool,
    },
    Series(Caller),
    Abbreviated,
    /// A key and the modifications of a native client follow.
    Modify,
}

/// A range of the bytes of an abbreviated envelope.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Part {
    Literal(Blob),
    /// The source of the script with this ID.
    Script(ScriptId),
}

/// The decoded contents of an envelope.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Payload {
    Command(Args),
    /// Commands on one key that run atomically.
    Transaction(Vec<Args>),
    Scripted(ScriptedTransaction),
    /// Independent commands on one key, of which the owner may run only the first ones.
    Series(Vec<Args>),
}

/// Commands that run atomically and include at least one script.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScriptedTransaction {
    /// The only key that the commands may use.
    pub key: Option<Blob>,
    pub channels: Vec<ChannelRule>,
    pub commands: Vec<Vec<Blob>>,
}

/// A rule that says whether scripts may publish to the channels whose names start with `prefix`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChannelRule {
    pub prefix: Blob,
    pub is_allowed: bool,
}

impl ChannelRule {
    /// Returns whether scripts may publish to a channel, according to the first rule that matches it. If no rule
    /// matches, publishing is denied.
    pub(crate) fn allow(rules: &[Self], channel: &[u8]) -> bool {
        rules.iter().find(|rule| channel.starts_with(&rule.prefix)).is_some_and(|rule| rule.is_allowed)
    }
}

/// The outcome of a [`ScriptedTransaction`].
#[derive(Debug, Serialize, Deserialize)]
pub struct ScriptedReply {
    pub(crate) outcome: TransactionReply,
    pub report: ScriptReport,
}

/// Information from a transaction's scripts. The listener handles this information and does not send it to the client.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ScriptReport {
    /// The messages that no sequencer has published.
    pub(crate) messages: Vec<Message>,
    pub abort: Option<Abort>,
    /// The first key that the aborted script accessed. It is set only if it differs from the transaction's key.
    pub first_key: Option<Blob>,
}

/// The outcome of a transaction.
#[derive(Debug, Serialize, Deserialize)]
pub enum TransactionReply {
    /// The RESP encoding of each command's reply. If there are several commands and their scripts have published
    /// messages, one more element follows: the postcard encoding of a list with the index of each message's command.
    Committed(Vec<Blob>),
    /// The error that prevented the transaction from changing anything.
    Aborted(String),
}

impl TransactionReply {
    pub fn into_replies(self) -> Result<Vec<Reply>, CommandError> {
        match self {
            Self::Committed(replies) => {
                Ok(replies.into_iter().map(|reply| Reply::from_encoded(reply.0).into()).collect())
            }
            Self::Aborted(error) => Err(CommandError::verbatim(error)),
        }
    }
}

/// The outcome of a series. The tag of the variant tells it from a RESP error.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum SeriesReply {
    /// The outputs of the leading commands. The other commands have had no effect.
    Outputs(Vec<SeriesOutput>),
}

/// The result of one command of a series.
#[derive(Debug, Serialize, Deserialize)]
pub struct SeriesOutput {
    /// The reply, encoded as RESP.
    pub reply: Blob,
    /// Whether the key had a value before the command.
    pub key_existed: bool,
}

/// The result of one command of a committed transaction.
#[derive(Debug)]
pub struct CommandOutput {
    pub reply: Reply,
    /// The messages that the listener must still publish, if the command is a script.
    pub messages: Vec<Message>,
}

impl From<Reply> for CommandOutput {
    fn from(reply: Reply) -> Self {
        Self { reply, messages: Vec::new() }
    }
}

impl ScriptedReply {
    /// Creates a reply. `publishers` has the index of the command that published each of the report's messages.
    pub(crate) fn new(mut outcome: TransactionReply, report: ScriptReport, publishers: &[usize]) -> Self {
        if let TransactionReply::Committed(replies) = &mut outcome
            && replies.len() > 1
            && !publishers.is_empty()
        {
            // Encoding into a `Vec` cannot fail.
            replies.push(Blob(postcard::to_extend(publishers, Vec::new()).unwrap_or_default().into()));
        }
        Self { outcome, report }
    }

    /// Returns the output of each of the transaction's commands, or the error that aborted the transaction.
    pub fn into_outputs(self, commands: &[Args]) -> Result<Vec<CommandOutput>, CommandError> {
        let publishers: Vec<usize> = match &self.outcome {
            TransactionReply::Committed(replies) if replies.len() > commands.len() => {
                blob::decode(&replies[commands.len()].0).map_err(|_| CommandError::MALFORMED_REPLY)?
            }
            _ => Vec::new(),
        };
        let replies = self.outcome.into_replies()?.into_iter().take(commands.len());
        let mut outputs: Vec<CommandOutput> = replies.map(CommandOutput::from).collect();

        // The reply to a single command has no list of publishers.
        let publishers = publishers.into_iter().chain(std::iter::repeat(0));
        for (message, index) in self.report.messages.into_iter().zip(publishers) {
            outputs.get_mut(index).ok_or(CommandError::MALFORMED_REPLY)?.messages.push(message);
        }
        Ok(outputs)
    }
}

/// Returns the error for a transaction whose replies exceed their limit.
pub fn replies_too_large() -> CommandError {
    let limit = limits::REDIS_TRANSACTION_REPLY_MAX;
    CommandError::err(format!("the replies of the transaction exceed the limit of {limit} bytes; request less data"))
}

/// Encodes a command.
pub fn encode(caller: Caller, args: &[Bytes]) -> Result<Bytes, postcard::Error> {
    let size: usize = args.iter().map(|argument| OVERHEAD + argument.len()).sum();
    let mut encoded = postcard::to_extend(&Header::V1(caller), Vec::with_capacity(OVERHEAD + size))?;
    for argument in args {
        encoded = postcard::to_extend(argument, encoded)?;
    }
    Ok(encoded.into())
}

/// Encodes a transaction.
pub fn encode_transaction(caller: Caller, commands: &[Args]) -> Result<Bytes, postcard::Error> {
    let size: usize = commands.iter().flatten().map(|argument| OVERHEAD + argument.len()).sum();
    let buffer = Vec::with_capacity(2 * OVERHEAD + size);
    Ok(postcard::to_extend(&(Header::Transaction(caller), commands), buffer)?.into())
}

/// Encodes a series.
pub fn encode_series(caller: Caller, commands: &[&Args]) -> Bytes {
    blob::encode(&(Header::Series(caller), commands)).0
}

/// Returns the outputs of the commands of a series that have run. There are none if the owner has rejected the series.
pub fn decode_series_reply(encoded: &Bytes) -> Result<Vec<SeriesOutput>, CommandError> {
    if encoded.starts_with(b"-") {
        return Ok(Vec::new());
    }
    let SeriesReply::Outputs(outputs) = blob::decode(encoded).map_err(|_| CommandError::MALFORMED_REPLY)?;
    Ok(outputs)
}

/// Returns the envelope of a transaction with scripts, for [`OmittedScripts::encode`](crate::abbreviation::OmittedScripts::encode).
pub fn scripted(caller: Caller, transaction: &ScriptedTransaction) -> impl Serialize {
    (Header::Scripted(caller), transaction)
}

/// Like [`scripted`], for a message to the sequencer of an atomic namespace.
pub fn atomic(message: &impl Serialize, is_expensive: bool) -> impl Serialize {
    (Header::Atomic { is_expensive }, message)
}

/// Decodes the message in an [`atomic`] envelope.
pub(crate) fn decode_atomic<T: DeserializeOwned>(encoded: &Bytes) -> Option<T> {
    let (Header::Atomic { .. }, message) = blob::decode(encoded).ok()? else { return None };
    Some(message)
}

/// Encodes the modifications of a native client, for either kind of namespace.
pub(crate) fn encode_modifications(key: &Blob, modifications: &[Modification]) -> Blob {
    blob::encode(&(Header::Modify, key, modifications))
}

/// Reverses [`encode_modifications`]. Returns `None` for any other envelope.
pub(crate) fn decode_modifications(encoded: &Bytes) -> Option<(Blob, Vec<Modification>)> {
    let (Header::Modify, rest) = postcard::take_from_bytes(encoded).ok()? else { return None };
    blob::decode(&encoded.slice_ref(rest)).ok()
}

/// Encodes an abbreviation.
pub(crate) fn encode_abbreviated(parts: &[Part]) -> Bytes {
    blob::encode(&(Header::Abbreviated, parts)).0
}

/// Decodes an abbreviation. Returns `None` for any other envelope.
pub(crate) fn decode_abbreviated(encoded: &Bytes) -> Option<Vec<Part>> {
    let (Header::Abbreviated, parts) = postcard::take_from_bytes(encoded).ok()? else { return None };
    blob::decode(&encoded.slice_ref(parts)).ok()
}

/// Returns the name of the command in an envelope, if the envelope holds a single command.
pub(super) fn command_name(encoded: &[u8]) -> Option<&[u8]> {
    let (Header::V1(_), arguments) = postcard::take_from_bytes(encoded).ok()? else { return None };
    postcard::take_from_bytes::<&[u8]>(arguments).ok().map(|(name, _)| name)
}

/// Returns whether an envelope contains a script or a long transaction.
pub(crate) fn is_expensive(encoded: &[u8]) -> bool {
    match postcard::take_from_bytes(encoded) {
        Ok((Header::Scripted(_) | Header::Abbreviated, _)) => true,
        Ok((Header::Atomic { is_expensive }, _)) => is_expensive,
        // The list of commands starts with its length.
        Ok((Header::Transaction(_), commands)) => postcard::take_from_bytes::<usize>(commands)
            .is_ok_and(|(count, _)| count > limits::REDIS_TRANSACTION_INLINE_MAX),
        Ok((Header::V1(_) | Header::Series(_) | Header::Modify, _)) | Err(_) => false,
    }
}

/// Decodes a command, a transaction or a series. Returns `None` if it is malformed or has an unknown format.
pub(crate) fn decode(encoded: &Bytes) -> Option<(Caller, Payload)> {
    match blob::decode_prefix(encoded).ok()? {
        (Header::V1(caller), rest) => Some((caller, Payload::Command(decode_args(rest)?))),
        (Header::Atomic { .. } | Header::Abbreviated | Header::Modify, _) => None,
        (Header::Scripted(caller), rest) => Some((caller, Payload::Scripted(blob::decode(&rest).ok()?))),
        (Header::Transaction(caller), rest) => Some((caller, Payload::Transaction(decode_commands(&rest)?))),
        (Header::Series(caller), rest) => Some((caller, Payload::Series(decode_commands(&rest)?))),
    }
}

fn decode_commands(encoded: &Bytes) -> Option<Vec<Args>> {
    let commands: Vec<Vec<Blob>> = blob::decode(encoded).ok()?;
    Some(commands.into_iter().map(|args| args.into_iter().map(|arg| arg.0).collect()).collect())
}

fn decode_args(mut rest: Bytes) -> Option<Args> {
    let mut args = Args::new();
    while !rest.is_empty() {
        if args.len() == limits::REDIS_ARGS_MAX {
            return None;
        }
        let (Blob(argument), tail) = blob::decode_prefix(&rest).ok()?;
        args.push(argument);
        rest = tail;
    }
    Some(args)
}

#[cfg(test)]
mod tests {
    use dynamomini_wire::pubsub::ChannelKind;

    use super::*;

    #[test]
    fn long_transaction_is_expensive() {
        let caller = Caller { resp3: false, may_put: true, may_delete: true };
        let encode = |count| encode_transaction(caller, &vec![vec![Bytes::from("ping")]; count]).unwrap();
        assert!(!is_expensive(&encode(limits::REDIS_TRANSACTION_INLINE_MAX)));
        assert!(is_expensive(&encode(limits::REDIS_TRANSACTION_INLINE_MAX + 1)) && is_expensive(&encode(300)));
    }

    #[test]
    fn messages_belong_to_their_publishers() {
        let commands = ["get", "eval", "eval"].map(|name| vec![Bytes::from(name)]);
        let message = Message { kind: ChannelKind::Plain, channel: Blob::copy(b"c"), payload: Blob::default() };
        let outcome = TransactionReply::Committed(vec![Blob::copy(b":1\r\n"); 3]);
        let report = ScriptReport { messages: vec![message; 2], ..ScriptReport::default() };
        let outputs = ScriptedReply::new(outcome, report, &[1, 2]).into_outputs(&commands).unwrap();
        assert_eq!(outputs.iter().map(|output| output.messages.len()).collect::<Vec<_>>(), [0, 1, 1]);
    }

    #[test]
    fn format_is_stable() {
        let caller = Caller { resp3: false, may_put: true, may_delete: false };
        let args = vec![Bytes::from("append"), Bytes::from("k"), Bytes::new()];
        let encoded = Bytes::from_static(b"\x00\x00\x01\x00\x06append\x01k\x00");
        assert_eq!(encode(caller, &args).unwrap(), encoded);
        assert_eq!(decode(&encoded), Some((caller, Payload::Command(args.clone()))));

        let encoded = Bytes::from_static(b"\x01\x00\x01\x00\x01\x03\x06append\x01k\x00");
        assert_eq!(encode_transaction(caller, std::slice::from_ref(&args)).unwrap(), encoded);
        assert_eq!(decode(&encoded), Some((caller, Payload::Transaction(vec![args.clone()]))));

        let encoded = Bytes::from_static(b"\x04\x00\x01\x00\x01\x03\x06append\x01k\x00");
        assert_eq!(encode_series(caller, &[&args]), encoded);
        assert_eq!(decode(&encoded), Some((caller, Payload::Series(vec![args]))));
        let outputs = decode_series_reply(&Bytes::from_static(b"\x00\x01\x04:1\r\n\x01")).unwrap();
        assert!(matches!(&outputs[..], [SeriesOutput { reply, key_existed: true }] if reply.0 == ":1\r\n"));
    }
}
