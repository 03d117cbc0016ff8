//! Chooses the requests for a command that runs alone, unless it goes to the sequencer of an atomic namespace.
//!
//! A command whose keys are all the same key is atomic: it is one read, one write, or one update at an owner.

use bytes::Bytes;
use dynamomini_commands::args::Args;
use dynamomini_commands::command::{Command, Flag, Handler, Run, SessionCommand};
use dynamomini_commands::remedy::MAKE_ATOMIC;
use dynamomini_commands::reply::{CommandError, CommandResult};
use dynamomini_commands::update::{KeyState, ParsePut, Put};
use dynamomini_commands::{executor, table, unsupported};
use futures_util::future::BoxFuture;

use crate::handlers::{keys, pops, rename, sort, store, strings};
use crate::scope::{CommandScope, KeyPart};
use crate::server::Server;
use crate::session::ClientSession;
use crate::state::ConnectionState;
use crate::{atomic_request, cluster, config, eval, handlers, info, pubsub, sentinel, session};

/// The memory up to which a payload is decoded on a network thread.
const DECODED_INLINE_MAX: usize = 2 * 1024 * 1024;

/// A running command.
pub(super) type Started = BoxFuture<'static, CommandResult>;

/// Starts a command whose number of arguments has been checked. Commands that need the connection's session cannot run
/// here; the caller must handle them.
pub(super) fn run(command: &'static Command, scope: CommandScope, args: Args) -> Started {
    if let Err(error) = handlers::check_split(&scope, command, &args) {
        return Box::pin(async { Err(error) });
    }
    if let Some(handler) = command.handler {
        return function_of(handler)(scope, args);
    }
    match command.run {
        Run::Script(_) => Box::pin(eval::eval(scope, args)),
        Run::Publish(kind) => Box::pin(pubsub::publish(&scope, kind, &args[1], &args[2])),
        Run::Keyless(run) => Box::pin(async move { run(&args, keyless_time(&scope.server, command)) }),
        Run::Read(read) => Box::pin(async move {
            let current = read_key(&scope, command, &args[1]).await?;
            scope.server.stats.record_lookup(current.value.is_some());
            read(&args, scope.context(), current)
        }),
        Run::ReadAll(_) => Box::pin(async move {
            let sources = read_sources(&scope, command, &args).await?;
            for state in &sources {
                scope.server.stats.record_lookup(state.value.is_some());
            }
            executor::combine_sources(command, &args, sources).map(|(_, reply)| reply)
        }),
        Run::Store(_) => Box::pin(async move {
            if let Some(key) = command.only_key(&args) {
                return scope.update(key, &args).await;
            }
            store::store(scope, command, &args).await
        }),
        Run::Put(parse) => Box::pin(async move { put(&scope, parse, &args).await }),
        Run::Update(parse) => Box::pin(async move {
            // Argument errors are reported without contacting an owner.
            parse(&args).map(drop)?;
            scope.update(&args[1], &args).await
        }),
        Run::OnKeys(_) | Run::Blocking(..) => {
            Box::pin(async move { Err(reject_in_ordinary_namespace(&scope.server, &scope.state, command)) })
        }
        Run::Immediate(_) | Run::Transaction(_) | Run::Listener => Box::pin(async move {
            Err(CommandError::err(format!("'{}' can only run directly on a client connection", command.name)))
        }),
    }
}

fn function_of(handler: Handler) -> fn(CommandScope, Args) -> Started {
    match handler {
        Handler::Client => |scope, args| Box::pin(session::client_on_all_nodes(scope, args)),
        Handler::Cluster => |scope, args| Box::pin(cluster::cluster(scope, args)),
        Handler::ConfigSet => |scope, args| Box::pin(config::set_on_all_nodes(scope, args)),
        Handler::Copy => |scope, args| Box::pin(keys::copy(scope, args)),
        Handler::Dbsize => |scope, args| Box::pin(keys::dbsize(scope, args)),
        Handler::Del => |scope, args| Box::pin(keys::del(scope, args)),
        Handler::Flushall => |scope, args| Box::pin(keys::flushall(scope, args)),
        Handler::Flushdb => |scope, args| Box::pin(keys::flushdb(scope, args)),
        Handler::Getex => |scope, args| Box::pin(strings::getex(scope, args)),
        Handler::Info => |scope, args| Box::pin(info::info(scope, args)),
        Handler::Keys => |scope, args| Box::pin(keys::keys(scope, args)),
        Handler::Lmove => |scope, args| Box::pin(pops::lmove(scope, args)),
        Handler::Lmpop => |scope, args| Box::pin(pops::lmpop(scope, args)),
        Handler::Mset => |scope, args| Box::pin(strings::mset(scope, args)),
        Handler::Msetnx => |scope, args| Box::pin(strings::msetnx(scope, args)),
        Handler::Pfmerge => |scope, args| Box::pin(strings::pfmerge(scope, args)),
        Handler::Pubsub => |scope, args| Box::pin(pubsub::pubsub(scope, args)),
        Handler::Randomkey => |scope, args| Box::pin(keys::randomkey(scope, args)),
        Handler::Rename => |scope, args| Box::pin(rename::rename(scope, args)),
        Handler::Renamenx => |scope, args| Box::pin(rename::renamenx(scope, args)),
        Handler::Scan => |scope, args| Box::pin(keys::scan(scope, args)),
        Handler::Script => |scope, args| Box::pin(eval::script(scope, args)),
        Handler::Sentinel => |scope, args| Box::pin(sentinel::sentinel(scope, args)),
        Handler::Set => |scope, args| Box::pin(strings::set(scope, args)),
        Handler::Sort => |scope, args| Box::pin(sort::sort(scope, args, true)),
        Handler::SortRo => |scope, args| Box::pin(sort::sort(scope, args, false)),
        Handler::Wait => |scope, args| Box::pin(keys::wait(scope, args)),
        Handler::Zmpop => |scope, args| Box::pin(pops::zmpop(scope, args)),
    }
}

