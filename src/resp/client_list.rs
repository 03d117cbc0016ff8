//! `CLIENT LIST`, `CLIENT INFO` and `CLIENT KILL`. A user sees only its own connections, whatever its grants. It can close
//! those of other users only if it has full access.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use dynamomini_commands::args::{integer, is};
use dynamomini_commands::reply::CommandError;
use dynamomini_node::{ClientDirectory, ClientList};
use dynamomini_transport::Identity;
use dynamomini_wire::client_list::{ClientFilter, ClientQuery, KillFilter};
use dynamomini_wire::error::ServeError;

use crate::clients::{Client, ClientTable};
use crate::limits;
use crate::state::ConnectionState;
use crate::subscriptions::Registry;

/// The fields that describe Redis's buffers. They have no counterpart here, but some libraries require them.
const BUFFER_FIELDS: &str =
    "qbuf=0 qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 omem=0 tot-mem=0 events=r";

/// Describes the connections of this listener.
#[derive(Debug)]
pub(super) struct Directory {
    pub(super) clients: Arc<ClientTable>,
    pub(super) subscriptions: Arc<Registry>,
    /// The address that the listener announces. It shows which node a connection belongs to.
    pub(super) address: String,
}

impl Directory {
    /// Returns the line of one connection. It has only fields that Redis has, because go-redis rejects any other.
    pub(super) fn describe(&self, client: &Client, state: &ConnectionState) -> String {
        let [channels, patterns, shard_channels] = self.subscriptions.counts_of(state.id);
        let queued = client.queued_commands();
        let is_subscribed = channels + patterns + shard_channels > 0;
        let mut flags = String::new();
        for (flag, is_set) in [('P', is_subscribed), ('x', queued.is_some()), ('b', client.is_blocked())] {
            if is_set {
                flags.push(flag);
            }
        }
        if flags.is_empty() {
            flags.push('N');
        }

        let age = state.connected_at.elapsed();
        format!(
            "id={id} addr={address} laddr={listener} fd=0 name={name} age={age} idle={idle} flags={flags} db={database} \
             sub={channels} psub={patterns} ssub={shard_channels} multi={multi} {BUFFER_FIELDS} cmd={command} \
             user={user} redir=-1 resp={resp} lib-name={library} lib-ver={version}\n",
            id = state.id,
            address = state.address,
            listener = self.address,
            name = truncated(&state.name),
            age = age.as_secs(),
            idle = client.idle_time(age).as_secs(),
            database = state.database,
            multi = queued.and_then(|count| i64::try_from(count).ok()).unwrap_or(-1),
            command = client.latest_command().as_deref().unwrap_or("NULL"),
            user = state.user(),
            resp = if state.resp3 { 3 } else { 2 },
            library = truncated(&state.library[0]),
            version = truncated(&state.library[1]),
        )
    }
}

impl ClientDirectory for Directory {
    fn append(&self, query: &ClientQuery, list: &mut ClientList) -> Result<(), ServeError> {
        let candidates = match &query.filter {
            ClientFilter::Ids(ids) => ids.iter().filter_map(|id| self.clients.get(*id)).collect(),
            ClientFilter::All | ClientFilter::Normal | ClientFilter::Subscribed => self.clients.all(),
        };
        for client in candidates {
            // The check and the line use the same copy of the state, because the client may log in as another user.
            let Some(state) = client.state() else { continue };
            let Some(principal) = &state.principal else { continue };
            if principal.identity.role() != query.role || principal.identity.name() != query.user {
                continue;
            }
            let is_selected = match query.filter {
                ClientFilter::All | ClientFilter::Ids(_) => true,
                ClientFilter::Normal => !self.subscriptions.contains(state.id),
                ClientFilter::Subscribed => self.subscriptions.contains(state.id),
            };
            if is_selected {
                list.push(&self.describe(&client, &state))?;
            }
        }
        Ok(())
    }

