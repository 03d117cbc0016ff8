//! The listener's part of `EVAL`, its variants and `SCRIPT`: checking grants, maintaining the script cache, and
//! choosing where a script runs. A script runs on an owner of the key that it uses.
//!
//! `SCRIPT LOAD` and `SCRIPT FLUSH` apply to all reachable nodes, but `SCRIPT EXISTS` reports only the receiving node.

use std::borrow::Cow;

use bytes::Bytes;
use data_encoding::HEXLOWER_PERMISSIVE;
use dynamomini_commands::abbreviation::OmittedScripts;
use dynamomini_commands::args::{Args, is};
use dynamomini_commands::envelope::{Caller, ChannelRule, CommandOutput, ScriptedReply, ScriptedTransaction};
use dynamomini_commands::lua::Abort;
use dynamomini_commands::reply::{CommandError, CommandResult, Reply};
use dynamomini_commands::script::ScriptRuntime;
use dynamomini_commands::{envelope, lua, script, table};
use dynamomini_model::types::Namespace;
use dynamomini_node::ScriptAbortReason;
use dynamomini_transport::{Identity, Permission};
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::Watch;
use dynamomini_wire::pubsub::Message;
use dynamomini_wire::script::{ScriptId, ScriptRequest};
use futures_util::future::join_all;

use crate::scope::CommandScope;
use crate::script_state::Origin;
use crate::server::Server;
use crate::subscriptions::EVENT_PREFIXES;
use crate::{limitation, pubsub};

/// The maximum number of restarts of a script. A script is restarted if it accesses an unexpected key first. More than
/// one restart is needed only if the script derives the name of the key from the current time.
const RESTARTS_MAX: usize = 2;

const HELP: [&str; 11] = [
    "SCRIPT <subcommand> [<arg> ...]. Subcommands are:",
    "EXISTS <sha1> [<sha1> ...]",
    "    Report which of these scripts are in the cache of this node.",
    "FLUSH [ASYNC|SYNC]",
    "    Empty the script caches of all reachable nodes.",
    "KILL",
    "    Stop the slow scripts that run on this node. They write nothing.",
    "LOAD <script>",
    "    Compile a script and add it to the caches of all reachable nodes.",
    "HELP",
    "    Print this help.",
];

/// Runs `EVAL`, `EVALSHA`, `EVAL_RO` or `EVALSHA_RO`.
///
/// The script is expected to use its first declared key, leaving out those that it could not use. If the first key that
/// it uses is a different one, the script is aborted before it has had any effect, and starts again at an owner of that
/// key.
pub(super) async fn eval(scope: CommandScope, args: Args) -> CommandResult {
    eval_with_restarts(scope, args, RESTARTS_MAX).await
}

/// Runs a script that is part of a transaction and declares no keys. Such a script runs separately from the
/// transaction's other commands and not atomically with them, so it is not allowed to use any key.
pub(super) async fn eval_without_keys(scope: CommandScope, args: Args) -> CommandResult {
    eval_with_restarts(scope, args, 0).await
}

async fn eval_with_restarts(scope: CommandScope, mut args: Args, restarts: usize) -> CommandResult {
    let (declared, _) = script::keys_and_args(&args)?;
    authorize(&scope, None)?;
    let key = declared.iter().find(|key| scope.validate(key, &[Permission::Script, Permission::Get]).is_ok()).cloned();
    if !resolve(&scope, &mut args).await {
        return Err(script::NO_SCRIPT);
    }

    let commands = [args];
    let outputs =
        run(&scope, key, &commands, None, restarts).await.map_err(|error| match table::eval_kind(&commands[0]) {
            Some(kind) if kind.is_read_only && error.is_uncertain() => CommandError::READ_UNAVAILABLE,
            _ => error,
        })?;
    let output = outputs.and_then(|mut outputs| outputs.pop());
    let CommandOutput { reply, messages } = output.ok_or(CommandError::MALFORMED_REPLY)?;
    publish(&scope, &messages).await?;
    match reply {
        Reply::Error(error) => Err(error),
        reply => Ok(reply),
    }
}

