//! The proposers, the readers, the network and the faults.
//!
//! A request can be delayed, reordered or never delivered, and takes effect at most once. A reply arrives in the same
//! step as its request. This simplification hides no behavior. A late reply would only postpone the next requests,
//! which the model can delay anyway. A lost reply is equivalent to a timeout followed by the delivery of the request.

use std::hash::{Hash, Hasher};

use stateright::{Model, Property};

use crate::history::{History, Log, RequestId, Set};
use crate::owner::{Ballot, Owner, Proposal, Recovery, Stage};
use crate::scenario::{Bug, FirstRound, Operation, Scenario};

const OWNERS: usize = 3;
const MAJORITY: u32 = 2;
const MAX_CLIENTS: usize = 5;
const MAX_READERS: usize = 2;

pub(crate) const LINEARIZABLE: &str = "linearizable";
pub(crate) const FAST_PATH: &str = "a fast round completes";
pub(crate) const REPROPOSAL: &str = "an unconfirmed base is proposed again";
pub(crate) const DEDUPLICATION: &str = "a retry is deduplicated";
pub(crate) const WITHDRAWAL: &str = "a promise is withdrawn";
pub(crate) const SETTLE: &str = "an owner settles";
pub(crate) const CATCH_UP: &str = "an owner recovers from disk loss";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Request {
    Prepare(Ballot),
    Accept { proposal: Proposal, base: Ballot },
    Fast { proposal: Proposal, base: Proposal, id: RequestId },
}

impl Request {
    fn ballot(self) -> Ballot {
        match self {
            Self::Prepare(ballot) => ballot,
            Self::Accept { proposal, .. } | Self::Fast { proposal, .. } => proposal.ballot,
        }
    }

    /// Handles the request at `owner` and returns whether the owner granted it.
    fn handle(self, scenario: &Scenario, owner: &mut Owner) -> bool {
        match self {
            _ if !owner.votes() => return false,
            Self::Prepare(ballot) if owner.can_promise(ballot) => owner.promise(ballot),
            Self::Accept { proposal, base } if owner.can_accept(proposal.ballot, base) => {
                owner.store(scenario, proposal);
            }
            Self::Fast { proposal, base, id } if owner.allows_fast(scenario, proposal.ballot, base.ballot, id) => {
                owner.store_fast(scenario, proposal, base);
            }
            _ => return false,
        }
        true
    }
}

/// A request that is still in the network after its proposer has ended the round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct LateRequest {
    from: usize,
    to: usize,
    request: Request,
}

/// The combined replies to a prepare.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Promises {
    base: Proposal,
    confirmations: u32,
    remembered: bool,
    forgotten: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Purpose {
    /// The proposal applies the client's operation.
    Apply,
    /// The proposal repeats the value of the base, which is the latest proposal that the prepare phase found. Once that
    /// value is chosen, it is used to answer a read or a duplicate request.
    Answer,
    /// The proposal repeats the value of a base that no majority has confirmed, so that the next round can build on
    /// that value.
    Confirm,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    NotStarted,
    BetweenRounds,
    Preparing(Ballot, Promises),
    Accepting {
        proposal: Proposal,
        base: Ballot,
        purpose: Purpose,
    },
    Fast {
        proposal: Proposal,
        base: Proposal,
        id: RequestId,
        earlier_promise: Ballot,
    },
    /// The operation has completed, or has ended with an unknown outcome.
    Done,
}

/// The proposer's state for one client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Task {
    phase: Phase,
    rounds: u8,
    /// The owners that have handled the current request.
    handled: Set,
    granted: Set,
    /// The log of this client's latest write proposal, if an owner may have accepted that proposal.
    attempt: Option<Log>,
    /// For `Operation::NoOp`, the longest log that any operation had observed when this operation began.
    floor: Log,
}

