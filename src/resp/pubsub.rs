//! The pub/sub commands. [`crate::subscriptions`] holds the local subscribers, and [`dynamomini_node::Relay`] carries
//! messages between the nodes.
//!
//! As in Redis, all databases share the channels. When grants are checked, a channel name is treated as a key in
//! database 0. The channels of keyspace events need the grants for the key of each message instead.
//!
//! `PUBLISH` and `PUBSUB` count the subscribers of all nodes that respond within 1 s. In `cluster` mode, `PUBSUB`
//! covers only one node.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dynamomini_commands::args::{Args, literal_prefix};
use dynamomini_commands::command::{Command, Flag, Run};
use dynamomini_commands::reply::{CommandError, CommandResult, Reply};
use dynamomini_common::limits;
use dynamomini_transport::{Identity, Permission};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::pubsub::{ChannelKind, Message, SubscriptionQuery};
use dynamomini_wire::rpc::check_value;

use crate::atomic_request::reaches_atomic;
use crate::scope::CommandScope;
use crate::server::Server;
use crate::session::ClientSession;
use crate::state::ConnectionState;
use crate::subscriptions::{Subscriber, Topic, is_event_channel};
use crate::topology::Mode;
use crate::{limitation, sentinel_events};

/// An empty reply, for commands that respond by queueing confirmations in the subscriber's mailbox.
const NO_REPLY: Reply = Reply::Encoded(Bytes::new());

fn check_length(name: &[u8]) -> Result<(), CommandError> {
    if name.len() > limits::KEY_MAX {
        let (length, limit) = (name.len(), limits::KEY_MAX);
        return Err(CommandError::err(format!("the channel or pattern has {length} bytes, the limit is {limit}")));
    }
    Ok(())
}

/// Checks the length of a channel name or pattern, and that the client has a permission for it. If `permission` is
/// [`Permission::Scan`], `name` is a pattern, and the client needs the permission for every channel that the pattern
/// can match.
fn authorize(
    server: &Server,
    state: &ConnectionState,
    permission: Permission,
    name: &[u8],
) -> Result<(), CommandError> {
    check_length(name)?;
    let principal = state.principal.as_ref().ok_or(CommandError::from_static("NOAUTH Authentication required."))?;
    if server.failover.is_some() {
        match permission {
            Permission::Put if sentinel_events::is_channel(name) => {
                let name = name.escape_ascii();
                return Err(CommandError::denied(format!("the channel '{name}' is reserved for Sentinel events")));
            }
            Permission::Get if sentinel_events::is_channel(name) => return Ok(()),
            Permission::Scan if sentinel_events::is_pattern(name) => return Ok(()),
            _ => {}
        }
    }
    let Identity::Client { name: client, grants } = &principal.identity else { return Ok(()) };

    let is_pattern = permission == Permission::Scan;
    let prefix = if is_pattern { literal_prefix(name) } else { name };
    // A pattern can match channels in several namespaces, because a prefix that extends the pattern's literal prefix
    // may be routed to another namespace. The client needs a grant in each of these namespaces.
    let routed = server.settings.prefixes.iter().map(|(routed, _)| routed.as_bytes());
    let routed = routed.filter(|routed| is_pattern && routed.starts_with(prefix));
    for prefix in std::iter::once(prefix).chain(routed) {
        let namespace = server.namespace(0, prefix);
        if !grants.allows(permission, namespace, prefix) {
            let name = name.escape_ascii();
            let text = format!("client {client} needs the {permission} grant for '{name}' in namespace {namespace}");
            return Err(CommandError::denied(text));
        }
    }
    Ok(())
}

fn authorize_subscription(session: &ClientSession, topic: Topic, names: &[Bytes]) -> Result<(), CommandError> {
    let permission = if topic == Topic::Pattern { Permission::Scan } else { Permission::Get };
    for name in names {
        if topic != Topic::ShardChannel && is_event_channel(name) {
            check_length(name)?;
        } else {
            authorize(&session.server, &session.state, permission, name)?;
        }
    }
    Ok(())
}

/// Checks that the connection's current principal has the grants for all of the connection's subscriptions, and makes
/// its grants select the keyspace events.
pub(super) fn check_subscriptions(session: &ClientSession) -> Result<(), CommandError> {
    let Some(subscriber) = &session.subscriber else { return Ok(()) };
    update_reader(session, subscriber);
    Topic::ALL.into_iter().try_for_each(|topic| authorize_subscription(session, topic, &subscriber.names(topic)))
}