/// The reaction of a transaction to a script that uses another key than the transaction's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OnOtherKey {
    Fail,
    /// Starts again on that key. It is allowed only if all commands are scripts.
    Restart,
    /// Returns `None` without reporting an error, because the caller has another way to run the commands.
    Cancel,
}

/// Like [`CommandScope::transact`], for commands that include scripts. The caller has called [`authorize`], and must
/// [`publish`] the messages.
pub(super) async fn transact(
    scope: &CommandScope,
    key: &Bytes,
    commands: &[Args],
    watch: Option<Watch>,
    on_other_key: OnOtherKey,
) -> Result<Option<Vec<CommandOutput>>, CommandError> {
    let may_restart = on_other_key == OnOtherKey::Restart;
    debug_assert!(!may_restart || watch.is_none() && commands.iter().all(|args| table::eval_kind(args).is_some()));
    let mut commands = commands.to_vec();
    for args in &mut commands {
        // If an `EVALSHA` names an unknown script, the command is left unchanged. It fails when the transaction
        // executes it.
        resolve(scope, args).await;
    }
    if on_other_key == OnOtherKey::Cancel {
        let reply = submit(scope, Some(key), &commands, watch).await?;
        let reply = reply.filter(|reply| reply.report.abort != Some(Abort::OtherKey));
        return reply.map(|reply| complete(scope, Some(key), &commands, reply)).transpose();
    }
    run(scope, Some(key.clone()), &commands, watch, if may_restart { RESTARTS_MAX } else { 0 }).await
}

/// Runs commands on `key`. If a script first uses another key, runs them again on that key, up to `restarts` times.
/// Returns `None` if the watched key has changed.
async fn run(
    scope: &CommandScope,
    mut key: Option<Bytes>,
    commands: &[Args],
    mut watch: Option<Watch>,
    mut restarts: usize,
) -> Result<Option<Vec<CommandOutput>>, CommandError> {
    let mut scope = Cow::Borrowed(scope);
    loop {
        let Some(mut reply) = submit(&scope, key.as_ref(), commands, watch.take()).await? else { return Ok(None) };
        let Some(Blob(first_key)) = reply.report.first_key.take().filter(|_| restarts > 0) else {
            return complete(&scope, key.as_deref(), commands, reply).map(Some);
        };
        authorize(&scope, Some(&first_key))?;
        // So far, the script has waited only for those earlier commands of the connection that use the script's
        // declared keys. Earlier commands on `first_key` may still be in flight, so wait for them before restarting the
        // script.
        scope = Cow::Owned(scope.after_earlier_commands().await?);
        (key, restarts) = (Some(first_key), restarts - 1);
    }
}

/// Checks that the client may run scripts on `key`. If `key` is `None`, the `script` grant on any key is sufficient.
pub(super) fn authorize(scope: &CommandScope, key: Option<&[u8]>) -> Result<(), CommandError> {
    if !has_script_grant(scope)? {
        scope.server.report_limitation(&scope.state, "a script without the script grant", limitation::SCRIPT_GRANT);
        let name = scope.state.user();
        let text = format!("client {name} needs the script grant, which * does not include; grant *+script");
        return Err(CommandError::denied(text));
    }
    key.map_or(Ok(()), |key| scope.validate(key, &[Permission::Script]))
}

/// Checks whether the client has the `script` grant on any key.
fn has_script_grant(scope: &CommandScope) -> Result<bool, CommandError> {
    let Identity::Client { grants, .. } = &scope.principal()?.identity else { return Ok(true) };
    Ok(grants.allows_anywhere(Permission::Script))
}

