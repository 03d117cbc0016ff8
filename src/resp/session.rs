//! Commands that concern the connection: authentication, and the selection of the protocol and the database.

use std::sync::Arc;

use bytes::Bytes;
use dynamomini_commands::args::{Args, integer, is};
use dynamomini_commands::reply::{CommandError, CommandResult, Reply};
use dynamomini_commands::unsupported;
use dynamomini_model::types::Consistency;
use dynamomini_placement::catalog::users::DEFAULT_USER;
use tokio::time::Instant;

use crate::access::Access;
use crate::budget::MemoryBudget;
use crate::scope::CommandScope;
use crate::server::Server;
use crate::state::{ConnectionState, ReplyMode};
use crate::subscriptions::Subscriber;
use crate::topology::Mode;
use crate::{client_list, limitation};

/// The Redis version that is emulated and reported to clients.
pub(super) const REDIS_VERSION: &str = "7.0.15";

/// The state of one connection.
#[derive(Debug)]
pub(super) struct ClientSession {
    pub(super) server: Arc<Server>,
    /// Copied on write, so that in-flight commands keep the state with which they started.
    pub(super) state: Arc<ConnectionState>,
    pub(super) budget: Arc<MemoryBudget>,
    /// The credentials from which the principal in `state` is derived.
    pub(super) access: Access,
    /// Whether to close the connection after the pending replies.
    pub(super) closing: bool,
    /// The pub/sub state, while the connection has a subscription.
    pub(super) subscriber: Option<Subscriber>,
}

impl ClientSession {
    fn state_mut(&mut self) -> &mut ConnectionState {
        Arc::make_mut(&mut self.state)
    }

    /// Reports to the operator that this client has tried something that is not supported.
    pub(super) fn report_limitation(&self, subject: &str, remedy: &'static str) {
        self.server.report_limitation(&self.state, subject, remedy);
    }

    /// Returns a `MOVED` error if the key's slot belongs to another node and the client's slot map may be outdated. The
    /// client's map may be outdated if the server's map has changed since the client connected or was last redirected.
    pub(super) fn redirection(&mut self, key: &[u8]) -> Option<CommandError> {
        if self.server.settings.mode != Mode::Cluster {
            return None;
        }
        let moved =
            self.server.topology.redirection(key, self.state.redirected_at.unwrap_or(self.state.connected_at))?;
        self.state_mut().redirected_at = Some(Instant::now());
        Some(moved)
    }

    /// Authenticates the connection as the given user.
    fn authenticate(&mut self, name: &[u8], password: &[u8]) -> Result<(), CommandError> {
        let logins = &self.server.access.logins;
        // Without any users, the default user accepts any password, as in a Redis server that has no password. The client
        // keeps the access that it already had.
        if !logins.has_users() && name == DEFAULT_USER.as_bytes() && self.state.principal.is_some() {
            return Ok(());
        }
        let login = std::str::from_utf8(name).ok().and_then(|name| logins.authenticate(name, password));
        let Some(login) = login.filter(|login| self.access.admits(login)) else {
            self.server.record_failed_login(self.state.address, name);
            return Err(CommandError::from_static("WRONGPASS invalid username-password pair or user is disabled."));
        };
        self.access.set_login(Some(login));
        self.update_principal();
        Ok(())
    }

    /// Derives the principal from the connection's credentials and the current users.
    pub(super) fn update_principal(&mut self) {
        self.state_mut().principal = self.access.principal();
    }

    /// Checks the client's access again and applies any changed grants. Fails if the client has lost its access, in
    /// which case the connection must be closed.
    pub(super) fn check_access(&mut self) -> Result<(), CommandError> {
        let principal = self.access.check(self.state.principal.as_ref())?;
        if principal != self.state.principal {
            self.state_mut().principal = principal;
        }
        Ok(())
    }
}

pub(super) fn auth(session: &mut ClientSession, args: &Args) -> CommandResult {
    match &args[1..] {
        [_] if !session.server.access.logins.has_users() => {
            return Err(CommandError::from_static(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?",
            ));
        }
        [password] => session.authenticate(DEFAULT_USER.as_bytes(), password)?,
        [name, password] => session.authenticate(name, password)?,
        _ => return Err(CommandError::SYNTAX),
    }
    Ok(Reply::OK)
}

pub(super) fn hello(session: &mut ClientSession, args: &Args) -> CommandResult {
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
                name = Some(checked_name(session, given)?);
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
        (Reply::bulk_str("mode"), Reply::bulk_str(session.server.settings.mode.redis_name())),
        (Reply::bulk_str("role"), Reply::bulk_str("master")),
        (Reply::bulk_str("modules"), Reply::Array(Vec::new())),
    ]))
}

