//! Commands that need no data from the store: authentication, protocol and database selection, and server information.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::common::limits;
use crate::model::types::Consistency;
use crate::resp::access::Access;
use crate::resp::args::{glob_matches, integer, is};
use crate::resp::parse::Args;
use crate::resp::reply::{CommandError, CommandResult, Reply};
use crate::resp::server::Server;
use crate::resp::state::{ConnectionState, ReplyMode};
use crate::resp::subscriptions::Subscriber;
use crate::resp::{unsupported, users};

/// The Redis version that is emulated and reported to clients.
pub(super) const REDIS_VERSION: &str = "7.0.15";

/// The state of one connection.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) server: Arc<Server>,
    /// Copied on write, so that in-flight commands keep the state with which they started.
    pub(super) state: Arc<ConnectionState>,
    /// The credentials from which the principal in `state` is derived.
    pub(super) access: Access,
    /// Whether to close the connection after the pending replies.
    pub(super) closing: bool,
    /// The pub/sub state, while the connection has a subscription.
    pub(super) subscriber: Option<Subscriber>,
}

impl Session {
    fn state_mut(&mut self) -> &mut ConnectionState {
        Arc::make_mut(&mut self.state)
    }

    /// Authenticates the connection as the given user.
    fn authenticate(&mut self, name: &[u8], password: &[u8]) -> Result<(), CommandError> {
        let Some(users) = &self.server.settings.users else {
            return Err(CommandError::from_static(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?",
            ));
        };

        let Some(login) = std::str::from_utf8(name).ok().and_then(|name| users.authenticate(name, password)) else {
            self.server.record_failed_login(self.state.address, name);
            return Err(CommandError::from_static("WRONGPASS invalid username-password pair or user is disabled."));
        };
        self.access.set_login(Some(login));
        self.state_mut().principal = self.access.principal();
        Ok(())
    }

    /// Applies changed grants. Fails if the client has lost its access, and the connection must be closed.
    pub(super) fn check_access(&mut self) -> Result<(), CommandError> {
        let principal = self.access.check(self.state.principal.as_ref())?;
        if principal != self.state.principal {
            self.state_mut().principal = principal;
        }
        Ok(())
    }
}

pub(super) fn auth(session: &mut Session, args: &Args) -> CommandResult {
    match &args[1..] {
        [password] => session.authenticate(users::DEFAULT.as_bytes(), password)?,
        [name, password] => session.authenticate(name, password)?,
        _ => return Err(CommandError::SYNTAX),
    }
    Ok(Reply::OK)
}

pub(super) fn hello(session: &mut Session, args: &Args) -> CommandResult {
    let mut resp3 = session.state.resp3;
    let mut rest = &args[1..];
    if let [version, options @ ..] = rest {
        let version = integer(version)
            .map_err(|_| CommandError::from_static("ERR Protocol version is not an integer or out of range"))?;
        if !(2..=3).contains(&version) {
            return Err(CommandError::from_static("NOPROTO unsupported protocol version"));
        }
        resp3 = version == 3;
        rest = options;
    }

    let mut login = None;
    let mut name = None;
    while !rest.is_empty() {
        rest = match rest {
            [arg, user, password, rest @ ..] if is(arg, "auth") => {
                login = Some((user, password));
                rest
            }
            [arg, given, rest @ ..] if is(arg, "setname") => {
                name = Some(checked_name(given)?);
                rest
            }
            [arg, ..] => {
                let arg = String::from_utf8_lossy(arg);
                return Err(CommandError::err(format!("Syntax error in HELLO option '{arg}'")));
            }
            [] => break,
        };
    }

    if let Some((user, password)) = login {
        session.authenticate(user, password)?;
    }
    if session.state.principal.is_none() {
        return Err(CommandError::from_static(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
        ));
    }

    let state = session.state_mut();
    state.resp3 = resp3;
    if let Some(name) = name {
        state.name = name;
    }

    Ok(Reply::Map(vec![
        (Reply::bulk_str("server"), Reply::bulk_str("redis")),
        (Reply::bulk_str("version"), Reply::bulk_str(REDIS_VERSION)),
        (Reply::bulk_str("proto"), Reply::Integer(if resp3 { 3 } else { 2 })),
        (Reply::bulk_str("id"), Reply::Integer(i64::try_from(session.state.id).unwrap_or(i64::MAX))),
        (Reply::bulk_str("mode"), Reply::bulk_str("cluster")),
        (Reply::bulk_str("role"), Reply::bulk_str("master")),
        (Reply::bulk_str("modules"), Reply::Array(Vec::new())),
    ]))
}