fn update_reader(session: &ClientSession, subscriber: &Subscriber) {
    subscriber.mailbox.set_reader(session.state.principal.as_ref().map(|principal| principal.identity.clone()));
}

/// Handles the commands that behave differently while a RESP2 connection is subscribed. Returns the reply, or `None` if
/// the command should run as usual. Only a few commands are allowed, because a RESP2 client cannot tell replies from
/// published messages.
pub(super) fn intercept(session: &ClientSession, command: &Command, args: &Args) -> Option<Reply> {
    if session.subscriber.is_none() || session.state.resp3 {
        return None;
    }
    if command.has(Flag::WhileSubscribed) || command.changes_subscriptions() {
        // Among these commands, only `PING` is keyless. Its reply takes the shape of a message.
        if matches!(command.run, Run::Keyless(_)) && args.len() <= 2 {
            return Some(Reply::bulk_array([Bytes::from_static(b"pong"), args.get(1).cloned().unwrap_or_default()]));
        }
        return None;
    }

    let name = match args.get(1).filter(|_| !command.subcommands.is_empty()) {
        Some(subcommand) => {
            format!("{}|{:.128}", command.name, String::from_utf8_lossy(subcommand)).to_ascii_lowercase()
        }
        None => command.name.to_owned(),
    };
    Some(Reply::Error(CommandError::err(format!(
        "Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
    ))))
}

/// Prepares the connection for a subscription, and returns whether the subscription may be confirmed now. A result of
/// `false` means that this node does not yet receive the messages that are published on other nodes. The command must
/// then wait for [`Subscriber::changed`].
pub(super) fn prepare_subscription(session: &mut ClientSession) -> bool {
    let ClientSession { server, state, subscriber, .. } = session;
    subscriber
        .get_or_insert_with(|| Subscriber::new(&server.subscriptions, state.id))
        .ensure_coverage(server.local.pubsub())
}

fn add(session: &ClientSession, topic: Topic, args: &Args) -> CommandResult {
    authorize_subscription(session, topic, &args[1..])?;
    let subscriber =
        session.subscriber.as_ref().ok_or(CommandError::from_static("ERR subscribing is not allowed here"))?;
    update_reader(session, subscriber);
    subscriber.subscribe(topic, &args[1..])?;
    // The subscription is accepted, because some applications subscribe although they can do without the events.
    let prefixes = [&b"__keyspace@"[..], b"__keyevent@", b"__keyspace*", b"__keyevent*", b"__key*"];
    if args[1..].iter().any(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)))
        && !reaches_atomic(&session.server, session.state.database)
    {
        session.report_limitation("a subscription to keyspace notifications", limitation::KEYSPACE_EVENTS);
    }
    Ok(NO_REPLY)
}

fn remove(session: &mut ClientSession, topic: Topic, args: &Args) -> CommandResult {
    let ClientSession { server, state, subscriber, .. } = session;
    subscriber.get_or_insert_with(|| Subscriber::new(&server.subscriptions, state.id)).unsubscribe(topic, &args[1..]);
    Ok(NO_REPLY)
}

pub(super) fn subscribe(session: &mut ClientSession, args: &Args) -> CommandResult {
    add(session, Topic::Channel, args)
}

pub(super) fn psubscribe(session: &mut ClientSession, args: &Args) -> CommandResult {
    add(session, Topic::Pattern, args)
}

pub(super) fn ssubscribe(session: &mut ClientSession, args: &Args) -> CommandResult {
    add(session, Topic::ShardChannel, args)
}

pub(super) fn unsubscribe(session: &mut ClientSession, args: &Args) -> CommandResult {
    remove(session, Topic::Channel, args)
}

pub(super) fn punsubscribe(session: &mut ClientSession, args: &Args) -> CommandResult {
    remove(session, Topic::Pattern, args)
}

pub(super) fn sunsubscribe(session: &mut ClientSession, args: &Args) -> CommandResult {
    remove(session, Topic::ShardChannel, args)
}

/// Checks that the client may publish a message.
pub(super) fn check_publish(
    scope: &CommandScope,
    kind: ChannelKind,
    channel: &[u8],
    payload: &[u8],
) -> Result<(), CommandError> {
    let subject = scope.server.subscriptions.event_channels.subject(channel, payload);
    match subject.filter(|_| kind == ChannelKind::Plain) {
        Some((namespace, key)) => check_length(channel).and_then(|()| scope.authorize(Permission::Put, namespace, key)),
        None => authorize(&scope.server, &scope.state, Permission::Put, channel),
    }
}

