//! A model of an atomic namespace (`docs/design/atomic.md`) with one key, three owners and two sequencers.
//!
//! The other modules check that a register is linearizable, so this model treats it as a variable. It checks the rest:
//! that every batch sees the latest chosen change of the key, although changes leave the register, owners fall behind or
//! lose their disk, and tombstones are collected. The first change is either in the register itself, or in a staged
//! record to which the register refers. The second sequencer reads the key either from a majority or from its own store.
//!
//! The checker explores all interleavings of up to three batches, and must find twenty planted bugs. Sessions, their
//! order, waiters, pages, snapshots, leases and layouts are not modeled.

use stateright::{Checker, HasDiscoveries, Model, Property};

const OWNERS: usize = 3;
const MAJORITY: u32 = 2;

const SERIALIZABLE: &str = "every batch sees the latest chosen change";
const CONFLICT: &str = "a batch is repeated";
const READ_AFTER_LOSS: &str = "a value is read from an owner that has lost its disk";
const PURGE: &str = "a tombstone is collected";
const STAGED_READ: &str = "the second sequencer reads the staged record";
const LOCAL_READ: &str = "the second sequencer may read a value from its own store";
const STILL_COMPLETE: &str = "a store is still known to be complete after a failed batch";

/// The change with which the first sequencer sets the key.
const FIRST: Change = Change { number: 1, is_live: true };

/// A deliberate mistake, which the checker must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    /// A change leaves the register once a single owner has stored it.
    ApplyToOne,
    /// A key is read from a single owner.
    ReadFromOne,
    /// A read-only batch does not check the register.
    NoConfirmation,
    /// Cached keys outlive a conflict.
    KeepCache,
    /// An acknowledgement counts although its owner may have lost its disk since.
    IgnoreFence,
    /// Garbage collection does not wait for changes that are being stored.
    NoGuard,
    /// The register refers to a staged record that a single owner has stored.
    StageOnOne,
    /// An acknowledgement of the staged record counts although its owner may have lost its disk since.
    StageIgnoresFence,
    /// The staged record is deleted once a single owner has stored its change.
    DeleteStagedEarly,
    /// The sweep deletes a staged record to which the register refers.
    SweepReferenced,
    /// The reference stays in the register for longer than a later change of the key.
    KeepReference,
    /// An owner also unpacks a change that a later one in the register has replaced.
    UnpackSuperseded,
    /// A store counts as complete although it differs from the other owner's.
    IgnoreDifference,
    /// An owner that has lost the record, with its disk or by corruption, takes part in a comparison.
    CompareAfterLoss,
    /// A comparison counts although the register has changed since it began.
    KeepComparison,
    /// A store stays complete after another sequencer has written the register.
    IgnoreOtherWrites,
    /// A store stays complete after another sequencer has dropped a change without changing the register's number.
    IgnoreDroppedChange,
    /// The local store is read while a change that has left the register is still on its way to it.
    IgnoreLag,
    /// A store stays complete although a change that has left the register never reaches it.
    IgnoreFailedStore,
    /// A store stays complete after it has lost the record.
    IgnoreLocalLoss,
}

/// A change of the key. The default stands for a key without a record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Change {
    number: u8,
    is_live: bool,
}