pub(super) fn select(session: &mut Session, args: &Args) -> CommandResult {
    let number =
        integer(&args[1]).map_err(|_| CommandError::from_static("ERR value is not an integer or out of range"))?;
    let number = usize::try_from(number).ok().filter(|number| *number < session.server.settings.databases.len());
    session.state_mut().database = number.ok_or(CommandError::from_static("ERR DB index is out of range"))?;
    Ok(Reply::OK)
}

pub(super) fn quit(session: &mut Session, _: &Args) -> CommandResult {
    session.closing = true;
    Ok(Reply::OK)
}

pub(super) fn reset(session: &mut Session, _: &Args) -> CommandResult {
    session.subscriber = None;
    session.access.set_login(None);
    let principal = session.access.principal();
    let state = session.state_mut();
    state.principal = principal;
    state.resp3 = false;
    state.database = 0;
    state.r = None;
    state.w = None;
    state.reply_mode = ReplyMode::On;
    state.name = Bytes::new();
    Ok(Reply::Simple("RESET"))
}

/// Accepts `ASKING`, `READONLY` and `READWRITE`, which have no effect because every node serves every key.
pub(super) fn ok(_: &mut Session, _: &Args) -> CommandResult {
    Ok(Reply::OK)
}

/// Runs `CONSISTENCY [READ level] [WRITE level]`, which sets R and W for this connection. The level `default` selects
/// the namespace's setting.
pub(super) fn consistency(session: &mut Session, args: &Args) -> CommandResult {
    let mut rest = &args[1..];
    while let [direction, level, tail @ ..] = rest {
        let text = String::from_utf8_lossy(level).to_ascii_lowercase();
        let level = match &*text {
            "default" => None,
            text => Some(text.parse::<Consistency>().map_err(CommandError::err)?),
        };
        match () {
            () if is(direction, "read") => session.state_mut().r = level,
            () if is(direction, "write") => session.state_mut().w = level,
            () => return Err(CommandError::SYNTAX),
        }
        rest = tail;
    }

    if !rest.is_empty() {
        return Err(CommandError::SYNTAX);
    }

    let show =
        |level: Option<Consistency>| Reply::bulk_str(&level.map_or("default".to_owned(), |level| level.to_string()));
    let state = &session.state;
    Ok(Reply::Map(vec![(Reply::bulk_str("read"), show(state.r)), (Reply::bulk_str("write"), show(state.w))]))
}

fn checked_name(name: &Bytes) -> Result<Bytes, CommandError> {
    let is_valid = name.iter().all(|byte| (b'!'..=b'~').contains(byte));
    let error = CommandError::from_static("ERR Client names cannot contain spaces, newlines or special characters.");
    if is_valid { Ok(name.clone()) } else { Err(error) }
}

