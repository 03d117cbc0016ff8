//! The time and memory that a running script may still use.

use std::cell::{Cell, RefCell};
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The number of steps between two readings of the clock. A step is a Lua instruction, or similar work in a library.
pub(super) const CHECK_INTERVAL: u32 = 100;

/// The limits of one run of a script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScriptLimits {
    /// The maximum running time.
    pub timeout: Duration,
    /// The maximum total size of the script's Lua values in bytes. The temporary buffers of library functions are
    /// counted separately, against a second limit of the same size.
    pub memory: usize,
}

/// The reason why a script was stopped. A script cannot catch an abort, and the writes of an aborted script are
/// discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Abort {
    Time,
    Memory,
    /// The reply or the published messages are too large.
    Output,
    Killed,
    /// The script used a key that is not available to it.
    OtherKey,
}

/// Measures the time that the scripts of one transaction have used.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stopwatch(Instant);

impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    pub(crate) fn elapsed(self) -> Duration {
        self.0.elapsed()
    }
}

#[derive(Debug)]
pub(super) struct Budget {
    deadline: Cell<Instant>,
    /// The number of steps that the script may still run. A script gets one step per nanosecond of its timeout. This
    /// limit is reached only in a simulation, where the clock does not advance while a script runs.
    steps_left: Cell<u128>,
    unchecked_steps: Cell<usize>,
    /// The memory that is left for buffers outside the Lua heap.
    buffer_bytes_left: Cell<usize>,
    /// The flag that `SCRIPT KILL` sets to stop the script. `SCRIPT KILL` treats a script as running for as long as its
    /// flag exists. The budget outlives the script, so it holds only a weak reference.
    is_killed: RefCell<Weak<AtomicBool>>,
    abort: Cell<Option<Abort>>,
}

impl Budget {
    /// Creates a budget that suffices for setting up a Lua state, however slow the machine is.
    pub(super) fn new() -> Self {
        Self {
            deadline: Cell::new(Instant::now() + Duration::from_secs(3600)),
            steps_left: Cell::new(u128::MAX),
            unchecked_steps: Cell::new(0),
            buffer_bytes_left: Cell::new(0),
            is_killed: RefCell::default(),
            abort: Cell::new(None),
        }
    }

    /// Resets the budget for a new run of a script.
    pub(super) fn reset(&self, limits: ScriptLimits, is_killed: Weak<AtomicBool>) {
        self.deadline.set(Instant::now() + limits.timeout);
        self.steps_left.set(limits.timeout.as_nanos());
        self.unchecked_steps.set(0);
        self.buffer_bytes_left.set(limits.memory);
        self.is_killed.replace(is_killed);
        self.abort.set(None);
    }

    /// Charges work to the script. Fails if the script must stop.
    pub(super) fn spend(&self, steps: usize) -> mlua::Result<()> {
        let unchecked = self.unchecked_steps.get().saturating_add(steps);
        self.unchecked_steps.set(unchecked);
        if unchecked < CHECK_INTERVAL as usize { Ok(()) } else { self.check() }
    }

    /// Fails if the script must stop.
    pub(super) fn check(&self) -> mlua::Result<()> {
        self.steps_left.set(self.steps_left.get().saturating_sub(self.unchecked_steps.take() as u128));
        match self.abort.get() {
            Some(reason) => Err(self.abort(reason)),
            None if self.steps_left.get() == 0 || self.deadline.get() <= Instant::now() => Err(self.abort(Abort::Time)),
            None if self.is_killed.borrow().upgrade().is_some_and(|flag| flag.load(Ordering::Relaxed)) => {
                Err(self.abort(Abort::Killed))
            }
            None => Ok(()),
        }
    }

    /// Marks the script as aborted, and returns the error that unwinds it. If the script was already aborted, the
    /// earlier reason is kept.
    pub(super) fn abort(&self, reason: Abort) -> mlua::Error {
        self.abort.set(self.abort.get().or(Some(reason)));
        mlua::Error::runtime("the script was aborted")
    }

    pub(super) fn aborted(&self) -> Option<Abort> {
        self.abort.get()
    }

    /// Returns an empty buffer whose contents count towards the memory limit.
    pub(super) fn buffer(&self) -> Buffer<'_> {
        Buffer { budget: self, bytes: Vec::new() }
    }
}

/// The output of a library function. All buffers share one limit, because calls of `string.gsub` can be nested.
pub(super) struct Buffer<'a> {
    budget: &'a Budget,
    bytes: Vec<u8>,
}

impl Buffer<'_> {
    pub(super) fn push(&mut self, bytes: &[u8]) -> mlua::Result<()> {
        self.charge(bytes.len())?;
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    /// Appends `count` copies of `bytes`.
    pub(super) fn push_repeated(&mut self, bytes: &[u8], count: usize) -> mlua::Result<()> {
        self.charge(bytes.len().saturating_mul(count))?;
        self.bytes.extend(bytes.repeat(count));
        Ok(())
    }

    fn charge(&self, size: usize) -> mlua::Result<()> {
        let left = self.budget.buffer_bytes_left.get().checked_sub(size);
        let left = left.ok_or_else(|| self.budget.abort(Abort::Memory))?;
        self.budget.spend(1 + size / 64)?;
        self.budget.buffer_bytes_left.set(left);
        Ok(())
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Copies the contents into a Lua string.
    pub(super) fn finish(self, lua: &mlua::Lua) -> mlua::Result<mlua::LuaString> {
        lua.create_string(&self.bytes)
    }
}

impl Drop for Buffer<'_> {
    fn drop(&mut self) {
        self.budget.buffer_bytes_left.set(self.budget.buffer_bytes_left.get() + self.bytes.len());
    }
}
