//! The `redis` library.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use dynamomini_wire::script::ScriptId;
use mlua::Value;
use ring::digest;

use crate::limits;
use crate::lua::budget::Abort;
use crate::lua::convert::{tagged, to_lua};
use crate::lua::errors::Raised;
use crate::lua::library::{Call, Library, as_number};
use crate::reply::{CommandError, CommandResult, Reply, format_score};

const CONSTANTS: [(&str, i32); 10] = [
    ("LOG_DEBUG", 0),
    ("LOG_VERBOSE", 1),
    ("LOG_NOTICE", 2),
    ("LOG_WARNING", 3),
    ("REPL_NONE", 0),
    ("REPL_AOF", 1),
    ("REPL_SLAVE", 2),
    ("REPL_REPLICA", 2),
    ("REPL_ALL", 3),
    ("REDIS_VERSION_NUM", 0x07_00_0f),
];

/// The maximum length of a message of `redis.log`. A longer message is truncated.
const LOG_MESSAGE_MAX: usize = 1024;

/// The services that a script uses.
pub(crate) trait Host {
    /// Runs a command. `args` is not empty.
    fn call(&mut self, args: &[Bytes]) -> Result<CommandResult, Abort>;

    /// Logs a message at one of the levels `LOG_DEBUG` (0) to `LOG_WARNING` (3).
    fn log(&mut self, level: i64, message: &str);
}

/// The library's state during one run of a script.
#[derive(Default)]
pub(super) struct ScriptSession {
    pub(super) host: RefCell<Option<Rc<RefCell<dyn Host>>>>,
    /// Whether the script has selected RESP3 with `redis.setresp`.
    pub(super) resp3: Cell<bool>,
}

pub fn sha1(bytes: &[u8]) -> ScriptId {
    let mut id = ScriptId::default();
    id.copy_from_slice(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, bytes).as_ref());
    id
}

pub fn hex(id: &ScriptId) -> String {
    HEXLOWER.encode(id)
}

pub(super) fn define(library: &Library<'_>) -> mlua::Result<Rc<ScriptSession>> {
    CONSTANTS.into_iter().try_for_each(|(name, value)| library.table.raw_set(name, value))?;
    library.table.raw_set("REDIS_VERSION", "7.0.15")?;

    let session = Rc::new(ScriptSession::default());
    let define_method = |name, method: fn(&ScriptSession, &Call<'_>) -> mlua::Result<Value>| {
        let session = session.clone();
        library.define(name, move |call| method(&session, &call))
    };
    define_method("call", |session, call| match session.run_command(call)? {
        Ok(reply) => to_lua(call, reply, session.resp3.get()),
        Err(CommandError { text, .. }) => Err(Raised::Reply(text.into_owned()).into()),
    })?;
    define_method("pcall", |session, call| to_lua(call, Reply::from(session.run_command(call)?), session.resp3.get()))?;
    define_method("setresp", ScriptSession::set_protocol)?;
    define_method("log", ScriptSession::log)?;

    library.define("sha1hex", |call| match call.args.len() {
        1 => {
            let text = call.lua.coerce_string(call.value(1))?;
            let id = text.map_or_else(|| sha1(b""), |text| sha1(&text.as_bytes()));
            call.budget.check().map(|()| hex(&id))
        }
        _ => Err(Raised::err("wrong number of arguments").into()),
    })?;
    library.define("status_reply", |call| reply_table(&call, "ok", <[u8]>::to_vec))?;
    library.define("error_reply", |call| reply_table(&call, "err", with_error_code))?;

    // The result of a script is always replicated as a whole, so these two functions have no effect.
    library.define("replicate_commands", |_| Ok(true))?;
    library.define("set_repl", |call| match call.value(1).as_integer() {
        Some(0..=3) => Ok(()),
        _ => Err(Raised::err("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.").into()),
    })?;
    Ok(session)
}

