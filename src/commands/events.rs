//! Derives the keyspace events of a command from its writes, with the names, classes and order of Redis 7.0.
//!
//! By default, a write has an event with the name of its command and the class of its value. The row of a command may
//! give another name, or one of the functions here. Stream commands report their own events, because one write of a stream can
//! have several or none.
//!
//! With the classes `x` or `n`, a write must first read its key. A read that causes `keymiss` costs as much as a write.

use bytes::Bytes;
use dynamomini_collections::ValueKind;
use dynamomini_model::event_flags::EventFlag;
use dynamomini_wire::command::Expiry;

use crate::args::is;
use crate::types::lists;
use crate::types::members::End;
use crate::update::Write;

/// The way in which a command's writes become events.
#[derive(Debug, Clone, Copy)]
pub(super) enum Events {
    /// Each write has the [usual events](Notifier::write), under this name.
    Named(&'static str),
    /// Publishes the events, given the arguments and the writes.
    Custom(fn(&Notifier<'_>, &[Bytes], &[Change])),
}

/// A write that has had an effect.
#[derive(Debug, Clone)]
pub(super) struct Change {
    key: Bytes,
    effect: Effect,
}

#[derive(Debug, Clone, Copy)]
enum Effect {
    /// The value has changed. A collection that has lost its last member no longer exists.
    Value {
        class: EventFlag,
        is_emptied: bool,
    },
    Deleted,
    Expiry,
    Persisted,
}

impl Change {
    /// Describes a write before it is applied. Returns `None` if it has no event. `exists` is called only if that matters.
    pub(super) fn of(key: &Bytes, write: &Write, now_ms: u64, exists: &dyn Fn() -> bool) -> Option<Self> {
        let effect = match write {
            Write::Nothing => return None,
            Write::Delete => Effect::Deleted,
            Write::Expiry(Expiry::At(at)) | Write::Replace(_, Expiry::At(at)) if *at <= now_ms => Effect::Deleted,
            Write::Expiry(Expiry::Never) => Effect::Persisted,
            Write::Expiry(_) => Effect::Expiry,
            Write::Replace(value, _) if value.is_empty() => Effect::Deleted,
            Write::Replace(value, _) | Write::Value(value) => {
                Effect::Value { class: class_of(value.kind()), is_emptied: value.is_empty() }
            }
            Write::Collection(value) => Effect::Value { class: class_of(value.kind()), is_emptied: value.is_empty() },
        };
        let needs_key = matches!(effect, Effect::Deleted | Effect::Value { is_emptied: true, .. });
        (!needs_key || exists()).then(|| Self { key: key.clone(), effect })
    }
}

fn class_of(kind: ValueKind) -> EventFlag {
    match kind {
        ValueKind::String => EventFlag::String,
        ValueKind::List => EventFlag::List,
        ValueKind::Set => EventFlag::Set,
        ValueKind::Hash => EventFlag::Hash,
        ValueKind::SortedSet => EventFlag::SortedSet,
        ValueKind::Stream => EventFlag::Stream,
    }
}

/// The receiver of a command's events. It takes the class, the name and the key.
pub(super) struct Notifier<'a>(pub(super) &'a dyn Fn(EventFlag, &'static str, &[u8]));

impl Notifier<'_> {
    /// Publishes the events of a command that has succeeded.
    pub(super) fn command(&self, events: Events, args: &[Bytes], changes: &[Change]) {
        match events {
            Events::Named(name) => self.writes(name, changes),
            Events::Custom(notify) => notify(self, args, changes),
        }
    }

    fn writes(&self, name: &'static str, changes: &[Change]) {
        for change in changes {
            self.write(name, change);
        }
    }

    /// Publishes the usual events of a write. Only a change of the value gets the given name.
    fn write(&self, name: &'static str, change: &Change) {
        match change.effect {
            Effect::Value { class: EventFlag::Stream, .. } => {}
            Effect::Value { class, is_emptied } => {
                (self.0)(class, name, &change.key);
                if is_emptied {
                    self.generic("del", change);
                }
            }
            Effect::Deleted => self.generic("del", change),
            Effect::Expiry => self.generic("expire", change),
            Effect::Persisted => self.generic("persist", change),
        }
    }

    fn generic(&self, name: &'static str, change: &Change) {
        (self.0)(EventFlag::Generic, name, &change.key);
    }

    /// Like [`Self::writes`], for a command that works on any type.
    fn generic_writes(&self, name: &'static str, changes: &[Change]) {
        for change in changes {
            self.generic(if matches!(change.effect, Effect::Deleted) { "del" } else { name }, change);
        }
    }
}

pub(super) fn set(notifier: &Notifier<'_>, args: &[Bytes], changes: &[Change]) {
    let is_expiry = |arg: &Bytes| ["ex", "px", "exat", "pxat"].iter().any(|option| is(arg, option));
    if args[3..].iter().any(is_expiry) { setex(notifier, args, changes) } else { notifier.writes("set", changes) }
}

pub(super) fn setex(notifier: &Notifier<'_>, _: &[Bytes], changes: &[Change]) {
    for change in changes {
        notifier.write("set", change);
        if !matches!(change.effect, Effect::Deleted) {
            notifier.generic("expire", change);
        }
    }
}

pub(super) fn copy(notifier: &Notifier<'_>, _: &[Bytes], changes: &[Change]) {
    notifier.generic_writes("copy_to", changes);
}

pub(super) fn restore(notifier: &Notifier<'_>, _: &[Bytes], changes: &[Change]) {
    notifier.generic_writes("restore", changes);
}

pub(super) fn rename(notifier: &Notifier<'_>, _: &[Bytes], changes: &[Change]) {
    for (name, change) in ["rename_from", "rename_to"].into_iter().zip(changes) {
        notifier.generic(name, change);
    }
}

/// Handles `LMOVE` and its variants. The push comes first, and a rotation has only one write.
pub(super) fn lmove(notifier: &Notifier<'_>, args: &[Bytes], changes: &[Change]) {
    // This leaves out the timeout of `BLMOVE`. The four arguments of `BRPOPLPUSH` select the default ends.
    let Ok((from, to)) = lists::move_ends(&args[..args.len().min(5)]) else { return };
    if let (Some(source), Some(destination)) = (changes.first(), changes.last()) {
        notifier.write(if to == End::Left { "lpush" } else { "rpush" }, destination);
        notifier.write(if from == End::Left { "lpop" } else { "rpop" }, source);
    }
}

pub(super) fn smove(notifier: &Notifier<'_>, _: &[Bytes], changes: &[Change]) {
    for (name, change) in ["srem", "sadd"].into_iter().zip(changes) {
        notifier.write(name, change);
    }
}

/// Handles `LMPOP`, `ZMPOP` and their blocking variants, in which only `COUNT` and a number can follow the end.
pub(super) fn mpop(notifier: &Notifier<'_>, args: &[Bytes], changes: &[Change]) {
    let names = [("left", "lpop"), ("right", "rpop"), ("min", "zpopmin"), ("max", "zpopmax")];
    if let Some((_, name)) = args.iter().rev().find_map(|arg| names.into_iter().find(|(end, _)| is(arg, end))) {
        notifier.writes(name, changes);
    }
}

pub(super) fn zadd(notifier: &Notifier<'_>, args: &[Bytes], changes: &[Change]) {
    let is_option = |arg: &&Bytes| ["nx", "xx", "gt", "lt", "ch", "incr"].iter().any(|option| is(arg, option));
    let increments = args[2..].iter().take_while(is_option).any(|arg| is(arg, "incr"));
    notifier.writes(if increments { "zincr" } else { "zadd" }, changes);
}