/// Publishes a message. The message is sent during this call and not when the future is polled, so messages are
/// delivered in the order of the calls. The future returns the number of receivers in the cluster.
pub(super) fn publish(
    scope: &CommandScope,
    kind: ChannelKind,
    channel: &[u8],
    payload: &[u8],
) -> impl Future<Output = CommandResult> + Send + use<> {
    let local = &scope.server.local;
    let published = check_publish(scope, kind, channel, payload).and_then(|()| {
        check_value(payload.len()).map_err(CommandError::err)?;
        scope.check_not_paused().map_err(|error| CommandError::from_read(&error))?;
        // Copy the arguments, because they are slices of the connection's input buffer. Without the copy, the relay's
        // message log would keep that whole buffer alive.
        let message = Message { kind, channel: Blob::copy(channel), payload: Blob::copy(payload) };
        local.pubsub().publish(message).map_err(|error| CommandError::from_read(&error))
    });
    async move { Ok(count(published?.await)) }
}

pub(super) fn count(number: u64) -> Reply {
    Reply::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

/// Runs `PUBSUB`.
pub(super) async fn pubsub(scope: CommandScope, args: Args) -> CommandResult {
    let subcommand = String::from_utf8_lossy(&args[1]).to_ascii_lowercase();
    let kind = if subcommand.starts_with("shard") { ChannelKind::Shard } else { ChannelKind::Plain };
    let allows = |permission, name: &[u8]| authorize(&scope.server, &scope.state, permission, name);

    match (&*subcommand, &args[2..]) {
        ("channels" | "shardchannels", pattern @ ([] | [_])) => {
            let pattern = pattern.first().cloned().unwrap_or(Bytes::from_static(b"*"));
            allows(Permission::Scan, &pattern)?;
            let channels = query(&scope, SubscriptionQuery::Matching(kind, Blob(pattern))).await?;
            Ok(Reply::bulk_array(channels.into_keys()))
        }
        ("numsub" | "shardnumsub", channels) => {
            channels.iter().try_for_each(|channel| allows(Permission::Get, channel))?;
            let distinct: BTreeSet<Blob> = channels.iter().cloned().map(Blob).collect();
            let counts = query(&scope, SubscriptionQuery::Named(kind, distinct.into_iter().collect())).await?;
            let pair = |channel: &Bytes| [Reply::Bulk(channel.clone()), count(*counts.get(channel).unwrap_or(&0))];
            Ok(Reply::Array(channels.iter().flat_map(pair).collect()))
        }
        ("numpat", []) => Ok(Reply::count(query(&scope, SubscriptionQuery::Patterns).await?.len())),
        ("help", []) => Ok(Reply::Array(HELP.map(Reply::Simple).into())),
        _ => {
            let name = String::from_utf8_lossy(&args[1]);
            Err(CommandError::err(format!(
                "unknown subcommand or wrong number of arguments for '{name}'. Try PUBSUB HELP."
            )))
        }
    }
}

const HELP: [&str; 6] = [
    "PUBSUB <subcommand> [<arg> ...]. Subcommands are:",
    "CHANNELS [<pattern>]: lists the channels that have subscribers.",
    "NUMSUB [<channel> ...]: counts the subscribers of each channel, without pattern subscribers.",
    "NUMPAT: counts the distinct patterns that have subscribers.",
    "SHARDCHANNELS [<pattern>]: lists the shard channels that have subscribers.",
    "SHARDNUMSUB [<channel> ...]: counts the subscribers of each shard channel.",
];

/// Answers a query about the subscriptions of the whole cluster. In cluster mode, the answer covers only this node,
/// because Redis Cluster clients ask every node and add up the answers.
async fn query(scope: &CommandScope, query: SubscriptionQuery) -> Result<BTreeMap<Bytes, u64>, CommandError> {
    let relay = scope.server.local.pubsub();
    let is_cluster_mode = scope.server.settings.mode == Mode::Cluster;
    let found = if is_cluster_mode { relay.query_node(&query) } else { relay.query_cluster(query).await };
    found.map_err(|error| CommandError::from_read(&error))
}