fn reply_table(call: &Call<'_>, field: &str, format: fn(&[u8]) -> Vec<u8>) -> mlua::Result<Value> {
    match call.value(1) {
        Value::String(text) if call.args.len() == 1 => {
            tagged(call.lua, field, call.lua.create_string(format(&text.as_bytes()))?)
        }
        _ => tagged(call.lua, "err", "ERR wrong number or type of arguments"),
    }
}

/// Ensures that an error message starts with an error code. A one-word message gets the prefix `ERR`. The first word of
/// a longer message is taken to be its code.
fn with_error_code(text: &[u8]) -> Vec<u8> {
    let mut text = text.strip_prefix(b"-").unwrap_or(text);
    while let [rest @ .., b'\r' | b'\n'] = text {
        text = rest;
    }
    if text.contains(&b' ') { text.to_vec() } else { [b"ERR ", text].concat() }
}

impl ScriptSession {
    fn with_host<T>(&self, action: impl FnOnce(&mut dyn Host) -> T) -> mlua::Result<T> {
        let host = self.host.borrow().clone().ok_or_else(|| mlua::Error::runtime("no script is running"))?;
        let mut host = host.borrow_mut();
        Ok(action(&mut *host))
    }

    fn run_command(&self, call: &Call<'_>) -> mlua::Result<CommandResult> {
        call.budget.check()?;
        match command_arguments(call) {
            Ok(args) => self.with_host(|host| host.call(&args))?.map_err(|reason| call.budget.abort(reason)),
            Err(error) => Ok(Err(error)),
        }
    }

    fn set_protocol(&self, call: &Call<'_>) -> mlua::Result<Value> {
        if call.args.len() != 1 {
            return Err(Raised::err("redis.setresp() requires one argument.").into());
        }
        match call.integer(1) {
            Ok(version @ (2 | 3)) => self.resp3.set(version == 3),
            _ => return Err(Raised::err("RESP version must be 2 or 3.").into()),
        }
        Ok(Value::Nil)
    }

    fn log(&self, call: &Call<'_>) -> mlua::Result<Value> {
        let level = match call.integer(1) {
            _ if call.args.len() < 2 => Err("redis.log() requires two arguments or more."),
            Ok(level @ 0..=3) => Ok(level),
            Ok(_) => Err("Invalid debug level."),
            Err(_) => Err("First argument must be a number (log level)."),
        };
        let level = level.map_err(Raised::err)?;

        let mut message = Vec::new();
        for value in call.args.iter().skip(1) {
            if let Some(text) = call.lua.coerce_string(value.clone())? {
                let room = LOG_MESSAGE_MAX - message.len();
                message.extend(text.as_bytes().iter().chain(b" ").take(room));
            }
        }
        self.with_host(|host| host.log(level, String::from_utf8_lossy(&message).trim_end()))?;
        Ok(Value::Nil)
    }
}

/// Converts the arguments of `redis.call`.
fn command_arguments(call: &Call<'_>) -> Result<Vec<Bytes>, CommandError> {
    /// Integers below this bound are written without an exponent.
    const PLAIN_INTEGER_BOUND: u64 = 10_u64.pow(17);

    if call.args.is_empty() {
        return Err(CommandError::from_static("ERR Please specify at least one argument for this redis lib call"));
    }
    // A script can pass the same Lua string thousands of times, and each argument is copied. The Lua memory limit does
    // not cover those copies, so check their total size here.
    let size: usize = call.args.iter().filter_map(Value::as_string).map(|text| text.as_bytes().len()).sum();
    if size > limits::REDIS_COMMAND_MAX {
        let limit = limits::REDIS_COMMAND_MAX;
        return Err(CommandError::err(format!("the command has {size} bytes, which exceeds the limit of {limit}")));
    }

    let args = call.args.iter().map(|value| match value {
        Value::String(text) => Some(Bytes::copy_from_slice(&text.as_bytes())),
        Value::Integer(integer) if integer.unsigned_abs() < PLAIN_INTEGER_BOUND => Some(integer.to_string().into()),
        other => as_number(other).map(|number| format_score(number).into()),
    });
    args.collect::<Option<_>>()
        .ok_or(CommandError::from_static("ERR Lua redis lib command arguments must be strings or integers"))
}
