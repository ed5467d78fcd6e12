//! The invariants, one per file. Failures are reported under the file's name.

mod acknowledged_not_lost;
mod acknowledged_on_two_disks;
mod additions_leave_the_state;
mod agents_know_their_work;
mod answers_name_their_question;
mod archive_covers_purge;
pub mod arguments_are_complete;
mod attempts_are_recorded;
mod barrier_ends_the_format;
pub mod batch_is_reproducible;
mod bugs_are_contained;
mod builds_hold_no_cpu;
mod chain_intact;
mod charges_within_quote;
mod cpu_time_is_kept;
mod credits_paid_once;
pub mod decisive_results_are_confirmed;
mod dependencies_are_met;
mod earnings_within_payments;
mod erasable_data_stays_out_of_the_log;
mod every_job_ends;
mod failures_are_corroborated;
mod files_match_blobs;
mod files_read_back;
mod files_stay_with_allowed_providers;
mod gpus_not_overcommitted;
mod groups_have_one_owner;
mod hub_trouble_costs_nothing;
mod idempotent_submissions;
mod imports_agree;
mod in_place_needs_an_approved_key;
mod in_place_starts_once;
mod job_limits_are_exact;
mod jobs_keep_their_prices;
mod jobs_stay_until_deleted;
mod leader_is_stable;
mod leases_exclusive_and_fenced;
mod ledger_zero;
mod long_shards_run_once;
mod majority_makes_progress;
mod no_resumed_lease_recomputed;
mod no_second_cluster;
mod no_success_lost;
mod no_write_lost;
mod nodes_stay_up;
mod one_final_result;
mod one_outcome_per_task;
pub mod only_changed_tasks_run;
mod only_unlimited_projects_overdraw;
mod only_unstarted_tasks_move;
mod outcomes_are_tracked;
mod outvoted_machines_are_checked;
mod pauses_follow_outages;
mod pay_within_cpu_time;
mod preemption_is_permitted;
mod preemptions_are_bounded;
mod projection_matches_log;
mod quarantined_results_are_confirmed;
mod quota_holds_work_back;
mod quota_matches_blobs;
mod receipts_never_change;
mod replicas_agree;
mod resources_within_capacity;
mod result_matches_oracle;
mod retired_agents_stay_away;
mod retired_jobs_leave_no_trace;
pub mod retries_resume;
mod rolled_back_node_is_repaired;
mod rows_have_their_logs;
mod runnable_work_starts;
pub mod salvages_are_kept;
pub mod secrets_are_provided;
mod shortages_hold_work_back;
mod starts_are_paced;
mod statements_add_up;
mod status_is_true;
mod stopped_tasks_are_charged;
mod summaries_count_each_row;
mod task_checks_stay_in_project;
mod time_limits_only_rise;
mod unfinished_jobs_keep_their_blobs;
mod unstarted_tasks_are_not_lost;
mod users_keep_to_their_own;
mod verified_rows_are_right;
mod volume_files_blame_nobody;
mod votes_are_kept;

use forge_event::{AgentId, Digest, EventIndex, Head, JobId, LeaseId};
use forge_hub::retired::RetiredJobs;
use forge_log::{CommittedBatch, Status};
use forge_projections::World;
use std::collections::BTreeSet;