pub(super) fn select(session: &mut ClientSession, args: &Args) -> CommandResult {
    session.state_mut().database = session.server.databases.parse_number(&args[1])?;
    Ok(Reply::OK)
}

pub(super) fn quit(session: &mut ClientSession, _: &Args) -> CommandResult {
    session.closing = true;
    Ok(Reply::OK)
}

pub(super) fn reset(session: &mut ClientSession, _: &Args) -> CommandResult {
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
pub(super) fn ok(_: &mut ClientSession, _: &Args) -> CommandResult {
    Ok(Reply::OK)
}

/// Runs `CONSISTENCY [READ level] [WRITE level]`, which sets R and W for this connection. The level `default` selects
/// the namespace's setting.
pub(super) fn consistency(session: &mut ClientSession, args: &Args) -> CommandResult {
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

/// Validates the name of a client or library, and returns a copy that is charged to the connection.
fn checked_name(session: &ClientSession, name: &[u8]) -> Result<Bytes, CommandError> {
    let is_valid = name.iter().all(|byte| (b'!'..=b'~').contains(byte));
    let error = CommandError::from_static("ERR Client names cannot contain spaces, newlines or special characters.");
    if is_valid { session.budget.retain(name) } else { Err(error) }
}

/// Runs the subcommands of `CLIENT` other than `LIST` and `KILL`.
pub(super) fn client(session: &mut ClientSession, args: &Args) -> CommandResult {
    let rest = &args[2..];
    let is_subcommand = |subcommand: &str| is(&args[1], subcommand);
    match rest {
        [] if is_subcommand("id") => Ok(Reply::Integer(i64::try_from(session.state.id).unwrap_or(i64::MAX))),
        [] if is_subcommand("getname") => {
            let name = &session.state.name;
            Ok(if name.is_empty() { Reply::Null } else { Reply::Bulk(name.clone()) })
        }
        [name] if is_subcommand("setname") => {
            session.state_mut().name = checked_name(session, name)?;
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
            session.state_mut().library[index] = checked_name(session, text)?;
            Ok(Reply::OK)
        }
        [] if is_subcommand("info") => {
            Ok(Reply::Text(session.server.directory.describe(&session.access.client, &session.state)))
        }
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
        _ if is_subcommand("tracking") => {
            session.report_limitation("CLIENT TRACKING", limitation::CLIENT_TRACKING);
            Err(CommandError::err(format!("CLIENT TRACKING is not supported: {}", limitation::CLIENT_TRACKING)))
        }
        _ => {
            let name = format!("CLIENT {}", limitation::command_name(&args[1]));
            session.report_limitation(&name, limitation::UNKNOWN_COMMAND);
            Err(CommandError::err(format!(
                "{name} is not supported; the supported subcommands are ID, GETNAME, SETNAME, SETINFO, INFO, LIST, \
                 KILL, REPLY, NO-EVICT and NO-TOUCH"
            )))
        }
    }
}

/// Runs `CLIENT LIST` or `CLIENT KILL`.
pub(super) async fn client_on_all_nodes(scope: CommandScope, args: Args) -> CommandResult {
    if is(&args[1], "list") {
        return list_clients(&scope, &args).await;
    }
    let result = kill_clients(&scope, &args).await;
    scope.audit("CLIENT KILL", &result);
    result
}

async fn kill_clients(scope: &CommandScope, args: &[Bytes]) -> CommandResult {
    let count = match client_list::parse_kill(&scope.state, &scope.principal()?.identity, args)? {
        Some(filter) => scope.server.local.kill_clients(filter).await,
        None => 0,
    };
    match args {
        [_, _, _address] if count == 0 => Err(CommandError::from_static("ERR No such client")),
        [_, _, _address] => Ok(Reply::OK),
        _ => Ok(Reply::count(count)),
    }
}

async fn list_clients(scope: &CommandScope, args: &[Bytes]) -> CommandResult {
    let query = client_list::parse(&scope.principal()?.identity, args)?;
    let list = scope.server.local.list_clients(query, scope.deadline).await;
    let text = list.map_err(|error| CommandError::from_read(&error))?;
    scope.budget.check_server_limit(text.len())?;
    Ok(Reply::Text(text))
}

/// Runs `FUNCTION`. Functions are unsupported, but `FLUSH` and `LIST` succeed because some clients send them at
/// startup.
pub(super) fn function(session: &mut ClientSession, args: &Args) -> CommandResult {
    match &args[1..] {
        [subcommand, ..] if is(subcommand, "flush") => Ok(Reply::OK),
        [subcommand] if is(subcommand, "list") => Ok(Reply::Array(Vec::new())),
        _ => {
            let reason = unsupported::reason_for(b"fcall").unwrap_or_default();
            session.report_limitation("FUNCTION", reason);
            Err(CommandError::err(format!("FUNCTION is not supported: {reason}")))
        }
    }
}