impl Task {
    fn request(&self) -> Option<Request> {
        match self.phase {
            Phase::Preparing(ballot, _) => Some(Request::Prepare(ballot)),
            Phase::Accepting { proposal, base, .. } => Some(Request::Accept { proposal, base }),
            Phase::Fast { proposal, base, id, .. } => Some(Request::Fast { proposal, base, id }),
            Phase::NotStarted | Phase::BetweenRounds | Phase::Done => None,
        }
    }
}

/// A read in progress. A read needs matching replies from two owners, and this struct holds the first of them. Replies
/// that do not match have no effect on the result, so they are not modeled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Read {
    owner: usize,
    proposal: Proposal,
    floor: Log,
}

/// The `sometimes` property that the latest step satisfied. It is not hashed, so it adds no states.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Milestone(&'static str);

impl Hash for Milestone {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub(crate) struct State {
    owners: [Owner; OWNERS],
    tasks: [Task; MAX_CLIENTS],
    reads: [Option<Read>; MAX_READERS],
    late: Vec<LateRequest>,
    restarts_left: u8,
    disk_loss_left: bool,
    pub(crate) history: History,
    milestone: Milestone,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    StartFast { client: usize, ballot: Ballot },
    StartFull { client: usize, ballot: Ballot },
    Deliver { client: usize, to: usize },
    DeliverWithoutReply { client: usize, to: usize },
    DeliverLate { index: usize, to: usize, ballot: Ballot },
    Propose { client: usize },
    Withdraw { client: usize },
    Timeout { client: usize },
    Read { reader: usize, owner: usize },
    Merge { from: usize, to: usize },
    Restart { owner: usize, ceiling: Ballot },
    LoseDisk { owner: usize },
    Recover { owner: usize, peer: usize },
}

impl State {
    fn highest_ballot(&self) -> Ballot {
        let owners = self.owners.iter().map(|owner| owner.highest_ballot().max(owner.ceiling));
        let requests = self.tasks.iter().filter_map(Task::request).chain(self.late.iter().map(|late| late.request));
        owners.chain(requests.map(Request::ballot)).max().unwrap_or(0)
    }

    /// Returns the IDs of the requests whose task is in a phase that satisfies `matches`.
    fn requests(&self, scenario: &Scenario, matches: impl Fn(Phase) -> bool) -> Set {
        let clients = scenario.clients.iter().zip(&self.tasks);
        clients.filter(|(_, task)| matches(task.phase)).filter_map(|(client, _)| client.operation.id()).collect()
    }

    /// Moves a task to `phase` and leaves the undelivered requests of its previous phase in the network.
    fn enter(&mut self, scenario: &Scenario, client: usize, phase: Phase) {
        let (task, from) = (self.tasks[client], scenario.clients[client].proposer);
        if let Some(request) = task.request() {
            let in_flight = |to: &usize| match request {
                _ if task.handled.contains(*to) => false,
                Request::Prepare(_) => scenario.full_state_space,
                Request::Accept { .. } => true,
                Request::Fast { .. } => *to != from,
            };
            self.late.extend((0..OWNERS).filter(in_flight).map(|to| LateRequest { from, to, request }));
        }
        let exhausted = phase == Phase::BetweenRounds && task.rounds == scenario.clients[client].rounds;
        self.tasks[client] = if phase == Phase::Done || exhausted {
            Task { phase: Phase::Done, ..Task::default() }
        } else {
            Task { phase, handled: Set::default(), granted: Set::default(), ..task }
        };
    }

    fn start_full(&mut self, scenario: &Scenario, client: usize, ballot: Ballot) {
        let config = scenario.clients[client];
        if self.tasks[client].phase == Phase::NotStarted && config.operation == Operation::NoOp {
            self.tasks[client].floor = self.history.longest;
        }
        let owner = &mut self.owners[config.proposer];
        owner.ceiling = owner.ceiling.max(ballot);
        self.tasks[client].rounds += 1;
        self.enter(scenario, client, Phase::Preparing(ballot, Promises::default()));
    }