/// Something that happened in a run.
#[derive(Debug)]
pub enum Observation<'a> {
    /// The faults have been over for long enough to elect a leader.
    Settled,
    /// A node applies a batch to the state `before`. `known` is the head that other nodes reached after that batch.
    Folded { node: u64, before: Head, batch: &'a CommittedBatch, known: Option<Head> },
    /// A batch was applied for the first time. `world` is the resulting state, and `rederived` tells whether the batch
    /// was reproducible.
    Committed { batch: &'a CommittedBatch, world: &'a World, rederived: &'a Result<(), String> },
    /// The state digests of a node and of the reference after `batches` batches.
    Roots { node: u64, batches: u64, own: &'a [Digest], reference: &'a [Digest] },
    /// A node restored a snapshot. `known` is the head that other nodes had at that point.
    Restored { node: u64, head: Head, known: Option<Head>, from_peer: bool, entry: u64 },
    /// A node imported a snapshot of the previous format, which resulted in `world`.
    Imported { node: u64, world: &'a World },
    /// A client's request was acknowledged as event `index`.
    Acknowledged { idempotency: Digest, index: EventIndex },
    /// A node with this `status` acknowledged an upload, whose event and file had reached this many disks.
    Uploaded { status: &'a Status, event_copies: usize, file_copies: usize },
    /// A client read a job after its submission was acknowledged, from a node that had applied event `applied`.
    ReadBack { node: u64, job: JobId, applied: EventIndex, found: bool },
    /// A client got the summary of an unverified job's tasks.
    Summarized { job: JobId, summary: &'a forge_api::task::TaskSummary },
    /// A client downloaded a job's output.
    Downloaded { digest: Digest, bytes: &'a [u8] },
    /// The holder of this key downloaded a colleague's private upload.
    PrivateBlobRead(forge_event::KeyId),
    /// A client read a range of an acknowledged file from a node, and got these bytes or a final error.
    FileRead { node: u64, digest: Digest, expected: &'a [u8], read: Result<&'a [u8], String> },
    /// A node's state and its projection of retired jobs. If it `is_final`, no node is ahead of this one.
    Projection { node: u64, world: &'a World, retired: &'a RetiredJobs, is_final: bool },
    /// The blobs in the state, and those that each node has a file of. If the cluster `is_swept`, it has been idle long
    /// enough to delete and fetch files.
    BlobFiles { recorded: &'a BTreeSet<Digest>, files: &'a [BTreeSet<Digest>], is_swept: bool },
    /// The contents of a pack that the cluster has to keep.
    PackRead { digest: Digest, contents: &'a [u8] },
    /// A node that had reached `applied` was rolled back to an earlier copy of its data.
    RolledBack { node: u64, applied: Head },
    /// An agent found that the hub's record of its results differs from its own.
    ChainFault { agent: u64, detail: String },
    /// An agent took on a shard, to compute it as soon as there is room.
    Computed { agent: u64, start_number: u64, lease: LeaseId },
    /// A shard began to occupy an agent.
    Started { agent: AgentId, lease: LeaseId, gpus: forge_event::GpuSet },
    /// The program of a task that runs in place has started, after the task had fetched its inputs.
    StartedInPlace { agent: AgentId, lease: LeaseId },
    /// An agent was told that a task may run for longer.
    TimeRaised { lease: LeaseId, time_left: forge_event::DurationMs },
    /// A shard finished, was cancelled, or was lost in a crash.
    Stopped { agent: AgentId, lease: LeaseId },
    /// A stopped task has produced a valid result with its logs, which the hub expects.
    Salvaged { agent: AgentId, start_number: u64, lease: LeaseId },
    /// An agent's session has ended, and it keeps the salvaged results of these leases for the next one.
    SessionEnded { agent: AgentId, start_number: u64, salvages: &'a [LeaseId] },
    /// No agent will have a fault in this run.
    OnlyHubFaults,
    /// The job with the long shards was submitted.
    LongJob(JobId),
    /// How far a node has purged its Raft log, and how far it and a majority have archived. Each value is the Raft
    /// index of a batch.
    Purged { node: u64, purged: u64, own: u64, majority: u64 },
    /// A node granted or requested a vote in `term`.
    Promised { node: u64, term: u64 },
    /// A node restarted and recovered `term` from disk.
    Recovered { node: u64, term: u64 },
    /// A node stopped unexpectedly or failed to start.
    Halted { node: u64, reason: String },
    /// A host of a declared cluster has decided to found it, while these other hosts have data.
    Founding { host: usize, hosts_with_data: &'a [usize] },
    /// The writes that a declared cluster has acknowledged, and those in its log at the end. A majority of the disks
    /// has survived throughout.
    Writes { acknowledged: &'a [String], logged: &'a BTreeSet<String> },
    /// Something failed to finish during lasting faults, although a majority of the nodes was sound and connected.
    NoProgress { what: String },
    /// A node's status was still wrong long after the faults had begun.
    FalseStatus { what: String },
    /// Something failed to finish after the faults were over.
    Stuck { what: String },
    /// The final state of a node, and whether it votes and the leader reports it as healthy.
    Last { node: u64, head: Head, expected: Head, own: &'a [Digest], reference: &'a [Digest], is_healthy: bool },
    /// A node's history is incomplete or corrupt.
    HistoryBroken { node: u64, reason: String },
    /// The run is over.
    End { world: &'a World },
}

/// A property that must always hold.
pub trait Invariant: Send {
    /// Returns the name used in failure reports, which matches the file name.
    fn name(&self) -> &'static str;

    /// Checks an observation.
    ///
    /// # Errors
    /// Describes the violation.
    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String>;
}

/// Returns all invariants in their initial state.
pub fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::new(chain_intact::ChainIntact),
        Box::new(acknowledged_not_lost::AcknowledgedNotLost::default()),
        Box::new(acknowledged_on_two_disks::AcknowledgedOnTwoDisks::default()),
        Box::new(replicas_agree::ReplicasAgree),
        Box::new(batch_is_reproducible::BatchIsReproducible),
        Box::new(decisive_results_are_confirmed::DecisiveResultsAreConfirmed::default()),
        Box::new(erasable_data_stays_out_of_the_log::ErasableDataStaysOutOfTheLog::default()),
        Box::new(files_stay_with_allowed_providers::FilesStayWithAllowedProviders::default()),
        Box::new(quarantined_results_are_confirmed::QuarantinedResultsAreConfirmed::default()),
        Box::new(answers_name_their_question::AnswersNameTheirQuestion::default()),
        Box::new(receipts_never_change::ReceiptsNeverChange::default()),
        Box::new(agents_know_their_work::AgentsKnowTheirWork::default()),
        Box::new(secrets_are_provided::SecretsAreProvided::default()),
        Box::new(volume_files_blame_nobody::VolumeFilesBlameNobody::default()),
        Box::new(only_changed_tasks_run::OnlyChangedTasksRun::default()),
        Box::new(verified_rows_are_right::VerifiedRowsAreRight::default()),
        Box::new(outvoted_machines_are_checked::OutvotedMachinesAreChecked::default()),
        Box::new(outcomes_are_tracked::OutcomesAreTracked),
        Box::new(task_checks_stay_in_project::TaskChecksStayInProject::default()),
        Box::new(retries_resume::RetriesResume::default()),
        Box::new(salvages_are_kept::SalvagesAreKept::default()),
        Box::new(additions_leave_the_state::AdditionsLeaveTheState::default()),
        Box::new(arguments_are_complete::ArgumentsAreComplete::default()),
        Box::new(leases_exclusive_and_fenced::LeasesExclusiveAndFenced::default()),
        Box::new(dependencies_are_met::DependenciesAreMet::default()),
        Box::new(ledger_zero::LedgerZero),
        Box::<statements_add_up::StatementsAddUp>::default(),
        Box::<retired_agents_stay_away::RetiredAgentsStayAway>::default(),
        Box::new(credits_paid_once::CreditsPaidOnce::default()),
        Box::new(earnings_within_payments::EarningsWithinPayments::default()),
        Box::new(charges_within_quote::ChargesWithinQuote::default()),
        Box::new(jobs_keep_their_prices::JobsKeepTheirPrices::default()),
        Box::new(groups_have_one_owner::GroupsHaveOneOwner),
        Box::new(one_final_result::OneFinalResult::default()),
        Box::new(one_outcome_per_task::OneOutcomePerTask::default()),
        Box::new(failures_are_corroborated::FailuresAreCorroborated::default()),
        Box::new(no_success_lost::NoSuccessLost::default()),
        Box::new(job_limits_are_exact::JobLimitsAreExact::default()),
        Box::new(stopped_tasks_are_charged::StoppedTasksAreCharged::default()),
        Box::new(pay_within_cpu_time::PayWithinCpuTime::default()),
        Box::new(result_matches_oracle::ResultMatchesOracle::default()),
        Box::new(idempotent_submissions::IdempotentSubmissions::default()),
        Box::new(no_resumed_lease_recomputed::NoResumedLeaseRecomputed::default()),
        Box::new(gpus_not_overcommitted::GpusNotOvercommitted::default()),
        Box::new(resources_within_capacity::ResourcesWithinCapacity::default()),
        Box::new(long_shards_run_once::LongShardsRunOnce::default()),
        Box::new(quota_holds_work_back::QuotaHoldsWorkBack::default()),
        Box::new(quota_matches_blobs::QuotaMatchesBlobs::default()),
        Box::new(unfinished_jobs_keep_their_blobs::UnfinishedJobsKeepTheirBlobs::default()),
        Box::new(files_match_blobs::FilesMatchBlobs::default()),
        Box::new(files_read_back::FilesReadBack),
        Box::new(jobs_stay_until_deleted::JobsStayUntilDeleted::default()),
        Box::new(retired_jobs_leave_no_trace::RetiredJobsLeaveNoTrace::default()),
        Box::new(projection_matches_log::ProjectionMatchesLog::default()),
        Box::new(rolled_back_node_is_repaired::RolledBackNodeIsRepaired::default()),
        Box::new(archive_covers_purge::ArchiveCoversPurge::default()),
        Box::new(time_limits_only_rise::TimeLimitsOnlyRise::default()),
        Box::new(users_keep_to_their_own::UsersKeepToTheirOwn::default()),
        Box::new(votes_are_kept::VotesAreKept::default()),
        Box::new(leader_is_stable::LeaderIsStable::default()),
        Box::new(only_unstarted_tasks_move::OnlyUnstartedTasksMove::default()),
        Box::new(in_place_needs_an_approved_key::InPlaceNeedsAnApprovedKey::default()),
        Box::new(in_place_starts_once::InPlaceStartsOnce::default()),
        Box::new(unstarted_tasks_are_not_lost::UnstartedTasksAreNotLost::default()),
        Box::new(attempts_are_recorded::AttemptsAreRecorded::default()),
        Box::new(builds_hold_no_cpu::BuildsHoldNoCpu::default()),
        Box::new(shortages_hold_work_back::ShortagesHoldWorkBack),
        Box::new(starts_are_paced::StartsArePaced::default()),
        Box::new(rows_have_their_logs::RowsHaveTheirLogs::default()),
        Box::new(summaries_count_each_row::SummariesCountEachRow),
        Box::new(runnable_work_starts::RunnableWorkStarts::default()),
        Box::new(preemption_is_permitted::PreemptionIsPermitted::default()),
        Box::new(preemptions_are_bounded::PreemptionsAreBounded::default()),
        Box::new(bugs_are_contained::BugsAreContained::default()),
        Box::new(hub_trouble_costs_nothing::HubTroubleCostsNothing::default()),
        Box::new(pauses_follow_outages::PausesFollowOutages::default()),
        Box::new(only_unlimited_projects_overdraw::OnlyUnlimitedProjectsOverdraw::default()),
        Box::new(cpu_time_is_kept::CpuTimeIsKept::default()),
        Box::new(barrier_ends_the_format::BarrierEndsTheFormat::default()),
        Box::new(imports_agree::ImportsAgree::default()),
        Box::new(nodes_stay_up::NodesStayUp),
        Box::new(every_job_ends::EveryJobEnds),
        Box::new(majority_makes_progress::MajorityMakesProgress),
        Box::new(status_is_true::StatusIsTrue),
        Box::new(no_second_cluster::NoSecondCluster),
        Box::new(no_write_lost::NoWriteLost),
    ]
}

fn ensure(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise()) }
}