/// Caches the script of an `EVAL`, and rewrites an `EVALSHA` as an `EVAL`. Returns false if the script is unknown.
pub(super) async fn resolve(scope: &CommandScope, args: &mut Args) -> bool {
    let Some(kind) = table::eval_kind(args) else { return true };
    let cache = &scope.server.scripts.cache;
    let meters = scope.server.local.redis_meters();
    meters.scripts.increment();
    if !kind.is_by_id {
        // Cache the script now, without waiting for it to compile, because the next command in the client's pipeline
        // may be an `EVALSHA` for the same script.
        if script::check_header(&args[1]).is_ok() {
            cache.insert(&args[1], Origin::Eval);
        }
        return true;
    }

    let Some(id) = parse_id(&args[1]) else { return false };
    let mut source = cache.get(&id);
    if source.is_none() {
        meters.script_cache_misses.increment();
        source = Box::pin(scope.server.local.send_to_script_caches(ScriptRequest::Fetch(id))).await;
        source = source.filter(|source| cache.insert(source, Origin::Load) == id);
    }
    let Some(source) = source else { return false };
    args[0] = Bytes::from_static(if kind.is_read_only { b"eval_ro" } else { b"eval" });
    args[1] = source;
    true
}

/// Checks whether [`resolve`] would find a command's script, if it has one, without asking other nodes.
pub(super) fn is_cached(server: &Server, args: &[Bytes]) -> bool {
    let is_by_id = table::eval_kind(args).is_some_and(|kind| kind.is_by_id);
    !is_by_id || parse_id(&args[1]).is_none_or(|id| server.scripts.cache.get(&id).is_some())
}

fn parse_id(text: &[u8]) -> Option<ScriptId> {
    let mut id = ScriptId::default();
    if text.len() != 2 * id.len() {
        return None;
    }
    HEXLOWER_PERMISSIVE.decode_mut(text, &mut id).ok()?;
    Some(id)
}

/// Runs commands at an owner of `key`, or on this node if there is no key. Returns `None` if the watched key has
/// changed.
async fn submit(
    scope: &CommandScope,
    key: Option<&Bytes>,
    commands: &[Args],
    watch: Option<Watch>,
) -> Result<Option<ScriptedReply>, CommandError> {
    let commands = commands.iter().map(|args| args.iter().cloned().map(Blob).collect()).collect();
    let transaction = ScriptedTransaction { key: key.cloned().map(Blob), channels: channel_rules(scope)?, commands };
    let omitted = OmittedScripts::of(&transaction.commands, &*scope.server.scripts);
    let mut memory = scope.budget.reservation();
    memory.set(omitted.included_bytes)?;
    let encode = |caller| Ok(omitted.encode(&envelope::scripted(caller, &transaction)));

    let encoded = match key {
        Some(key) => scope.execute(key, watch, encode).await?,
        None => {
            let caller = Caller { resp3: scope.state.resp3, may_put: false, may_delete: false };
            let command = encode(caller).map_err(CommandError::err)?;
            let encoded = scope.server.local.execute_without_key(command, scope.deadline).await;
            Some(encoded.map_err(|error| CommandError::from_read(&error))?)
        }
    };
    encoded.map(|encoded| blob::decode(&encoded).map_err(|_| CommandError::MALFORMED_REPLY)).transpose()
}