    fn start_fast(&mut self, scenario: &Scenario, client: usize, ballot: Ballot) -> Option<()> {
        let config = scenario.clients[client];
        let id = config.operation.id()?;
        let owner = &mut self.owners[config.proposer];
        let (base, earlier_promise) = (owner.accepted, owner.promised);
        let listed = base.ids(scenario).any(|listed| listed == id) && !scenario.has(Bug::NoDeduplication);
        if listed || !owner.allows_fast(scenario, ballot, base.ballot, id) {
            return None;
        }
        let proposal = Proposal { ballot, log: base.log.append(id) };
        owner.promise(ballot);
        if scenario.has(Bug::ProposerStoresFirst) {
            owner.store(scenario, proposal);
        }
        self.tasks[client].rounds += 1;
        self.tasks[client].attempt = Some(proposal.log);
        self.enter(scenario, client, Phase::Fast { proposal, base, id, earlier_promise });
        Some(())
    }

    fn deliver(&mut self, scenario: &Scenario, client: usize, to: usize) -> Option<()> {
        let config = scenario.clients[client];
        let task = &mut self.tasks[client];
        let request = match task.request()? {
            Request::Fast { .. } if to == config.proposer && task.granted.len() == 0 => return None,
            Request::Fast { proposal, base, .. } if to == config.proposer => {
                Request::Accept { proposal, base: base.ballot }
            }
            request => request,
        };
        let before = self.owners[to];
        task.handled = task.handled.with(to);
        if !request.handle(scenario, &mut self.owners[to]) {
            // A rejection has the same effect as a lost request, so the step is not explored. The exception is a fast
            // round that no owner has accepted: if both other owners reject it, the proposer can withdraw its own
            // promise and retry.
            return (matches!(request, Request::Fast { .. }) && task.granted.len() == 0).then_some(());
        }
        task.granted = task.granted.with(to);
        let majority = task.granted.len() >= MAJORITY;
        match &mut task.phase {
            Phase::Preparing(_, promises) => {
                if before.accepted.ballot > promises.base.ballot {
                    (promises.base, promises.confirmations) = (before.accepted, 0);
                }
                if before.accepted.ballot == promises.base.ballot && before.has_voted() {
                    promises.confirmations += 1;
                }
                if let Some(id) = config.operation.id() {
                    promises.remembered |= before.applied.contains(id);
                    promises.forgotten |= before.forgotten.contains(id);
                }
                if majority && !scenario.full_state_space {
                    self.propose(scenario, client)?;
                }
            }
            &mut Phase::Accepting { proposal, purpose, .. } if majority => {
                self.complete(scenario, client, proposal.log, purpose);
            }
            &mut Phase::Fast { proposal, .. } if majority => {
                self.milestone = Milestone(FAST_PATH);
                self.complete(scenario, client, proposal.log, Purpose::Apply);
            }
            _ => {}
        }
        Some(())
    }

    /// Starts the second phase of a full round.
    fn propose(&mut self, scenario: &Scenario, client: usize) -> Option<()> {
        let task = self.tasks[client];
        let Phase::Preparing(ballot, Promises { base, confirmations, remembered, forgotten }) = task.phase else {
            return None;
        };
        let operation = scenario.clients[client].operation;
        let known = |id| remembered || base.ids(scenario).any(|listed| listed == id);
        let may_be_applied = task.attempt.is_some() || matches!(operation, Operation::BlindWrite(_));
        let (log, purpose) = match operation.id() {
            None => (base.log, Purpose::Answer),
            Some(id) if known(id) && !scenario.has(Bug::NoDeduplication) => (base.log, Purpose::Answer),
            Some(_) if confirmations < MAJORITY && !scenario.has(Bug::BuildsOnUnconfirmedBase) => {
                (base.log, Purpose::Confirm)
            }
            Some(_) if forgotten && may_be_applied => {
                self.enter(scenario, client, Phase::Done);
                return Some(());
            }
            Some(id) => {
                self.tasks[client].attempt = Some(base.log.append(id));
                (base.log.append(id), Purpose::Apply)
            }
        };
        let proposal = Proposal { ballot, log };
        self.enter(scenario, client, Phase::Accepting { proposal, base: base.ballot, purpose });
        Some(())
    }