    fn kill(&self, filter: &KillFilter) -> usize {
        let candidates = match filter.id {
            Some(id) => self.clients.get(id).into_iter().collect(),
            None => self.clients.all(),
        };
        let allows = |wanted: &Option<String>, actual: Option<&str>| wanted.is_none() || wanted.as_deref() == actual;
        let mut count = 0;
        for client in candidates {
            let Some(state) = client.state() else { continue };
            let identity = state.principal.as_ref().map(|principal| &principal.identity);
            let is_selected = filter.except_id != Some(state.id)
                && allows(&filter.role, identity.map(Identity::role))
                && allows(&filter.user, identity.map(Identity::name))
                && allows(&filter.address, Some(&state.address.to_string()))
                && allows(&filter.listener, Some(&self.address))
                && filter.is_subscribed.is_none_or(|wanted| wanted == self.subscriptions.contains(state.id));
            if is_selected && client.signal.kill() {
                count += 1;
            }
        }
        count
    }
}

/// Returns the start of a name that a client has chosen. Names consist of printable ASCII characters.
fn truncated(name: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&name[..name.len().min(limits::CLIENT_LIST_NAME_MAX)])
}

/// Parses `CLIENT LIST [TYPE type | ID id...]` into a query for the connections of `user`.
pub(super) fn parse(user: &Identity, args: &[Bytes]) -> Result<ClientQuery, CommandError> {
    let filter = match &args[2..] {
        [] => ClientFilter::All,
        [option, kind] if is(option, "type") => parse_type(kind)?,
        [option, given @ ..] if is(option, "id") && !given.is_empty() => {
            let limit = limits::CLIENT_LIST_IDS_MAX;
            if given.len() > limit {
                return Err(CommandError::err(format!("CLIENT LIST takes at most {limit} IDs")));
            }
            let mut ids = Vec::with_capacity(given.len());
            for id in given {
                let id = integer(id).map_err(|_| CommandError::from_static("ERR Invalid client ID"))?;
                // A negative ID is valid, and matches no connection.
                if let Ok(id) = u64::try_from(id) {
                    ids.push(id);
                }
            }
            ClientFilter::Ids(ids)
        }
        _ => return Err(CommandError::SYNTAX),
    };
    Ok(ClientQuery { role: user.role().to_owned(), user: user.name().to_owned(), filter })
}

/// Parses `CLIENT KILL address` or `CLIENT KILL filter value...`. Returns `None` if no connection can match.
pub(super) fn parse_kill(
    caller: &ConnectionState,
    user: &Identity,
    args: &[Bytes],
) -> Result<Option<KillFilter>, CommandError> {
    let text = |value: &Bytes| Some(truncated(value).into_owned());
    let mut filter = KillFilter::default();
    let mut can_match = true;
    if let [address] = &args[2..] {
        filter.address = text(address);
    } else {
        let (pairs, []) = args[2..].as_chunks::<2>() else { return Err(CommandError::SYNTAX) };
        filter.except_id = Some(caller.id);
        for [name, value] in pairs {
            match () {
                () if is(name, "id") => {
                    let id = integer(value).ok().and_then(|id| u64::try_from(id).ok()).filter(|id| *id > 0);
                    filter.id = Some(id.ok_or(CommandError::from_static("ERR client-id should be greater than 0"))?);
                }
                () if is(name, "addr") => filter.address = text(value),
                () if is(name, "laddr") => filter.listener = text(value),
                () if is(name, "user") => filter.user = text(value),
                () if is(name, "type") => match parse_type(value)? {
                    ClientFilter::Normal => filter.is_subscribed = Some(false),
                    ClientFilter::Subscribed => filter.is_subscribed = Some(true),
                    _ => can_match = false,
                },
                () if is(name, "skipme") && is(value, "yes") => filter.except_id = Some(caller.id),
                () if is(name, "skipme") && is(value, "no") => filter.except_id = None,
                () => return Err(CommandError::SYNTAX),
            }
        }
    }

    if filter.user.as_ref().is_some_and(|name| name != user.name()) {
        caller.require_full_access("CLIENT KILL of another user")?;
    }
    if !caller.has_full_access() {
        filter.role = Some(user.role().to_owned());
        filter.user = Some(user.name().to_owned());
    }
    Ok(can_match.then_some(filter))
}

fn parse_type(kind: &[u8]) -> Result<ClientFilter, CommandError> {
    match () {
        () if is(kind, "normal") => Ok(ClientFilter::Normal),
        () if is(kind, "pubsub") => Ok(ClientFilter::Subscribed),
        // A node has no connections for Redis's replication.
        () if is(kind, "master") || is(kind, "replica") || is(kind, "slave") => Ok(ClientFilter::Ids(Vec::new())),
        () => Err(CommandError::err(format!("Unknown client type '{:.128}'", truncated(kind)))),
    }
}