/// Returns rules that describe the channels to which the client may publish. The owner that runs the script uses these
/// rules, because it knows neither the client's grants nor this listener's mapping of prefixes to namespaces.
pub(super) fn channel_rules(scope: &CommandScope) -> Result<Vec<ChannelRule>, CommandError> {
    let rule = |prefix: &[u8], is_allowed| ChannelRule { prefix: Blob::copy(prefix), is_allowed };
    let Identity::Client { grants, .. } = &scope.principal()?.identity else { return Ok(vec![rule(b"", true)]) };
    if scope.state.has_full_access() {
        return Ok(vec![rule(b"", true)]);
    }

    let routes = scope.server.settings.prefixes.iter().map(|(prefix, namespace)| (prefix.as_bytes(), namespace));
    let default_route: (&[u8], &Namespace) = (b"", scope.server.database(0));
    // A rule cannot examine the key of a keyspace event, so a script needs the grant for all keys of the database.
    let mut rules = Vec::new();
    let database = scope.state.database;
    let mut reachable = routes.clone().chain([(&b""[..], scope.server.database(database))]);
    let may_write_all = reachable.all(|(prefix, namespace)| grants.allows(Permission::Put, namespace, prefix));
    for prefix in EVENT_PREFIXES {
        if may_write_all {
            rules.push(rule(format!("{prefix}{database}__:").as_bytes(), true));
        }
        rules.push(rule(prefix.as_bytes(), false));
    }
    for (route, namespace) in routes.chain([default_route]) {
        let narrower = grants
            .iter()
            .map(|grant| &grant.prefix[..])
            .filter(|prefix| prefix.len() > route.len() && prefix.starts_with(route));
        rules.extend(
            narrower
                .filter(|prefix| grants.allows(Permission::Put, namespace, prefix))
                .map(|prefix| rule(prefix, true)),
        );
        rules.push(rule(route, grants.allows(Permission::Put, namespace, route)));
    }
    Ok(rules)
}

/// Updates the metrics and the script cache from an owner's reply, and returns the output of each command.
pub(super) fn complete(
    scope: &CommandScope,
    key: Option<&[u8]>,
    commands: &[Args],
    reply: ScriptedReply,
) -> Result<Vec<CommandOutput>, CommandError> {
    let abort = reply.report.abort;
    if let Some(reason) = abort {
        scope.server.local.redis_meters().script_aborts(label(reason)).increment();
        report_abort(scope, commands, reason);
    }
    let outputs = reply.into_outputs(commands).map_err(|error| match error.text.strip_prefix("ERR ") {
        // The listener chooses this error code, so that it does not depend on the owner's version.
        Some(text) if abort == Some(Abort::OtherKey) => CommandError::cross_slot(text),
        _ => scope.explain(key.unwrap_or_default(), error),
    })?;
    for (args, output) in commands.iter().zip(&outputs) {
        if matches!(&output.reply, Reply::Error(error) if error.text.starts_with(lua::COMPILE_ERROR)) {
            scope.server.scripts.cache.remove(&args[1]);
        }
    }
    Ok(outputs)
}

/// Publishes the messages of a committed script.
pub(super) async fn publish(scope: &CommandScope, messages: &[Message]) -> Result<(), CommandError> {
    if messages.is_empty() {
        return Ok(());
    }

    // Publish only after the connection's earlier commands have finished, so that these messages cannot overtake
    // earlier writes or messages.
    scope.budget.wait_for_turn(scope.sequence).await;
    let published: Vec<_> = messages
        .iter()
        .map(|message| pubsub::publish(scope, message.kind, &message.channel, &message.payload))
        .collect();
    match join_all(published).await.into_iter().find_map(Result::err) {
        // The error must start with `UNCERTAIN`. Any other error code would tell the client that nothing was written.
        Some(error) => {
            Err(CommandError::uncertain(format!("the script was applied, but failed to publish: {}", error.text)))
        }
        None => Ok(()),
    }
}

/// Reports an aborted script to the operator. The script is named by the start of its SHA-1, if only one can be meant.
fn report_abort(scope: &CommandScope, commands: &[Args], reason: Abort) {
    let (problem, remedy) = match reason {
        Abort::Time => ("ran for too long", limitation::SCRIPT_TIME),
        Abort::Memory => ("ran out of memory", limitation::SCRIPT_MEMORY),
        Abort::Output => ("had too much output", limitation::SCRIPT_OUTPUT),
        Abort::OtherKey => ("used a second key", limitation::SCRIPT_KEYS),
        Abort::Killed => return,
    };
    let mut scripts = commands.iter().filter(|args| table::eval_kind(args).is_some());
    let subject = match (scripts.next(), scripts.next()) {
        (Some(args), None) => format!("script {:.8} {problem}", lua::hex(&lua::sha1(&args[1]))),
        _ => format!("a script inside MULTI {problem}"),
    };
    scope.server.report_limitation(&scope.state, &subject, remedy);
}