    /// Ends a round whose proposal was chosen.
    fn complete(&mut self, scenario: &Scenario, client: usize, log: Log, purpose: Purpose) {
        if purpose == Purpose::Confirm {
            self.milestone = Milestone(REPROPOSAL);
            return self.enter(scenario, client, Phase::BetweenRounds);
        }
        let (task, operation) = (self.tasks[client], scenario.clients[client].operation);
        match operation.id() {
            None => self.history.read(task.floor, log),
            Some(id) => {
                self.history.acknowledge(id, log);
                if let (Operation::Increment(_), Some(result)) = (operation, task.attempt) {
                    self.history.observe(result);
                }
                if purpose == Purpose::Answer {
                    self.milestone = Milestone(DEDUPLICATION);
                }
            }
        }
        self.enter(scenario, client, Phase::Done);
    }

    fn withdraw(&mut self, scenario: &Scenario, client: usize) -> Option<()> {
        let Phase::Fast { proposal, earlier_promise, .. } = self.tasks[client].phase else { return None };
        let owner = &mut self.owners[scenario.clients[client].proposer];
        if owner.promised == proposal.ballot {
            owner.promised = earlier_promise;
            self.milestone = Milestone(WITHDRAWAL);
        }
        self.tasks[client].attempt = None;
        self.enter(scenario, client, Phase::BetweenRounds);
        Some(())
    }

    fn read(&mut self, scenario: &Scenario, reader: usize, index: usize) -> Option<()> {
        let owner = &self.owners[index];
        let mut voter = *owner;
        if scenario.has(Bug::ReadsIgnorePromises) {
            voter.promised = 0;
        }
        if !voter.votes() || !voter.confirms(owner.accepted.ballot) {
            return None;
        }
        match self.reads[reader].take() {
            None => {
                self.reads[reader] = Some(Read { owner: index, proposal: owner.accepted, floor: self.history.longest });
            }
            Some(first) if first.owner != index && first.proposal.ballot == owner.accepted.ballot => {
                self.history.read(first.floor, first.proposal.log);
            }
            Some(_) => return None,
        }
        Some(())
    }

    /// Aborts the operations for which `owner` is the proposer, and returns the IDs of all requests that have begun.
    fn crash(&mut self, scenario: &Scenario, owner: usize) -> Set {
        for (client, config) in scenario.clients.iter().enumerate() {
            if config.proposer == owner && self.tasks[client].phase != Phase::NotStarted {
                self.enter(scenario, client, Phase::Done);
            }
        }
        self.requests(scenario, |phase| phase != Phase::NotStarted)
    }

    fn lose_disk(&mut self, scenario: &Scenario, owner: usize) {
        let forgotten = self.crash(scenario, owner);
        // The model assumes that the owner knows an upper bound on the ballots of its own requests that are still in
        // flight.
        let own = self.late.iter().filter(|late| late.from == owner).map(|late| late.request.ballot());
        let recovery = Some(Recovery { stage: Stage::ReadBallots, done: Set::default(), lost_disk: true });
        self.owners[owner] =
            Owner { unconfirmable_up_to: own.max().unwrap_or(0), forgotten, recovery, ..Owner::default() };
        self.disk_loss_left = false;
    }