impl Change {
    fn value(self) -> Option<u8> {
        self.is_live.then_some(self.number)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Register {
    number: u8,
    unapplied: Option<Change>,
    /// Whether the register refers to the staged record.
    has_reference: bool,
}

impl Register {
    /// Returns the form in which the register is proposed, which omits a change of the staged record.
    fn encoded(self) -> Self {
        Self { unapplied: self.unapplied.filter(|change| !self.has_reference || *change != FIRST), ..self }
    }
}

/// A change on its way to the owners. Sets of owners are bit masks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Applying {
    change: Change,
    stored: u8,
    /// Whether the acknowledgements are still awaited. The messages may arrive in any case.
    is_awaited: bool,
    blocks_purge: bool,
    /// Whether the register had its reference when the change was taken from it.
    unpacks: bool,
}

/// A sequencer's knowledge of its own store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Completeness {
    /// Whether the store has the latest change, unless the sequencer's register has it.
    is_complete: bool,
    /// The record that another owner has reported in a comparison that is still in flight.
    reported: Option<Change>,
    /// Whether a change has left the register before the local store has acknowledged it.
    is_lagging: bool,
    /// The register to which this knowledge refers, while the sequencer has to read the register again.
    earlier: Option<Register>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Sequencer {
    /// The register as last seen, without a change that has been stored since.
    register: Option<Register>,
    cached: Option<Change>,
    /// The owners that have responded to a read, and the newest of their records.
    reading: (u8, Change),
    /// Whether garbage collection is waiting for that read.
    read_blocks_purge: bool,
    /// The guard from before the register was last confirmed, and whether garbage collection is waiting for it.
    guard: Option<bool>,
    applying: Option<Applying>,
    /// The owners that have acknowledged the staged record, until the sequencer proposes the reference.
    staging: Option<u8>,
    local: Completeness,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Recovery {
    #[default]
    NoLoss,
    Lost(usize),
    /// The owner has fenced the others, and has copied the record from this set of them.
    Fenced(usize, u8),
    Done(usize),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct State {
    register: Register,
    records: [Change; OWNERS],
    /// The owners that have stored the staged record.
    staged: u8,
    /// Whether tombstones of the staged record are on their way, so that any read may find it deleted.
    is_staged_deleted: bool,
    /// Sequencer `n` runs on owner `n`.
    sequencers: [Sequencer; 2],
    recovery: Recovery,
    /// A tombstone that garbage collection has seen on all owners.
    collectable: Option<Change>,
    latest: Change,
    is_violated: bool,
}

impl State {
    fn is_readable(&self, owner: usize) -> bool {
        !matches!(self.recovery, Recovery::Lost(lost) | Recovery::Fenced(lost, _) if lost == owner)
    }

    /// Returns the register with the change of its staged record. A reference to an absent record is dropped.
    fn read_register(&self, step: Step) -> Option<Register> {
        let register = self.register;
        let is_found = match step {
            Step::ReadStaged(skipped) if register.has_reference => {
                (0..OWNERS).all(|owner| owner == skipped || self.is_readable(owner)).then_some(())?;
                self.staged & !(1 << skipped) != 0
            }
            Step::FindStagedDeleted if register.has_reference && self.is_staged_deleted => false,
            Step::ReadRegister if !register.has_reference => false,
            _ => return None,
        };
        let unapplied = register.unapplied.or(is_found.then_some(FIRST));
        Some(Register { unapplied, has_reference: is_found, ..register })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Step {
    ReadRegister,
    /// Reads the staged record from all owners but this one.
    ReadStaged(usize),
    FindStagedDeleted,
    Stage(usize),
    /// Commits the batch that sets the key, with a reference to the staged record.
    ProposeReference,
    ReadRecord(usize),
    /// Another owner reports the root of its hash tree.
    Compare(usize),
    FinishComparison,
    ReadLocally,
    /// A batch fails without a conflict.
    Fail,
    /// Rewrites the register without the changes that have been stored, which keeps its number.
    Shrink,
    EvictFromCache,
    /// Commits a batch that reads the key, and then deletes it.
    Delete,
    /// Commits a batch that changes only other keys.
    WriteOther,
    /// Confirms a batch that only reads the key.
    Read,
    StartApplying,
    /// An owner receives the change, or unpacks it from the staged record.
    Store(usize),
    UnpackSuperseded(usize),
    /// The remaining messages of a change are lost.
    StopApplying,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Action {
    Sequencer(usize, Step),
    LoseDisk(usize),
    Fence,
    CopyFrom(usize),
    FindTombstone,
    Purge(usize),
}

#[derive(Debug, Clone, Copy, Default)]
struct Namespace {
    bug: Option<Bug>,
    loses_disk: bool,
    collects_garbage: bool,
    stages: bool,
    /// Whether the second sequencer reads its own store instead of a majority.
    reads_locally: bool,
}

impl Namespace {
    fn has(self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// Takes one step of a sequencer. Returns `None` if the step is not possible.
    fn step(self, state: &mut State, index: usize, step: Step) -> Option<()> {
        if self.stages {
            // Without a chosen reference, a run is like those without a staged record. Later changes of the key matter
            // only to garbage collection.
            let is_staging = matches!(step, Step::Stage(_) | Step::ProposeReference);
            (is_staging || state.register.number > 0).then_some(())?;
            (step != Step::Delete || self.collects_garbage).then_some(())?;
        }
        if self.reads_locally && self.loses_disk {
            // The runs without a lost disk cover these steps, which would multiply the number of states.
            (!matches!(step, Step::Delete | Step::Fail | Step::Shrink)).then_some(())?;
        }
        let mut sequencer = state.sequencers[index];
        match step {
            Step::Stage(_) | Step::ProposeReference => self.stage(state, &mut sequencer, step)?,
            Step::ReadRegister | Step::ReadStaged(_) | Step::FindStagedDeleted => {
                (state.is_readable(index) && sequencer.register.is_none()).then_some(())?;
                let register = state.read_register(step)?;
                sequencer.register = Some(register);
                self.check_continuity(&mut sequencer.local, register);
            }
            Step::Compare(_) | Step::FinishComparison | Step::ReadLocally => {
                self.use_local_store(state, &mut sequencer, step)?;
            }
            Step::Fail => {
                sequencer.register?;
                self.forget_register(&mut sequencer);
            }
            Step::Shrink => {
                let register = sequencer.register.filter(|register| register.number == state.register.number)?;
                state.register = register.encoded();
            }
            Step::ReadRecord(owner) => {
                let is_unknown = sequencer.register?.unapplied.or(sequencer.cached).is_none();
                (is_unknown && state.is_readable(owner) && sequencer.reading.0 & 1 << owner == 0).then_some(())?;
                sequencer.reading = (sequencer.reading.0 | 1 << owner, sequencer.reading.1.max(state.records[owner]));
                if sequencer.reading.0.count_ones() >= MAJORITY || self.has(Bug::ReadFromOne) {
                    sequencer.cached = Some(std::mem::take(&mut sequencer.reading).1);
                    sequencer.read_blocks_purge = false;
                }
            }
            Step::EvictFromCache => drop(sequencer.cached.take()?),
            Step::Delete | Step::WriteOther | Step::Read => self.commit(state, &mut sequencer, step)?,
            Step::StartApplying => {
                let change = sequencer.register?.unapplied.filter(|_| sequencer.applying.is_none())?;
                let blocks_purge = sequencer.guard.take()?;
                let unpacks = sequencer.register?.has_reference;
                sequencer.applying = Some(Applying { change, stored: 0, is_awaited: true, blocks_purge, unpacks });
            }
            Step::Store(owner) => {
                let applying = sequencer.applying.as_mut().filter(|applying| applying.stored & 1 << owner == 0)?;
                state.records[owner] = state.records[owner].max(applying.change);
                applying.stored |= 1 << owner;
                sequencer.local.is_lagging &= owner != index;
                let is_stored = applying.stored.count_ones() >= MAJORITY || self.has(Bug::ApplyToOne);
                state.is_staged_deleted |= applying.unpacks && self.has(Bug::DeleteStagedEarly);
                if is_stored && std::mem::take(&mut applying.is_awaited) {
                    sequencer.local.is_lagging = self.reads_locally && index == 1 && applying.stored & 1 << index == 0;
                    if applying.unpacks && !self.has(Bug::KeepReference) {
                        state.is_staged_deleted = true;
                        sequencer.register.as_mut()?.has_reference = false;
                    }
                    let unapplied = sequencer.register.as_mut().map(|register| &mut register.unapplied);
                    let stored = unapplied.and_then(|change| change.take_if(|change| *change == applying.change));
                    sequencer.cached = stored.or(sequencer.cached);
                }
            }
            Step::UnpackSuperseded(owner) => {
                (self.has(Bug::UnpackSuperseded) && sequencer.applying?.unpacks).then_some(())?;
                state.records[owner] = state.records[owner].max(FIRST);
            }
            Step::StopApplying => {
                sequencer.applying.take()?;
                if std::mem::take(&mut sequencer.local.is_lagging) && !self.has(Bug::IgnoreFailedStore) {
                    sequencer.local = Completeness::default();
                }
            }
        }
        state.sequencers[index] = sequencer;
        Some(())
    }

    /// Takes a step with which the second sequencer compares or reads the store of its owner.
    fn use_local_store(self, state: &State, sequencer: &mut Sequencer, step: Step) -> Option<()> {
        let own = state.records[1];
        let local = &mut sequencer.local;
        (state.is_readable(1) || self.has(Bug::IgnoreLocalLoss) && step == Step::ReadLocally).then_some(())?;
        match step {
            Step::Compare(owner) => {
                (sequencer.register.is_some() && !local.is_complete && local.reported.is_none()).then_some(())?;
                (state.is_readable(owner) || self.has(Bug::CompareAfterLoss)).then_some(())?;
                local.reported = Some(state.records[owner]);
            }
            // The two owners are a majority.
            Step::FinishComparison => {
                local.is_complete = local.reported.take()? == own || self.has(Bug::IgnoreDifference);
            }
            _ => {
                let is_unknown = sequencer.register?.unapplied.or(sequencer.cached).is_none();
                (is_unknown && local.is_complete && (!local.is_lagging || self.has(Bug::IgnoreLag))).then_some(())?;
                sequencer.cached = Some(own);
            }
        }
        Some(())
    }

    /// Discards the knowledge of the local store, unless a register that has just been read is as it was known before.
    fn check_continuity(self, local: &mut Completeness, register: Register) {
        let Some(earlier) = local.earlier.take() else { return };
        let is_continued = if earlier.number == register.number {
            earlier.unapplied.is_none() || earlier.unapplied == register.unapplied || self.has(Bug::IgnoreDroppedChange)
        } else {
            self.has(Bug::IgnoreOtherWrites)
        };
        if !is_continued {
            let reported = local.reported.filter(|_| self.has(Bug::KeepComparison));
            *local = Completeness { reported, ..Completeness::default() };
        }
    }

    /// Ends a batch that has failed.
    fn forget_register(self, sequencer: &mut Sequencer) {
        let earlier = sequencer.register.filter(|_| sequencer.local != Completeness::default());
        *sequencer = Sequencer {
            cached: sequencer.cached.filter(|_| self.has(Bug::KeepCache)),
            applying: sequencer.applying.map(|applying| Applying { is_awaited: false, ..applying }),
            local: Completeness { earlier, ..sequencer.local },
            ..Sequencer::default()
        };
    }

    /// Stores the staged record on one owner, or proposes the reference to it.
    fn stage(self, state: &mut State, sequencer: &mut Sequencer, step: Step) -> Option<()> {
        let stored = sequencer.staging?;
        if let Step::Stage(owner) = step {
            // The owners are alike unless one of them loses its disk.
            let is_distinct = self.loses_disk || owner == stored.count_ones() as usize;
            (is_distinct && stored.count_ones() < MAJORITY && stored & 1 << owner == 0).then_some(())?;
            state.staged |= 1 << owner;
            sequencer.staging = Some(stored | 1 << owner);
            return Some(());
        }

        (stored.count_ones() >= if self.has(Bug::StageOnOne) { 1 } else { MAJORITY }).then_some(())?;
        let register = Register { number: 1, unapplied: Some(FIRST), has_reference: true };
        state.register = register.encoded();
        state.latest = FIRST;
        *sequencer = Sequencer { register: Some(register), guard: Some(false), ..Sequencer::default() };
        Some(())
    }

    /// Ends a batch with a conditional write of the register, or with a read of it.
    fn commit(self, state: &mut State, sequencer: &mut Sequencer, step: Step) -> Option<()> {
        let mut register = sequencer.register.filter(|_| sequencer.reading.0 == 0)?;
        let seen = if step == Step::WriteOther { None } else { Some(register.unapplied.or(sequencer.cached)?) };
        if register.number != state.register.number && !(step == Step::Read && self.has(Bug::NoConfirmation)) {
            self.forget_register(sequencer);
            return Some(());
        }

        state.is_violated |= seen.is_some_and(|seen| seen.value() != state.latest.value());
        if step != Step::Read {
            // A third batch is needed only to drop a tombstone from the register.
            let batches = if self.collects_garbage && step == Step::WriteOther { 3 } else { 2 };
            register.number = Some(register.number + 1).filter(|number| *number <= batches)?;
            if step == Step::Delete {
                state.latest = Change { number: register.number, is_live: false };
                (register.unapplied, sequencer.cached) = (Some(state.latest), None);
            }
            state.is_staged_deleted |= step == Step::WriteOther && self.has(Bug::SweepReferenced);
            state.register = register.encoded();
        }
        (sequencer.register, sequencer.guard) = (Some(register), register.unapplied.map(|_| false));
        Some(())
    }

    fn apply(self, state: &mut State, action: Action) -> Option<()> {
        match (action, state.recovery) {
            (Action::Sequencer(index, step), _) => self.step(state, index, step)?,
            (Action::LoseDisk(owner), Recovery::NoLoss) if self.loses_disk => {
                (state.records[owner], state.recovery) = (Change::default(), Recovery::Lost(owner));
                state.staged &= !(1 << owner);
                if owner == 1 && self.reads_locally {
                    // A node may survive the loss of its store, or of one record.
                    if !self.has(Bug::IgnoreLocalLoss) {
                        state.sequencers[owner].local = Completeness::default();
                    }
                } else if let Some(sequencer) = state.sequencers.get_mut(owner) {
                    *sequencer = Sequencer::default();
                }
            }
            (Action::Fence, Recovery::Lost(owner)) => {
                state.recovery = Recovery::Fenced(owner, 1 << owner);
                let applying = state.sequencers.iter_mut().filter_map(|sequencer| sequencer.applying.as_mut());
                applying.for_each(|applying| applying.is_awaited &= self.has(Bug::IgnoreFence));
                if state.sequencers[0].staging.is_some() && !self.has(Bug::StageIgnoresFence) {
                    state.sequencers[0] = Sequencer::default();
                }
            }
            (Action::CopyFrom(source), Recovery::Fenced(owner, copied)) if copied & 1 << source == 0 => {
                state.records[owner] = state.records[owner].max(state.records[source]);
                state.staged |= (state.staged >> source & 1) << owner;
                let copied = copied | 1 << source;
                state.recovery = if copied == 0b111 { Recovery::Done(owner) } else { Recovery::Fenced(owner, copied) };
            }
            (Action::FindTombstone, _) if self.collects_garbage && state.collectable.is_none() => {
                let is_everywhere = |change: &Change| state.records.iter().all(|record| record == change);
                let is_tombstone = |change: &Change| change.number > 0 && !change.is_live;
                state.collectable = Some(Some(state.records[0]).filter(is_tombstone).filter(is_everywhere)?);
                for sequencer in &mut state.sequencers {
                    sequencer.guard = sequencer.guard.map(|_| true);
                    sequencer.read_blocks_purge = sequencer.reading.0 != 0;
                    sequencer.applying.iter_mut().for_each(|applying| applying.blocks_purge = true);
                }
            }
            (Action::Purge(owner), _) if state.collectable == Some(state.records[owner]) => {
                let blocks = |sequencer: &Sequencer| {
                    let is_storing = sequencer.guard == Some(true)
                        || sequencer.applying.is_some_and(|applying| applying.blocks_purge);
                    sequencer.read_blocks_purge || is_storing && !self.has(Bug::NoGuard)
                };
                (!state.sequencers.iter().any(blocks)).then_some(())?;
                state.records[owner] = Change::default();
            }
            _ => return None,
        }
        Some(())
    }
}

impl Model for Namespace {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        if self.stages {
            // The first sequencer has run the batch that sets the key.
            let first = Sequencer { staging: Some(0), ..Sequencer::default() };
            return vec![State { sequencers: [first, Sequencer::default()], ..State::default() }];
        }

        // The first sequencer has set the key. The other one knows nothing, or remembers that the key was absent.
        let latest = FIRST;
        let register = Register { number: 1, unapplied: Some(latest), has_reference: false };
        let first = Sequencer { register: Some(register), guard: Some(false), ..Sequencer::default() };
        let outdated =
            Sequencer { register: Some(Register::default()), cached: Some(Change::default()), ..Sequencer::default() };
        let state = |second| State { register, latest, sequencers: [first, second], ..State::default() };
        vec![state(Sequencer::default()), state(outdated)]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Step::{Delete, EvictFromCache, Read, ReadRegister, StartApplying, StopApplying, WriteOther};
        for index in 0..2 {
            let batches = [Delete, WriteOther, Read];
            // Reads change no shared state, so it is enough that one sequencer reads records.
            let reads = (0..OWNERS).filter(|_| index == 1 && !self.reads_locally).map(Step::ReadRecord);
            let messages = (0..OWNERS).map(Step::Store).chain(reads);
            let steps = [ReadRegister, EvictFromCache, StartApplying, StopApplying].into_iter();
            actions.extend(steps.chain(batches).chain(messages).map(|step| Action::Sequencer(index, step)));
            if self.stages {
                let at_owner = |owner| [Step::Stage(owner), Step::ReadStaged(owner), Step::UnpackSuperseded(owner)];
                let steps = (0..OWNERS).flat_map(at_owner).chain([Step::ProposeReference, Step::FindStagedDeleted]);
                actions.extend(steps.map(|step| Action::Sequencer(index, step)));
            }
        }
        if self.reads_locally {
            let steps = [Step::Compare(0), Step::Compare(2), Step::FinishComparison, Step::ReadLocally, Step::Fail];
            actions.extend(steps.map(|step| Action::Sequencer(1, step)));
            actions.push(Action::Sequencer(0, Step::Shrink));
        }
        actions.extend([Action::Fence, Action::FindTombstone]);
        actions.extend(
            (0..OWNERS).flat_map(|owner| [Action::LoseDisk, Action::CopyFrom, Action::Purge].map(|at| at(owner))),
        );
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        self.apply(&mut next, action)?;
        // Nobody reads the staged record once the register has dropped its reference.
        if next.register.number > 0 && !next.register.has_reference {
            next.staged = 0;
            next.is_staged_deleted = false;
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(SERIALIZABLE, |_, state: &State| !state.is_violated),
            Property::sometimes(CONFLICT, |_, state: &State| {
                state.sequencers.iter().any(|sequencer| sequencer.register.is_none() && sequencer.applying.is_some())
            }),
            Property::sometimes(READ_AFTER_LOSS, |_, state: &State| {
                let Recovery::Done(owner) = state.recovery else { return false };
                state
                    .sequencers
                    .iter()
                    .any(|sequencer| sequencer.reading.0 == 1 << owner && sequencer.reading.1.is_live)
            }),
            Property::sometimes(STAGED_READ, |_, state: &State| {
                state.sequencers[1].register.is_some_and(|register| register.has_reference)
            }),
            Property::sometimes(LOCAL_READ, |_, state: &State| {
                let Sequencer { register, local, .. } = state.sequencers[1];
                local.is_complete && state.records[1].is_live && register.is_some_and(|it| it.unapplied.is_none())
            }),
            Property::sometimes(STILL_COMPLETE, |_, state: &State| {
                let local = state.sequencers[1].local;
                local.is_complete && local.earlier == Some(state.register)
            }),
            Property::sometimes(PURGE, |_, state: &State| {
                state.collectable.is_some() && state.records == [Change::default(); OWNERS]
            }),
        ]
    }
}

fn check(model: Namespace) -> impl Checker<Namespace> {
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
    eprintln!("{model:?}: {} unique states", checker.unique_state_count());
    checker
}

#[test]
fn batches_see_the_latest_change_despite_a_lost_disk() {
    let checker = check(Namespace { loses_disk: true, ..Namespace::default() });
    checker.assert_no_discovery(SERIALIZABLE);
    checker.assert_any_discovery(CONFLICT);
    checker.assert_any_discovery(READ_AFTER_LOSS);
}

#[test]
fn batches_see_the_latest_change_despite_garbage_collection() {
    let checker = check(Namespace { collects_garbage: true, ..Namespace::default() });
    checker.assert_no_discovery(SERIALIZABLE);
    checker.assert_any_discovery(PURGE);
}

#[test]
fn planted_bugs_are_detected() {
    use Bug::{ApplyToOne, IgnoreFence, KeepCache, NoConfirmation, NoGuard, ReadFromOne};
    for bug in [ApplyToOne, ReadFromOne, NoConfirmation, KeepCache, IgnoreFence, NoGuard] {
        let model = Namespace {
            bug: Some(bug),
            loses_disk: bug == IgnoreFence,
            collects_garbage: bug == NoGuard,
            ..Namespace::default()
        };
        check(model).assert_any_discovery(SERIALIZABLE);
    }
}

#[test]
fn staged_change_survives_a_lost_disk() {
    let checker = check(Namespace { loses_disk: true, stages: true, ..Namespace::default() });
    checker.assert_no_discovery(SERIALIZABLE);
    checker.assert_any_discovery(STAGED_READ);
    checker.assert_any_discovery(READ_AFTER_LOSS);
}

#[test]
fn staged_change_does_not_return_after_garbage_collection() {
    let checker = check(Namespace { collects_garbage: true, stages: true, ..Namespace::default() });
    checker.assert_no_discovery(SERIALIZABLE);
    checker.assert_any_discovery(STAGED_READ);
    checker.assert_any_discovery(PURGE);
}

#[test]
fn planted_bugs_of_staging_are_detected() {
    use Bug::{DeleteStagedEarly, KeepReference, StageIgnoresFence, StageOnOne, SweepReferenced, UnpackSuperseded};
    for bug in [StageOnOne, StageIgnoresFence, DeleteStagedEarly, SweepReferenced, KeepReference, UnpackSuperseded] {
        let loses_disk = bug == StageIgnoresFence;
        let collects_garbage = matches!(bug, KeepReference | UnpackSuperseded);
        check(Namespace { bug: Some(bug), loses_disk, collects_garbage, stages: true, reads_locally: false })
            .assert_any_discovery(SERIALIZABLE);
    }
}

#[test]
fn complete_store_has_the_latest_change_despite_a_lost_disk() {
    let checker = check(Namespace { loses_disk: true, reads_locally: true, ..Namespace::default() });
    checker.assert_no_discovery(SERIALIZABLE);
    checker.assert_any_discovery(LOCAL_READ);
}

#[test]
fn complete_store_has_the_latest_change_despite_garbage_collection() {
    let checker = check(Namespace { collects_garbage: true, reads_locally: true, ..Namespace::default() });
    checker.assert_no_discovery(SERIALIZABLE);
    checker.assert_any_discovery(PURGE);
    checker.assert_any_discovery(STILL_COMPLETE);
}

#[test]
fn complete_store_has_the_latest_change_of_a_staged_record() {
    let checker = check(Namespace { stages: true, reads_locally: true, ..Namespace::default() });
    checker.assert_no_discovery(SERIALIZABLE);
    checker.assert_any_discovery(STAGED_READ);
    checker.assert_any_discovery(LOCAL_READ);
}

#[test]
fn planted_bugs_of_local_reads_are_detected() {
    for bug in [
        Bug::IgnoreDifference,
        Bug::CompareAfterLoss,
        Bug::KeepComparison,
        Bug::IgnoreOtherWrites,
        Bug::IgnoreDroppedChange,
        Bug::IgnoreLag,
        Bug::IgnoreFailedStore,
        Bug::IgnoreLocalLoss,
    ] {
        let loses_disk = matches!(bug, Bug::CompareAfterLoss | Bug::IgnoreLocalLoss);
        check(Namespace { bug: Some(bug), loses_disk, reads_locally: true, ..Namespace::default() })
            .assert_any_discovery(SERIALIZABLE);
    }
}
