//! The state that a node keeps for scripts.

mod cache;
mod clock;
mod running;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
pub(super) use cache::Origin;
use dynamomini_commands::interpreter::CommandInterpreter;
use dynamomini_commands::lua::{Abort, ScriptLimits};
use dynamomini_commands::script::ScriptRuntime;
use dynamomini_common::env::Env;
use dynamomini_common::headroom::Headroom;
use dynamomini_common::log_limiter::LogLimiter;
use dynamomini_node::{LocalClient, RedisLimitations};
use dynamomini_wire::script::{ScriptId, ScriptRequest};
use parking_lot::Mutex;

use crate::script_state::cache::Cache;
use crate::script_state::clock::Clock;
use crate::script_state::running::Running;
use crate::{limitation, limits};

/// The default time limit of a script in an ordinary namespace, where a script has one key.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The default in an atomic namespace, where one script of a job queue may delete its whole backlog.
const ATOMIC_TIMEOUT: Duration = Duration::from_secs(30);

/// The configured limits of the scripts that run on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScriptSettings {
    /// The maximum running time. `None` selects a default that depends on the kind of namespace.
    pub timeout: Option<Duration>,
    /// The maximum memory in bytes.
    pub memory: usize,
}

impl Default for ScriptSettings {
    fn default() -> Self {
        Self { timeout: None, memory: 64 * 1024 * 1024 }
    }
}

/// The state that a node's listener and interpreter share.
#[derive(Debug)]
pub struct ScriptState {
    settings: ScriptSettings,
    /// The time limit from `CONFIG SET` in milliseconds, or zero if the settings apply.
    timeout_override_ms: AtomicU64,
    pub(super) cache: Cache,
    pub(super) running: Running,
    pub(super) clock: Clock,
    /// Limits the rate at which `redis.log` writes to the node's log.
    log_limiter: LogLimiter,
    limitations: Arc<RedisLimitations>,
    headroom: Arc<Headroom>,
    /// Held by the one script that may use much memory while the node has little.
    large_script: Mutex<()>,
}

/// Gives a node an interpreter that runs scripts within these limits. A command runs on a node that owns its key, so
/// every node needs an interpreter, even a node that has no Redis listener.
pub fn register_interpreter(node: &LocalClient, settings: ScriptSettings, env: &Env) -> Arc<ScriptState> {
    let state = Arc::new(ScriptState {
        settings,
        timeout_override_ms: AtomicU64::new(0),
        cache: Cache::new(node.headroom().clone()),
        running: Running::default(),
        clock: Clock::new(&env.with_clock(node.clock())),
        log_limiter: LogLimiter::new(limits::SCRIPT_LOGGED_PER_SECOND, Duration::from_secs(1)),
        limitations: node.redis_limitations().clone(),
        headroom: node.headroom().clone(),
        large_script: Mutex::default(),
    });
    node.set_interpreter(Arc::new(CommandInterpreter::new(state.clone())));
    state
}

impl ScriptState {
    /// Sets the time limit until the node restarts. Zero restores the configured limit.
    pub(super) fn set_timeout_ms(&self, timeout_ms: u64) {
        self.timeout_override_ms.store(timeout_ms.min(limits::SCRIPT_TIMEOUT_MS_MAX), Ordering::Relaxed);
    }
}

impl ScriptRuntime for ScriptState {
    fn limits(&self, is_atomic: bool) -> ScriptLimits {
        let timeout = match self.timeout_override_ms.load(Ordering::Relaxed) {
            0 => self.settings.timeout.unwrap_or(if is_atomic { ATOMIC_TIMEOUT } else { TIMEOUT }),
            timeout_ms => Duration::from_millis(timeout_ms),
        };
        ScriptLimits { timeout, memory: self.settings.memory }
    }

    fn with_memory(&self, attempt: &mut dyn FnMut(usize) -> Option<Abort>) {
        let full = self.settings.memory;
        // The buffers of library functions may take as much memory again as the script's values.
        let reservation = Some(self.headroom.reserve(2 * full)).filter(|reservation| reservation.bytes == 2 * full);
        let memory = if reservation.is_some() { full } else { full.min(limits::SCRIPT_MEMORY_MIN) };
        let mut abort = attempt(memory);

        // Most scripts need little memory. The others run again, one at a time, with as much as the node can spare.
        if abort == Some(Abort::Memory)
            && memory < full
            && let Some(_turn) = self.large_script.try_lock_for(self.limits(false).timeout)
        {
            self.headroom.invalidate();
            let reservation = self.headroom.reserve(2 * full);
            abort = attempt(reservation.bytes / 2);
        }
        if abort == Some(Abort::Memory) {
            // The allocator may keep the script's memory for a while.
            self.headroom.invalidate();
        }
    }

    fn start(&self) -> Arc<AtomicBool> {
        self.running.start()
    }

    fn now_us(&self) -> u64 {
        self.clock.next_us()
    }

    fn log(&self, level: i64, text: &str) {
        if level < 2 {
            return tracing::debug!(?text, "message from a script");
        }
        match self.log_limiter.may_log() {
            Some(suppressed) if level == 2 => tracing::info!(?text, suppressed, "message from a script"),
            Some(suppressed) => tracing::warn!(?text, suppressed, "message from a script"),
            None => {}
        }
    }

    fn report_command(&self, name: &[u8]) {
        let subject = format!("{} inside a script", limitation::command_name(name));
        // This node does not know which client has sent the script.
        self.limitations.record(&subject, "a script".to_owned(), limitation::SCRIPT_COMMAND);
    }

    fn id_if_reused(&self, source: &[u8]) -> Option<ScriptId> {
        self.cache.id_if_reused(source)
    }

    fn pin(&self, id: ScriptId, source: &[u8]) -> Arc<Bytes> {
        self.cache.pin(id, source)
    }

    fn serve_cache(&self, request: ScriptRequest) -> Option<Bytes> {
        match request {
            ScriptRequest::Fetch(id) => return self.cache.get_or_pinned(&id),
            ScriptRequest::Store(source) => _ = self.cache.insert(&source, Origin::Load),
            ScriptRequest::Flush => self.cache.clear(),
            ScriptRequest::SetTimeout(timeout_ms) => self.set_timeout_ms(timeout_ms),
            ScriptRequest::Kill => return (self.running.kill_slow() > 0).then(Bytes::new),
        }
        None
    }
}