    /// Takes one step of an owner's recovery from a restart or from disk loss. In the fence stage, the owner makes its
    /// peers reject all ballots up to the ballot in its `unconfirmable_up_to` field.
    fn recover(&mut self, scenario: &Scenario, index: usize, peer_index: usize) -> Option<()> {
        let [owner, peer] = self.owners.get_disjoint_mut([index, peer_index]).ok()?;
        let Recovery { stage, done, lost_disk } = owner.recovery?;
        if done.contains(peer_index) || !peer.votes() {
            return None;
        }
        match stage {
            Stage::ReadBallots => {
                owner.unconfirmable_up_to = owner.unconfirmable_up_to.max(peer.highest_ballot()).max(peer.ceiling)
            }
            Stage::Fence if lost_disk && scenario.has(Bug::NoFenceAfterDiskLoss) => {}
            Stage::Fence => peer.raise_fence(scenario, owner.unconfirmable_up_to),
            Stage::Merge => owner.merge(scenario, peer.accepted),
        }
        let begin = |stage, lost_disk| Some(Recovery { stage, done: Set::default(), lost_disk });
        let skips_peer = scenario.has(if lost_disk { Bug::CatchesUpFromOnePeer } else { Bug::SettlesWithMajority });
        owner.recovery = match stage {
            _ if done.len() == 0 && !skips_peer => Some(Recovery { stage, done: done.with(peer_index), lost_disk }),
            Stage::ReadBallots => begin(Stage::Fence, lost_disk),
            Stage::Fence => begin(Stage::Merge, lost_disk),
            Stage::Merge if lost_disk => {
                (owner.fence, owner.ceiling) = (owner.unconfirmable_up_to, owner.unconfirmable_up_to);
                self.milestone = Milestone(CATCH_UP);
                begin(Stage::Fence, false).filter(|_| owner.unconfirmable_up_to > 0)
            }
            Stage::Merge => {
                owner.unconfirmable_up_to = 0;
                owner.is_unvoted &= owner.promised > owner.accepted.ballot;
                self.milestone = Milestone(SETTLE);
                None
            }
        };
        Some(())
    }

    /// Erases details that cannot affect any later step, so that equivalent states are explored once.
    fn normalize(&mut self, scenario: &Scenario) {
        let stable = self.restarts_left == 0 && !self.disk_loss_left && self.owners.iter().all(Owner::votes);
        let owners = &self.owners;
        self.late.retain(|late| {
            let owner = &owners[late.to];
            let obsolete = match late.request {
                Request::Prepare(ballot) => owner.accepted.ballot >= ballot,
                Request::Accept { base, .. } => owner.accepted.ballot > base,
                Request::Fast { base, .. } => owner.accepted.ballot > base.ballot,
            };
            // Drop a request if its receiver can never grant it. This relies on two facts: only disk loss lowers the
            // accepted ballot, and only a restart or disk loss can lower the fence.
            !(obsolete && !self.disk_loss_left || stable && late.request.ballot() <= owner.fence)
        });
        self.late.sort_unstable();

        let mut open = self.requests(scenario, |phase| phase != Phase::Done);
        for late in &self.late {
            if let Request::Fast { id, .. } = late.request {
                open = open.with(id);
            }
        }
        for owner in &mut self.owners {
            owner.applied = owner.applied.intersection(open);
            owner.forgotten = owner.forgotten.intersection(open);
            if stable {
                owner.ceiling = 0;
                owner.is_unvoted &= owner.unconfirmable_up_to > 0;
                if owner.promised <= owner.accepted.ballot {
                    owner.promised = 0;
                }
            }
        }
    }

