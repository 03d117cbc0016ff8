//! Decides which commands of one connection may run concurrently.
//!
//! A command waits if it uses a key that an earlier command writes, or writes a key that an earlier command reads. A
//! client therefore always sees its own writes. The [`PipelineOrder`] decides about commands on different keys. Some commands, such as `WAIT`, are barriers: a barrier waits for all
//! earlier commands, and all later commands wait for the barrier.
//!
//! A command on one key waits for other commands on one key inside the connection's window, where it
//! holds up only that key. Any other wait happens outside the window, and holds up all later commands.

use bytes::Bytes;
use dynamomini_commands::args::Args;
use dynamomini_commands::command::{Command, Flag, KeyAccess, Run};
use dynamomini_model::types::Namespace;

/// The order in which the commands of a connection take effect on different keys of an ordinary namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PipelineOrder {
    /// Commands run concurrently.
    Concurrent,
    /// Only reads overlap.
    Writes,
    /// Commands run one at a time.
    All,
}

/// The keys or other shared state that a command uses.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Footprint {
    Nothing,
    Key(Bytes),
    /// Several keys, or a whole namespace.
    ManyKeys,
    /// Any keys of an atomic namespace. Such commands are queued in order, so they need not wait for each other.
    Queued(Namespace),
    /// A `PUBLISH` or `SPUBLISH`. It acts as a barrier, except that several publishes may run concurrently. That is
    /// safe because a message's position in the delivery order is fixed as soon as its command starts.
    Publish,
    Barrier,
}

/// The keys and the memory that an in-flight command uses. The connection compares claims to decide whether a later
/// command must wait.
#[derive(Debug)]
pub(super) struct Claim {
    footprint: Footprint,
    pub(super) writes: bool,
    /// The memory of the command's arguments.
    pub(super) bytes: usize,
}

impl Claim {
    /// A claim on no keys and no memory. It is used when a command's reply is already known but is queued behind
    /// earlier replies.
    pub(super) const NONE: Self = Self { footprint: Footprint::Nothing, writes: false, bytes: 0 };

    pub(super) fn for_command(command: &Command, args: &Args) -> Self {
        let bytes = args.iter().map(|arg| size_of::<Bytes>() + arg.len()).sum();
        if command.has(Flag::Barrier) || command.changes_subscriptions() || command.waits_for_nodes(args) {
            return Self::barrier(bytes);
        }
        let mut keys = command.keys_of(args);
        let footprint = match (command.run, command.access, keys.next(), keys.next()) {
            (Run::Publish(_), ..) => Footprint::Publish,
            (_, KeyAccess::Nothing, ..) => Footprint::Nothing,
            (_, _, Some(key), None) => Footprint::Key(key.clone()),
            _ => Footprint::ManyKeys,
        };
        Self { footprint, writes: command.access == KeyAccess::Write, bytes }
    }

    /// Returns the claim of a command that joins the queue of an atomic namespace as soon as it starts.
    pub(super) fn queued(namespace: Namespace, bytes: usize) -> Self {
        Self { footprint: Footprint::Queued(namespace), writes: true, bytes }
    }

    /// Returns the claim of a command that runs alone.
    pub(super) const fn barrier(bytes: usize) -> Self {
        Self { footprint: Footprint::Barrier, writes: true, bytes }
    }

    /// Returns the key of a command on one key of an ordinary namespace.
    pub(super) fn key(&self) -> Option<&Bytes> {
        if let Footprint::Key(key) = &self.footprint { Some(key) } else { None }
    }

    /// Returns whether `later` must wait outside the window for this claim.
    pub(super) fn conflicts_with(&self, later: &Self, order: PipelineOrder) -> bool {
        use Footprint::{Barrier, Key, Nothing, Publish, Queued};
        match (&self.footprint, &later.footprint) {
            (Publish, Publish) | (Nothing, Publish) => false,
            (Barrier | Publish, _) | (_, Barrier | Publish) => true,
            (Nothing, _) | (_, Nothing) => false,
            (Queued(one), Queued(other)) => one != other,
            _ if order == PipelineOrder::All => true,
            (Key(one), Key(other)) if order == PipelineOrder::Concurrent || one == other => false,
            _ => self.writes || later.writes,
        }
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_commands::table;

    use super::*;

    fn claim(line: &str) -> Claim {
        let args: Args = line.split(' ').map(|arg| Bytes::copy_from_slice(arg.as_bytes())).collect();
        Claim::for_command(table::find(&args[0]).unwrap(), &args)
    }

    #[test]
    fn conflicts_depend_on_keys_and_barriers() {
        // Each row has two commands, and whether they conflict under each order, from the weakest to the strictest.
        for (earlier, later, expected) in [
            ("get a", "get a", [false, false, true]),
            ("get a", "get b", [false, false, true]),
            ("get a", "set b 1", [false, true, true]),
            ("set a 1", "set b 1", [false, true, true]),
            ("set a 1", "get b", [false, true, true]),
            ("set a 1", "get a", [false, false, true]),
            ("set a 1", "mget a b", [true; 3]),
            ("mget a b", "incr c", [true; 3]),
            ("set a 1", "ping", [false; 3]),
            ("get a", "wait 1 0", [true; 3]),
            ("wait 1 0", "get a", [true; 3]),
            ("set a 1", "publish c m", [true; 3]),
            ("publish c m", "set a 1", [true; 3]),
            ("publish c m", "spublish d m", [false; 3]),
            ("get a", "subscribe c", [true; 3]),
            ("watch a", "get a", [true; 3]),
            ("exec", "ping", [true; 3]),
        ] {
            let conflicts = [PipelineOrder::Concurrent, PipelineOrder::Writes, PipelineOrder::All]
                .map(|order| claim(earlier).conflicts_with(&claim(later), order));
            assert_eq!(conflicts, expected, "{earlier}, then {later}");
        }
    }
}