/// Runs a command that needs the connection's session.
pub(super) fn run_on_session(command: SessionCommand, session: &mut ClientSession, args: &Args) -> CommandResult {
    match command {
        SessionCommand::Auth => session::auth(session, args),
        SessionCommand::Client => session::client(session, args),
        SessionCommand::Config => config::config(session, args),
        SessionCommand::Consistency => session::consistency(session, args),
        SessionCommand::Describe => table::describe(args),
        SessionCommand::Function => session::function(session, args),
        SessionCommand::Hello => session::hello(session, args),
        SessionCommand::Latency => info::latency(session, args),
        SessionCommand::NoEffect => session::ok(session, args),
        SessionCommand::Psubscribe => pubsub::psubscribe(session, args),
        SessionCommand::Punsubscribe => pubsub::punsubscribe(session, args),
        SessionCommand::Quit => session::quit(session, args),
        SessionCommand::Reset => session::reset(session, args),
        SessionCommand::Role => info::role(session, args),
        SessionCommand::Select => session::select(session, args),
        SessionCommand::Slowlog => info::slowlog(session, args),
        SessionCommand::Ssubscribe => pubsub::ssubscribe(session, args),
        SessionCommand::Subscribe => pubsub::subscribe(session, args),
        SessionCommand::Sunsubscribe => pubsub::sunsubscribe(session, args),
        SessionCommand::Unsubscribe => pubsub::unsubscribe(session, args),
    }
}

/// Reports to the operator that a command needs an atomic namespace, and returns the error for the client.
pub(super) fn reject_in_ordinary_namespace(
    server: &Server,
    client: &ConnectionState,
    command: &Command,
) -> CommandError {
    let name = command.name.as_bytes();
    server.report_limitation(
        client,
        &command.name.to_uppercase(),
        unsupported::reason_for(name).unwrap_or(MAKE_ATOMIC),
    );
    unsupported::error(name)
}

/// Returns the time in microseconds for a command without a key, if the command uses it. Reading the clock takes a lock.
pub(super) fn keyless_time(server: &Server, command: &Command) -> u64 {
    if command.has(Flag::ReadsClock) { server.scripts.clock.next_us() } else { 0 }
}

fn needed_part(command: &Command) -> KeyPart {
    if !command.has(Flag::HeaderOnly) {
        KeyPart::Value
    } else if command.has(Flag::AllowsSiblings) {
        KeyPart::Existence
    } else if command.has(Flag::ReadsType) {
        KeyPart::Type
    } else {
        KeyPart::Header
    }
}

async fn read_key(scope: &CommandScope, command: &Command, key: &Bytes) -> Result<KeyState, CommandError> {
    match needed_part(command) {
        KeyPart::Value => scope.read(key).await,
        part => scope.read_part(key, part).await,
    }
}

/// Returns the state of each source key. If all keys of the command are the same, they all get the same state.
async fn read_sources(scope: &CommandScope, command: &Command, args: &[Bytes]) -> Result<Vec<KeyState>, CommandError> {
    if let Some(key) = command.only_key(args) {
        let state = read_key(scope, command, key).await?;
        return Ok(vec![state; command.sources_of(args).count()]);
    }
    let keys: Vec<Bytes> = command.sources_of(args).cloned().collect();
    match needed_part(command) {
        KeyPart::Value => scope.read_all(&keys).await,
        part => scope.read_parts(&keys, part).await,
    }
}

async fn put(scope: &CommandScope, parse: ParsePut, args: &[Bytes]) -> CommandResult {
    let time = scope.time_bounds().await?;
    let mut reservation = scope.budget.reservation();
    let mut is_large = false;
    let parsed = parse(args, time, &mut |bytes| {
        is_large = bytes > DECODED_INLINE_MAX || !scope.budget.fits(bytes);
        if is_large { Err(CommandError::values_too_large()) } else { reservation.set(bytes) }
    });
    if is_large {
        drop(reservation);
        return Box::pin(put_large(scope, parse, args)).await;
    }
    write_put(scope, &args[1], parsed?).await
}

/// Decodes a payload on a worker thread. A connection does so for one command at a time, which bounds its memory.
async fn put_large(scope: &CommandScope, parse: ParsePut, args: &[Bytes]) -> CommandResult {
    let scope = scope.after_earlier_commands().await?;
    let mut reservation = scope.budget.reservation();
    let time = scope.time_bounds().await?;
    let owned_args = args.to_vec();
    let job = move || {
        let parsed = parse(&owned_args, time, &mut |bytes| reservation.set(bytes));
        (parsed, reservation)
    };
    let decoded = scope.server.decoders.run(job).await;
    let (parsed, _reservation) = decoded.ok_or_else(|| CommandError::unavailable("the node is shutting down"))?;
    write_put(&scope, &args[1], parsed?).await
}

async fn write_put(scope: &CommandScope, key: &Bytes, put: Put) -> CommandResult {
    let Put { value, expiry, reply, if_exists } = put;
    atomic_request::check_type(scope, key, &value)?;
    match if_exists {
        None => scope.set(key, value, expiry).await.map(|()| reply),
        Some(_) if scope.create(key, value, expiry).await? => Ok(reply),
        Some(rejection) => rejection,
    }
}