    fn client_actions(&self, scenario: &Scenario, client: usize, actions: &mut Vec<Action>) {
        let (task, config) = (&self.tasks[client], scenario.clients[client]);
        let proposer = &self.owners[config.proposer];
        if let Some(request) = task.request() {
            let preparing = scenario.full_state_space && matches!(request, Request::Prepare(_));
            for to in (0..OWNERS).filter(|to| !task.handled.contains(*to)) {
                actions.push(Action::Deliver { client, to });
                actions.extend(preparing.then_some(Action::DeliverWithoutReply { client, to }));
            }
            if preparing && task.granted.len() >= MAJORITY {
                actions.push(Action::Propose { client });
            }
            if matches!(request, Request::Fast { .. }) && task.handled.len() == 2 && task.granted.len() == 0 {
                actions.push(Action::Withdraw { client });
            } else if task.rounds < config.rounds {
                actions.push(Action::Timeout { client });
            }
            return;
        }
        let first = task.phase == Phase::NotStarted;
        let waits = scenario.start_in_order && self.tasks[..client].iter().any(|task| task.phase == Phase::NotStarted);
        if task.phase == Phase::Done || waits || !proposer.votes() {
            return;
        }
        for ballot in proposer.highest_ballot() + 1..=self.highest_ballot() + 1 + u8::from(scenario.full_state_space) {
            if task.attempt.is_none() && config.first_round != FirstRound::Full {
                actions.push(Action::StartFast { client, ballot });
            }
            if !first || config.first_round != FirstRound::Fast {
                actions.push(Action::StartFull { client, ballot });
            }
        }
    }
}

impl Model for Scenario {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { restarts_left: self.restarts, disk_loss_left: self.disk_loss, ..State::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for client in 0..self.clients.len() {
            state.client_actions(self, client, actions);
        }
        for (index, late) in state.late.iter().enumerate() {
            actions.push(Action::DeliverLate { index, to: late.to, ballot: late.request.ballot() });
        }
        for (index, owner) in state.owners.iter().enumerate() {
            actions.extend((0..self.readers).map(|reader| Action::Read { reader, owner: index }));
            for peer in (0..OWNERS).filter(|peer| *peer != index) {
                if self.merges && state.owners[peer].accepted.ballot > owner.accepted.ballot {
                    actions.push(Action::Merge { from: peer, to: index });
                }
                if owner.recovery.is_some() {
                    actions.push(Action::Recover { owner: index, peer });
                }
            }
            if state.restarts_left > 0 && owner.votes() {
                let highest = if self.full_state_space { state.highest_ballot() + 1 } else { owner.ceiling };
                actions.extend((owner.ceiling..=highest).map(|ceiling| Action::Restart { owner: index, ceiling }));
            }
            if state.disk_loss_left {
                actions.push(Action::LoseDisk { owner: index });
            }
        }
    }

    fn next_state(&self, previous: &State, action: Action) -> Option<State> {
        let mut state = State { milestone: Milestone::default(), ..previous.clone() };
        match action {
            Action::StartFast { client, ballot } => state.start_fast(self, client, ballot)?,
            Action::StartFull { client, ballot } => state.start_full(self, client, ballot),
            Action::Deliver { client, to } => state.deliver(self, client, to)?,
            Action::DeliverWithoutReply { client, to } => {
                let task = &mut state.tasks[client];
                task.handled = task.handled.with(to);
                task.request()?.handle(self, &mut state.owners[to]).then_some(())?;
            }
            Action::DeliverLate { index, to, .. } => {
                state.late.remove(index).request.handle(self, &mut state.owners[to]).then_some(())?;
            }
            Action::Propose { client } => state.propose(self, client)?,
            Action::Withdraw { client } => state.withdraw(self, client)?,
            Action::Timeout { client } => state.enter(self, client, Phase::BetweenRounds),
            Action::Read { reader, owner } => state.read(self, reader, owner)?,
            Action::Merge { from, to } => state.owners[to].merge(self, previous.owners[from].accepted),
            Action::Restart { owner, ceiling } => {
                let begun = state.crash(self, owner);
                state.owners[owner].restart(self, ceiling, begun);
                state.restarts_left -= 1;
            }
            Action::LoseDisk { owner } => state.lose_disk(self, owner),
            Action::Recover { owner, peer } => state.recover(self, owner, peer)?,
        }
        state.normalize(self);
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(LINEARIZABLE, |_, state: &State| state.history.violation.is_none()),
            Property::sometimes(FAST_PATH, |_, state: &State| state.milestone.0 == FAST_PATH),
            Property::sometimes(REPROPOSAL, |_, state: &State| state.milestone.0 == REPROPOSAL),
            Property::sometimes(DEDUPLICATION, |_, state: &State| state.milestone.0 == DEDUPLICATION),
            Property::sometimes(WITHDRAWAL, |_, state: &State| state.milestone.0 == WITHDRAWAL),
            Property::sometimes(SETTLE, |_, state: &State| state.milestone.0 == SETTLE),
            Property::sometimes(CATCH_UP, |_, state: &State| state.milestone.0 == CATCH_UP),
        ]
    }
}
