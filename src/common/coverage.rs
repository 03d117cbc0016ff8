//! Counts how often the branches that only faults or races lead to are reached. A simulation that never reaches a
//! branch proves nothing about it, and the counts show which branches those are.
//!
//! To count a branch, add it to [`Branch`] and call [`reached`] in it. `tests/tidy` fails if a variant is not used.
//! Without the `simulation` feature, the calls compile to nothing. With it, each thread has its own counts, because a
//! simulation runs a whole cluster in one thread.

/// Defines [`Branch`] together with the list and the names of its variants.
macro_rules! branches {
    ($($(#[$doc:meta])+ $name:ident,)+) => {
        /// A rare branch.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Branch {
            $($(#[$doc])+ $name,)+
        }

        impl Branch {
            /// All branches, in the order of their declaration.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// Returns the name of the variant, under which the branch can be found in the source.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)+
                }
            }
        }
    };
}

branches! {
    // Consensus
    /// An acceptor rejected a prepare, because it had promised a higher ballot.
    PrepareRejected,
    /// An acceptor rejected a proposal.
    ProposalRejected,
    /// A proposal that skipped phase 1 lacked a version of the acceptor, or may have been a duplicate.
    FastProposalStale,
    /// A fast round met a conflict, so the proposer fell back to a full round.
    FullRoundAfterConflict,
    /// A full round waited for another proposer's round to end.
    RoundDeferred,
    /// A batch ran out of time while other nodes were writing its key.
    ContentionTimeout,
    /// A proposal got no majority, but an owner may have stored it.
    ProposalUndecided,
    /// Phase 1 showed that an undecided proposal of the same batch had been applied.
    UndecidedProposalApplied,
    /// The owners could not tell whether an undecided proposal had been applied.
    UndecidedProposalUnknown,
    /// A proposer found a value that was not known to be chosen, and proposed it again.
    UnchosenValueAdopted,
    /// A large value was proposed again with only its header.
    ProposalWithoutValues,
    /// An owner failed to vote on such a header, and was sent the whole proposal.
    ProposalValuesResent,
    /// A proposal was sent as a delta against its base.
    ProposalAsDelta,
    /// An owner failed to vote on such a delta, and was sent the whole proposal.
    DeltaReplaced,
    /// An owner got a delta before the proposal on which it was built.
    DeltaOvertookBase,
    /// The owners' request history showed that a write had already been applied.
    DuplicateInHistory,
    /// An owner failed to complete a request that was forwarded to it.
    ForwardFailed,
    /// A node stopped waiting for the owner to which it had forwarded a request.
    ForwardAbandoned,
    /// The key's history showed that an earlier attempt of a forwarded command had been applied.
    ForwardedCommandFound,
    /// A proposer dropped a forwarded operation, because a later attempt may exist.
    AttemptSuperseded,
    /// A node recovered from forgotten or abandoned promises.
    PromisesRecovered,
    /// A node settled the partitions whose owners were all up, while others had to wait.
    PromisesRecoveredInPart,
    /// A node copied from an owner that could not list its promises.
    ForgottenPromisesInherited,
    /// Pipelined commands that shared a proposal failed for lack of a quorum or of time.
    SeriesFailed,
    /// A node received the ID of a script that it had not cached, and fetched the source from the sender.
    OmittedScriptFetched,

    // Writes and hints
    /// A write went to a fallback node instead of an owner.
    FallbackWrite,
    /// A node coordinated a write as a fallback node, because no owner was connected.
    FallbackCoordinator,

    /// An overwrite was stored again to cover versions that its coordinator had missed.
    OverwriteRepeated,
    /// A write arrived after its deadline and was rejected.
    OverdueWrite,
    /// A merge removed a delayed duplicate of a write that had been replaced.
    DelayedDuplicateRemoved,
    /// A session removed a delayed duplicate from the responses of separate owners.
    SessionDuplicateRemoved,
    /// The hint budget was exhausted, so a hint for the whole bucket was used.
    BucketHintStored,
    /// A fallback node delivered records because of a bucket hint.
    BucketHintFromFallback,
    /// A hint could not be stored.
    HintNotStored,
    /// A node that had lost writes created hints again for records that it does not own.
    LostHintsRecreated,
    /// The hints for a removed member were redirected to the current owners.
    HintsRedirected,

    // Reads and expiry
    /// The replicas of a read returned different digests.
    DigestMismatch,
    /// A replica scanned a partition in order to count its keys.
    PartitionCounted,
    /// A coordinator listed a partition in order to count its keys, because no quorum agreed on the count.
    PartitionListed,
    /// The replicas agreed on a key that was read together with others.
    KeysReadTogether,
    /// A read queried an extra replica.
    ReadHedged,
    /// A sloppy read returned the responses of fewer than R nodes.
    ReadBelowQuorum,
    /// A read learned the size of a large record, and requested the record again with memory for it.
    LargeRecordFetchedAgain,
    /// A read waited for other reads of large records to free their memory.
    LargeReadQueued,
    /// A consensus round waited for other rounds with large values to free their memory.
    LargeRoundQueued,
    /// A write batch was divided, because the node had no memory for its stored records.
    WriteBatchDivided,
    /// A read started to repair stale replicas in the background.
    ReadRepairInBackground,
    /// A read repaired stale replicas before it responded.
    ReadRepairBeforeReply,
    /// A read found an expired key, and tried to delete it by consensus.
    ExpiredKeyRead,
    /// An expired key changed before the read could delete it.
    ExpiredKeyChanged,
    /// A batch in an atomic namespace ran again, because another sequencer had changed the register.
    AtomicBatchRepeated,
    /// A batch ran again, because an owner had set a fence meanwhile.
    AtomicBatchFenced,
    /// A sequencer repeated a write of the register that a new layout had stopped halfway.
    AtomicWriteResumed,
    /// A sequencer that could read its own store had to go back to reading a majority.
    AtomicCompletenessLost,
    /// A bundle that may have had an effect was sent again.
    AtomicBundleRepeated,
    /// A sequencer found recent notifications of another sequencer in the register, and published them again.
    AtomicNotificationsRepeated,
    /// A step of the cleanup that follows the removal of a large range from a collection ran.
    BacklogCleaned,
    /// A bundle waited for the evictions of an atomic cache.
    AtomicWriteDelayed,
    /// A batch ran on the reserves of full owners.
    AtomicReserveUsed,
    /// The owners replaced a sequencer.
    AtomicSequencerReplaced,
    /// An owner passed a bundle on to the sequencer.
    AtomicBundleRelayed,
    /// The node of a waiter responded only after the sequencer had asked other owners to probe it.
    AtomicWaiterProbedIndirectly,
    /// A node sent a bundle while its previous one was in flight.
    AtomicBundlePassed,
    /// A bundle followed an unanswered bundle of the same connection.
    AtomicBundleChained,
    /// The transactions of a bundle were queued again, because its predecessor had not run completely.
    AtomicChainBroken,
    /// A bundle of reads was repeated, because its predecessor had been.
    AtomicReadsRepeated,
    /// The outcomes of a bundle that had changed nothing were recorded before its successor wrote.
    AtomicPredecessorRecorded,
    /// A large transaction was left out of a bundle that other clients were waiting for.
    AtomicOutputWithheld,
    /// A transaction with a large reply waited until earlier replies had been delivered.
    AtomicReplyQueued,
    /// The changes of a batch were stored as a staged record.
    AtomicChangesStaged,
    /// A batch was discarded, so that other bundles could run while its changes were being transferred.
    AtomicBatchDeferred,
    /// An owner derived a staged record from an earlier one.
    AtomicStagedRecordDerived,
    /// A sequencer found a reference to a live staged record in the register.
    AtomicStagedRecordRead,
    /// An owner lacked a staged record, and was sent the data instead.
    AtomicStagedRecordMissing,
    /// The last records of a `FLUSHDB` were deleted in the background.
    FlushCompleted,
    /// A page of a range included changes that were only in the register.
    RangeReadFromRegister,
    /// The owners had different registers, so a page of a range waited for the sequencer.
    RangeReadAfterFlush,

    // Anti-entropy, recovery and garbage collection
    /// An exchange found its partition reserved by another exchange.
    ExchangeCollided,
    /// An exchange failed to merge some records.
    ExchangeRejectedRecords,
    /// A starting node found that its store was an older copy.
    RollbackFoundAtStartup,
    /// A running node learned from a member's report that its store was an older copy.
    RollbackFoundLate,
    /// A node with an empty store had to wait for members that may remember an earlier store.
    EmptyStoreUndecided,
    /// A node started read-only, because it could not store its startup checkpoint.
    StartedOnFullDisk,
    /// A node finished catching up.
    CaughtUp,
    /// A node served the partitions that had caught up, while others waited for an owner that was down.
    CaughtUpInPart,
    /// A store lost writes again while it was catching up.
    CatchUpRestarted,
    /// A node that was catching up discarded a version that the other owners had garbage collected.
    CollectedVersionDiscarded,
    /// A round of garbage collection was aborted.
    GcRoundAborted,
    /// A round of garbage collection left out a tree that was due.
    GcTreeSkipped,
    /// A purge removed tombstones.
    GcPurged,
    /// A member was recorded as out of date.
    MemberOutOfDate,
    /// A returning member discarded a record that differed from another owner's.
    OutdatedRecordDiscarded,

    // Ownership changes
    /// A node learned that an ownership change had been cancelled.
    ChangeCancelled,
    /// A node rejected a request from a coordinator with an outdated layout.
    StaleLayoutRejected,
    /// A proposer of a layout had to complete another node's proposal first.
    LayoutProposalAdopted,
    /// A node tried to complete the copy of a tree without some of its owners.
    CopyWithoutAllOwners,
    /// An owner copied partitions because one of their next owners was down.
    CopiedForAbsentOwner,
    /// A node learned that it had gained partitions without copying them.
    CopyMissed,
    /// A former owner handed a partition over while one of its owners was down.
    HandoverWithoutAllOwners,
    /// A tree changed while it was handed over, so its records were kept.
    HandoverRaced,
    /// A former member kept its records, because the members may have collected garbage without it.
    HandoverDenied,
    /// A node found that it had founded a second cluster.
    SecondClusterFound,
    /// A member that was out of date caught up without an owner that was down.
    ReturnedWithoutOwner,

    // Sites and pub/sub
    /// A large frame made progress, so its request continued after its deadline.
    TransferExtended,
    /// The relay of another site failed to take a record.
    RelayFailed,
    /// The relay of another site was slow to respond.
    RelaySlow,
    /// A proposal went to the owners in another site directly, because its batch had lost slow rounds.
    RelayBypassed,
    /// A peer could not resume its pub/sub messages from the last one received.
    PubsubGap,
    /// A notification of an atomic namespace arrived before an earlier one, and was held back.
    PubsubNotificationHeld,
    /// A peer whose pub/sub messages were being read became unreachable.
    PubsubPeerLost,

    // Storage
    /// Recovery dropped an unsynced frame whose values were incomplete.
    LogTornFrame,
    /// Recovery found that synced frames were corrupt or missing.
    LogFramesLost,
    /// A write to the log failed, and was retried in a new file.
    LogWriteRetried,
    /// A record in the log failed its checksum.
    LogRecordCorrupt,
    /// The cleaner collected live records from an old log file.
    LogRecordsRelocated,
    /// The cleaner copied a deletion entry, because an older log file may still hold the record.
    LogDeletionCopied,
    /// A log file was released before an older one.
    LogFileBypassed,
    /// The cleaner added a file of surviving records to the log.
    LogSurvivorFileInserted,
    /// A full disk accepted a batch into its reserved space.
    DiskReserveUsed,
    /// A full disk rejected a batch.
    DiskFullRejected,
    /// A store accepted writes again after a disk fault.
    DiskFaultRecovered,
    /// A node at its memory limit rejected a new key.
    OutOfMemoryRejected,
    /// A read proceeded although the node had no memory for it.
    ReadWithoutMemory,
/// A cache evicted a key.
KeyEvicted,
}

#[cfg(feature = "simulation")]
thread_local! {
    static COUNTS: [std::cell::Cell<u64>; Branch::ALL.len()] =
        const { [const { std::cell::Cell::new(0) }; Branch::ALL.len()] };
}

/// Counts that `branch` was reached.
#[inline]
#[cfg_attr(not(feature = "simulation"), expect(unused_variables, reason = "only simulations count"))]
pub fn reached(branch: Branch) {
    #[cfg(feature = "simulation")]
    COUNTS.with(|counts| counts[branch as usize].update(|count| count + 1));
}

/// Counts that `branch` was reached if `condition` holds. The condition must be cheap, because a release build may
/// still evaluate it.
#[inline]
pub fn reached_if(condition: bool, branch: Branch) {
    if condition {
        reached(branch);
    }
}

/// Returns this thread's count of every branch, including zeros, and resets the counts.
#[cfg(feature = "simulation")]
pub fn take() -> Vec<(Branch, u64)> {
    COUNTS.with(|counts| Branch::ALL.iter().copied().zip(counts.iter().map(std::cell::Cell::take)).collect())
}