pub(super) fn client(session: &mut Session, args: &Args) -> CommandResult {
    let rest = &args[2..];
    let is_subcommand = |subcommand: &str| is(&args[1], subcommand);
    match rest {
        [] if is_subcommand("id") => Ok(Reply::Integer(i64::try_from(session.state.id).unwrap_or(i64::MAX))),
        [] if is_subcommand("getname") => {
            let name = &session.state.name;
            Ok(if name.is_empty() { Reply::Null } else { Reply::Bulk(name.clone()) })
        }
        [name] if is_subcommand("setname") => {
            session.state_mut().name = checked_name(name)?;
            Ok(Reply::OK)
        }
        [attribute, text] if is_subcommand("setinfo") => {
            let index = match () {
                () if is(attribute, "lib-name") => 0,
                () if is(attribute, "lib-ver") => 1,
                () => {
                    return Err(CommandError::err(format!(
                        "Unrecognized option '{}'",
                        String::from_utf8_lossy(attribute)
                    )));
                }
            };
            session.state_mut().library[index] = checked_name(text)?;
            Ok(Reply::OK)
        }
        [] if is_subcommand("info") => Ok(Reply::Text(client_info(session))),
        // `CLIENT LIST` shows only this connection. Other clients are private, and their activity is visible in the
        // metrics.
        _ if is_subcommand("list") => Ok(Reply::Text(client_info(session))),
        [_] if is_subcommand("no-evict") || is_subcommand("no-touch") => Ok(Reply::OK),
        [mode] if is_subcommand("reply") => {
            session.state_mut().reply_mode = match () {
                () if is(mode, "on") => ReplyMode::On,
                () if is(mode, "off") => ReplyMode::Off,
                () if is(mode, "skip") && session.state.reply_mode == ReplyMode::Off => ReplyMode::Off,
                // Skip the replies to this command and the next.
                () if is(mode, "skip") => ReplyMode::Skip(2),
                () => return Err(CommandError::SYNTAX),
            };
            Ok(Reply::OK)
        }
        _ => Err(CommandError::err(format!(
            "CLIENT {} is not supported; the supported subcommands are ID, GETNAME, SETNAME, SETINFO, INFO, LIST, \
             REPLY, NO-EVICT and NO-TOUCH",
            String::from_utf8_lossy(&args[1]).to_uppercase()
        ))),
    }
}

fn client_info(session: &Session) -> String {
    let ConnectionState { id, address, name, connected_at: since, database, resp3, library, principal, .. } =
        &*session.state;
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let user = principal.as_ref().map_or("(none)", |principal| principal.identity.name());
    format!(
        "id={id} addr={address} name={} age={} db={database} user={user} resp={} lib-name={} lib-ver={}\n",
        text(name),
        since.elapsed().as_secs(),
        if *resp3 { 3 } else { 2 },
        text(&library[0]),
        text(&library[1])
    )
}

/// Runs `FUNCTION`. Functions are unsupported, but `FLUSH` and `LIST` succeed because some clients send them at startup.
pub(super) fn function(_: &mut Session, args: &Args) -> CommandResult {
    match &args[1..] {
        [subcommand, ..] if is(subcommand, "flush") => Ok(Reply::OK),
        [subcommand] if is(subcommand, "list") => Ok(Reply::Array(Vec::new())),
        _ => {
            let reason = unsupported::reason_for(b"fcall").unwrap_or_default();
            Err(CommandError::err(format!("FUNCTION is not supported: {reason}")))
        }
    }
}

/// Settings that select Redis's in-memory encodings. `CONFIG SET` accepts them, but they have no effect.
const ENCODING_SETTINGS: [(&str, &str); 14] = [
    ("hash-max-listpack-entries", "512"),
    ("hash-max-listpack-value", "64"),
    ("hash-max-ziplist-entries", "512"),
    ("hash-max-ziplist-value", "64"),
    ("list-compress-depth", "0"),
    ("list-max-listpack-size", "-2"),
    ("list-max-ziplist-size", "-2"),
    ("set-max-intset-entries", "512"),
    ("set-max-listpack-entries", "128"),
    ("set-max-listpack-value", "64"),
    ("zset-max-listpack-entries", "128"),
    ("zset-max-listpack-value", "64"),
    ("zset-max-ziplist-entries", "128"),
    ("zset-max-ziplist-value", "64"),
];