fn label(reason: Abort) -> ScriptAbortReason {
    match reason {
        Abort::Time => ScriptAbortReason::Time,
        Abort::Memory => ScriptAbortReason::Memory,
        Abort::Output => ScriptAbortReason::Output,
        Abort::Killed => ScriptAbortReason::Killed,
        Abort::OtherKey => ScriptAbortReason::SecondKey,
    }
}

/// Runs `SCRIPT`.
pub(super) async fn script(scope: CommandScope, args: Args) -> CommandResult {
    let scripts = &scope.server.scripts;
    match &args[1..] {
        [subcommand, source] if is(subcommand, "load") => load(&scope, source.clone()).await,
        [subcommand, ids @ ..] if is(subcommand, "exists") && !ids.is_empty() => {
            let exists = |id: &Bytes| parse_id(id).and_then(|id| scripts.cache.get(&id)).is_some();
            Ok(Reply::Array(ids.iter().map(exists).map(Reply::boolean).collect()))
        }
        [subcommand, options @ ..] if is(subcommand, "flush") => {
            if options.len() > 1 || !options.iter().all(|option| is(option, "sync") || is(option, "async")) {
                return Err(CommandError::err("SCRIPT FLUSH only support SYNC|ASYNC option"));
            }
            // Some clients flush at startup. A client without the grant has no scripts, so it has nothing to flush.
            if has_script_grant(&scope)? {
                scripts.cache.clear();
                scope.server.local.send_to_script_caches(ScriptRequest::Flush).await;
                scope.audit("SCRIPT FLUSH", &Ok(Reply::OK));
            }
            Ok(Reply::OK)
        }
        [subcommand] if is(subcommand, "kill") => {
            let result = kill(&scope).await;
            scope.audit("SCRIPT KILL", &result);
            result
        }
        [subcommand] if is(subcommand, "help") => Ok(Reply::Array(HELP.map(Reply::Simple).into())),
        _ => {
            let subcommand: String = String::from_utf8_lossy(&args[1]).chars().take(128).collect();
            Err(CommandError::err(format!(
                "unknown subcommand or wrong number of arguments for '{subcommand}'. Try SCRIPT HELP."
            )))
        }
    }
}

/// Aborts the slow scripts of this node. If it has none, aborts those of the other nodes, such as a sequencer.
async fn kill(scope: &CommandScope) -> CommandResult {
    authorize(scope, None)?;
    let server = &scope.server;
    if server.scripts.running.kill_slow() > 0 || server.local.send_to_script_caches(ScriptRequest::Kill).await.is_some()
    {
        return Ok(Reply::OK);
    }
    Err(CommandError::from_static("NOTBUSY No scripts in execution right now."))
}

async fn load(scope: &CommandScope, source: Bytes) -> CommandResult {
    authorize(scope, None)?;
    script::check_header(&source)?;
    let local = &scope.server.local;
    let limits = scope.server.scripts.limits(false);
    let compiled = source.clone();
    let checked = local.run_scripts(scope.deadline, move || lua::check_syntax(&compiled, limits)).await;
    let checked = checked.map_err(|error| CommandError::from_read(&error))?;
    checked.map_err(|reason| script::abort_error(reason, limits, None))??;

    let id = scope.server.scripts.cache.insert(&source, Origin::Load);
    local.send_to_script_caches(ScriptRequest::Store(Blob(source))).await;
    Ok(Reply::bulk_str(&lua::hex(&id)))
}