pub(super) fn config(session: &mut Session, args: &Args) -> CommandResult {
    let settings = settings(session);
    match &args[1..] {
        [subcommand, patterns @ ..] if is(subcommand, "get") && !patterns.is_empty() => {
            let is_requested = |name: &str| {
                patterns.iter().any(|pattern| glob_matches(&pattern.to_ascii_lowercase(), name.as_bytes()))
            };
            let found = settings.iter().filter(|(name, _)| is_requested(name));
            Ok(Reply::Map(found.map(|(name, value)| (Reply::bulk_str(name), Reply::bulk_str(value))).collect()))
        }
        [subcommand, pairs @ ..] if is(subcommand, "set") && !pairs.is_empty() && pairs.len().is_multiple_of(2) => {
            let is_noop = |name: &Bytes, value: &Bytes| {
                let setting_entry = settings.iter().find(|(setting, _)| is(name, setting));
                setting_entry.is_some_and(|(_, current)| is(value, current))
                    || ENCODING_SETTINGS.iter().any(|(setting, _)| is(name, setting))
            };
            if pairs.chunks(2).all(|pair| is_noop(&pair[0], &pair[1])) {
                return Ok(Reply::OK);
            }
            Err(CommandError::from_static(
                "ERR CONFIG SET is not supported; a node is configured by its file, flags and environment",
            ))
        }
        _ => Err(CommandError::from_static("ERR only CONFIG GET and SET are supported")),
    }
}

fn settings(session: &Session) -> Vec<(&'static str, String)> {
    let databases = session.server.settings.databases.len().to_string();
    let mut settings = vec![
        ("appendonly", "yes".to_owned()),
        ("databases", databases),
        ("maxclients", limits::REDIS_CONNECTIONS_MAX.to_string()),
        ("maxmemory", "0".to_owned()),
        ("maxmemory-policy", "noeviction".to_owned()),
        ("port", session.server.port.to_string()),
        ("proto-max-bulk-len", limits::VALUE_MAX.to_string()),
        ("save", String::new()),
        ("timeout", "0".to_owned()),
    ];
    settings.extend(ENCODING_SETTINGS.map(|(name, value)| (name, value.to_owned())));
    settings
}

pub(super) fn info(session: &mut Session, args: &Args) -> CommandResult {
    let server = &session.server;
    let view = server.local.view();
    let uptime = server.started.elapsed().as_secs();

    let sections = [
        (
            "Server",
            format!(
                "redis_version:{REDIS_VERSION}\r\ndynamomini_version:{}\r\nredis_mode:cluster\r\ntcp_port:{}\r\nuptime_in_seconds:{uptime}\r\n",
                env!("CARGO_PKG_VERSION"),
                server.port
            ),
        ),
        ("Clients", format!("connected_clients:{}\r\n", server.connections.get())),
        ("Persistence", "loading:0\r\n".to_owned()),
        (
            "Stats",
            format!(
                "total_connections_received:{}\r\ntotal_commands_processed:{}\r\n",
                server.accepted.load(Ordering::Relaxed),
                server.commands.load(Ordering::Relaxed)
            ),
        ),
        ("Replication", "role:master\r\nconnected_slaves:0\r\n".to_owned()),
        (
            "Cluster",
            format!(
                "cluster_enabled:1\r\ndynamomini_node:{}\r\ndynamomini_cluster:{}\r\n",
                view.info().node,
                view.info().cluster
            ),
        ),
    ];

    let is_wanted = |name: &str| {
        let all_sections = ["all", "default", "everything"];
        args.len() == 1 || args[1..].iter().any(|arg| is(arg, name) || all_sections.iter().any(|alias| is(arg, alias)))
    };
    let selected = sections.iter().filter(|(name, _)| is_wanted(name));
    let text: Vec<String> = selected.map(|(name, text)| format!("# {name}\r\n{text}")).collect();
    Ok(Reply::Text(text.join("\r\n")))
}
