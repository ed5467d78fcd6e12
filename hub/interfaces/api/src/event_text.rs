//! Events as sentences, for the dashboard and `forge audit events`.

use crate::event::{EventData, LogEntry};
use crate::readable::{capitalize, counted, credits, grouped, value};
use forge_event::{Event, FailureCode, Purpose, Role, Runs, TrustReason};
use serde_json::Value;

/// Describes an event in one line. If there is nothing to add to the event's type, the description is just the type in
/// words, such as `Key revoked`.
pub fn describe(event: &LogEntry) -> String {
    event.payload().and_then(details).unwrap_or_else(|| capitalize(&event.r#type.replace(['.', '_'], " ")))
}

/// Returns the sentence for an event, or `None` if it would say no more than the event's type.
fn details(data: EventData) -> Option<String> {
    use EventData::*;
    Some(match data {
        Fields(event) => return details_from_fields(event),
        JobSubmitted { kind, after, .. } if !after.is_empty() => {
            format!("Job submitted ({kind}) to run after {}", counted(after.len() as u64, "other job"))
        }
        JobSubmitted { kind, .. } => format!("Job submitted ({kind})"),
        JobAdmitted { .. } => "Admitted to the queue".into(),
        JobFailed { detail, .. } | EffectFailed { detail, .. } => capitalize(&detail),
        JobCancelled { reason, .. } => with_reason("Job cancelled", reason),
        JobChanged { changes, reason, .. } => {
            let changes: Vec<String> = changes.iter().map(|(field, new)| change(field, new)).collect();
            with_reason(&capitalize(&changes.join(", ")), reason)
        }
        StagePlanned { shards, .. } => format!("Stage planned with {}", counted(shards.count(), "shard")),
        EffectStarted { effect, node, .. } if effect.contains(":plan:") => format!("Node {node} started planning"),
        EffectStarted { effect, node, .. } if effect.ends_with(":reduce") => {
            format!("Node {node} started building the job's result")
        }
        EffectStarted { effect, node, .. } => format!("Node {node} started {effect}"),

        ShardAssigned { shards, agent, role: Role::SpotCheck | Role::Anchor, .. } => {
            format!("{} assigned to {agent} as a spot check", shard_list(&shards))
        }
        ShardAssigned { shards, agent, .. } => format!("{} assigned to {agent}", shard_list(&shards)),
        ShardAbandoned { shards, detail, .. } => format!("{} abandoned: {detail}", shard_list(&shards)),
        AgentExcluded { agent, task, .. } => {
            format!(
                "Agent {agent} set aside for the job after task {task} failed there; it gets no more of the job's \
                 tasks for a while"
            )
        }
        ShardReportedFailed { shards, agent, code, .. } if code == FailureCode::NotStartedInTime.name() => {
            format!("{} handed back by {agent} before starting", shard_list(&shards))
        }
        ShardReportedFailed { shards, agent, code, .. } => {
            match FailureCode::from_name(&code).and_then(FailureCode::shortage) {
                Some(what) => format!("{} handed back by {agent}, which is short of {what}", shard_list(&shards)),
                None => format!("{} failed on {agent}: {code}", shard_list(&shards)),
            }
        }
        ShardVerified { shards, .. } => format!("{} passed a spot check", shard_list(&shards)),
        PreemptionOrdered { shard, agent, for_job, .. } => {
            let claimant = for_job.as_deref().unwrap_or("someone who is below their fair share");
            format!("Task {shard} is being stopped on {agent} to make room for {claimant}")
        }
        ShardResumed { shard, agent, .. } => format!("Shard {shard} resumed from a checkpoint on {agent}"),
        CheckpointReceived { shard, agent, .. } => format!("Checkpoint for shard {shard} received from {agent}"),
        AttemptLogged { shard, agent, .. } => format!("Error output for shard {shard} received from {agent}"),
        ResultReceived { shards, agent, .. } => format!("{} received from {agent}", results(&shards)),
        ResultsSigned { upto, .. } => {
            format!("Results signed up to position {} in the agent's sequence of results", grouped(upto))
        }

        CreditIssued { amount, reference, .. } => {
            with_reason(&format!("{} credits issued", credits(&amount)), Some(reference))
        }
        CreditRevoked { amount, reference, .. } => {
            with_reason(&format!("{} credits revoked", credits(&amount)), Some(reference))
        }
        CreditReserved { amount, .. } => format!("{} credits reserved", credits(&amount)),
        CreditAccrued { charge, payout, count, provider, purpose, .. } => {
            let payment =
                format!("{} credits paid to provider {provider} for {}", credits(&payout), counted(count, "result"));
            match purpose {
                Purpose::Result | Purpose::Stopped => format!("{payment}, at a price of {}", credits(&charge)),
                _ => format!("{payment}, from the verification budget"),
            }
        }
        CreditShared { amount, agent, .. } => {
            format!("{} credits shared by {agent} with the agent that recomputed its work", credits(&amount))
        }
        CreditReleased { amount, .. } => format!("{} unused credits released", credits(&amount)),
        CreditRefunded { amount, .. } => format!("{} credits refunded for rerun stages", credits(&amount)),
        CreditPosted { amount, agent, .. } => format!("{} credits earned by {agent} became payable", credits(&amount)),
        CreditForfeited { amount, agent, .. } => format!("{} credits forfeited by {agent}", credits(&amount)),
        CreditReturned { amount, hub_share, agent, .. } => {
            format!("{} credits refunded by {agent}, and {} by the hub", credits(&amount), credits(&hub_share))
        }
        CreditVoided { .. } => "Payment voided: the result was not signed in time".into(),
        PayoutRequested { amount, .. } => format!("Payout of {} credits requested", credits(&amount)),
        PayoutConfirmed { amount, reference, .. } => {
            format!("Payout of {} credits paid: {reference}", credits(&amount))
        }
        PayoutReturned { reason, .. } => format!("Payout returned: {reason}"),

        NodeAdmitted { node, .. } => format!("Node {node} joined the cluster"),
        ClusterRecovered { node, wall, incarnation } => {
            format!("Cluster recovered from {node} at {wall}; the log continues at event {incarnation}")
        }
        StorageChanged { fault: Some(fault) } => format!("Storage fault: {fault}"),
        StorageChanged { fault: None } => "Storage recovered".into(),
        RulesFaulted { node, message, .. } => format!("Bug in the hub's decision rules on {node}: {message}"),
        LogPruned { first, last, .. } => format!("Events {first} to {last} exported and pruned"),
        StateRooted { upto, .. } => format!("State digest recorded at event {upto}"),
        ProjectChanged { name, weight, unlimited, .. } => {
            let limit = unlimited.map(|is_on| if is_on { "made unlimited" } else { "limited to its balance" });
            let changes = [
                name.map(|name| format!("renamed to “{name}”")),
                weight.map(|n| format!("weight set to {n}")),
                limit.map(String::from),
            ];
            capitalize(&changes.into_iter().flatten().reduce(|first, second| format!("{first}, {second}"))?)
        }
        KeyCreated { label, is_invitation: true, .. } => format!("Invitation created for {label}"),
        KeyCreated { label, .. } => format!("API key “{label}” created"),
        EnrolmentCreated { provider, .. } => format!("Enrolment token created for provider {provider}"),

        AgentEnrolled { provider, .. } => format!("Enrolled with provider {provider}"),
        AgentJoined { node, .. } => format!("Connected to {node}"),
        TasksAdded { count, .. } => format!("{} added", counted(count.into(), "task")),
        TasksReused { tasks, .. } => format!("{} reused", counted(tasks.count(), "task")),
        AttemptsObserved { attempts, .. } => {
            format!("{} entered a new phase", counted(attempts.len() as u64, "attempt"))
        }
        TasksResumed { checkpoints, .. } => {
            format!("{} taken over from an earlier job", counted(checkpoints.len() as u64, "checkpoint"))
        }
        AttemptSalvaged { shard, agent, .. } => format!("Logs of interrupted task {shard} received from {agent}"),
        AgentsObserved { node, .. } => format!("Agent load and latency measured by {node}"),
        VerificationChanged { settings, .. } => {
            let settings: Vec<String> = settings.iter().map(|(key, value)| format!("{}={value}", key.name())).collect();
            format!("Verification settings changed: {}", settings.join(", "))
        }
        _ => return None,
    })
}

/// Like [`details`], for the event types whose public form is the same as their stored form.
fn details_from_fields(event: Event) -> Option<String> {
    use forge_event::*;
    Some(match event {
        Event::JobInputsListed(JobInputsListed { digests, .. }) => {
            format!("{} recorded", counted(digests.len() as u64, "input file"))
        }
        Event::JobRetired(JobRetired { job }) => format!("Job {job} moved from memory to disk"),
        Event::StagesCompared(StagesCompared { changed: None, .. }) => {
            "Earlier stages recomputed with identical results".into()
        }
        Event::StagesCompared(_) => "An earlier stage had wrong results; rerunning the later stages".into(),

        Event::ShardRequeued(ShardRequeued { shards, reason, .. }) => {
            format!("{} requeued: {}", shard_list(&shards), reason.name())
        }
        Event::AgentReadmitted(AgentReadmitted { agent, .. }) => format!("Agent {agent} readmitted to the job"),
        Event::ResultsDoubted(ResultsDoubted { shards, .. }) => {
            format!("{} will be checked as a possible cause of a failure", shard_list(&shards))
        }
        Event::ShardSkipped(ShardSkipped { shards, .. }) => {
            format!("{} skipped: the stage will be replanned", shard_list(&shards))
        }
        Event::LeaseExpired(LeaseExpired { shards, agent, .. }) => {
            format!("{} timed out on {agent}", shard_list(&shards))
        }
        Event::TaskSettled(TaskSettled { task, agreeing, outvoted, .. }) => {
            let list = |agents: &[AgentId]| Vec::from_iter(agents.iter().map(ToString::to_string)).join(", ");
            if agreeing.is_empty() {
                format!("Task {task} settled: no result was confirmed")
            } else if outvoted.is_empty() {
                format!("Task {task} settled with the result from {}", list(&agreeing))
            } else {
                format!("Task {task} settled: {} outvoted by {}", list(&outvoted), list(&agreeing))
            }
        }
        Event::AgentClaimed(e) => format!("Claimed by {}, who confirmed that they own the agent", e.user),
        Event::UserConsentSet(e) if e.is_allowed => format!("Allowed {} to run their jobs in place", e.provider),
        Event::UserConsentSet(e) => format!("Stopped {} from running their jobs in place", e.provider),
        Event::AgentCleared(AgentCleared { project, .. }) => {
            format!("Cleared for the unchecked work of {project}: the agent may run its unverified jobs again")
        }
        Event::SchedulingChanged(e) => match e.preempt_after {
            Some(after) => format!("Preemption starts after a wait of {}", crate::retention::show_period(after)),
            None => "Preemption turned off".into(),
        },
        Event::MoveRequested(MoveRequested { shard, agent, target, .. }) => {
            format!("Task {shard} will move from {agent} to {target} unless it has started")
        }
        Event::LeaseRevoked(LeaseRevoked { shards, agent, reason, .. }) => {
            format!("{} revoked from {agent}: {}", shard_list(&shards), reason.name())
        }
        Event::ResultAccepted(ResultAccepted { shards, agent, .. }) => {
            format!("{} accepted from {agent}", results(&shards))
        }
        Event::ResultRejected(ResultRejected { shards, agent, code, .. }) => {
            format!("{} from {agent} rejected: {}", results(&shards), code.name())
        }
        Event::SpotCheckChosen(SpotCheckChosen { shards, agent, .. }) => {
            format!("{} from {agent} selected for a spot check", results(&shards))
        }
        Event::SpotCheckAbandoned(SpotCheckAbandoned { shards, reason, .. }) => {
            let reason = match reason {
                AbandonReason::NoAgent => "no eligible agent",
                AbandonReason::Unanswered => "no agent returned a result",
            };
            format!("{} skipped: {reason}", counted(shards.count(), "spot check"))
        }

        Event::LeaderStarted(LeaderStarted { node, term, .. }) => format!("Node {node} elected leader for term {term}"),
        Event::UpgradeStarted(UpgradeStarted { format, release, .. }) => {
            format!("Writes paused for the upgrade to {release} (format {format})")
        }
        Event::JobReplanned(_) => "Planned again at no extra charge, because an upgrade has changed its kind".into(),
        Event::ClusterUpgraded(ClusterUpgraded { previous_format, format }) => {
            format!("Cluster upgraded from format {previous_format} to format {format}")
        }
        Event::NodeMoved(NodeMoved { node, .. }) => format!("Node {node} changed its address"),
        Event::NodeInviteRevoked(e) => format!("Join token {} revoked", e.invite),
        Event::ClusterDeclared(e) => format!("Cluster founded, and waiting for {} nodes", e.node_count),
        Event::ClusterFormed(e) => format!("Cluster formed with {} nodes", e.voters.len()),
        Event::NodeRemoved(NodeRemoved { node, .. }) => format!("Node {node} removed from the cluster"),
        Event::NodeLost(NodeLost { node, .. }) => format!("Node {node} stopped responding"),
        Event::SegmentArchived(SegmentArchived { node, first, last, .. }) => {
            format!("Events {first} to {last} archived on {node}")
        }
        Event::LeaderResumed(LeaderResumed { node }) => format!("Leader {node} resumed after a stall"),
        Event::ClockRead(ClockRead { node }) => format!("Leader {node} recorded the time"),
        Event::LeasesPaused(LeasesPaused { missing }) => {
            format!("All agents lost at once, {missing} of them with work; leases paused so that they do not expire")
        }
        Event::LeasesResumed(LeasesResumed { missing: 0 }) => "Agents returned; leases resumed".into(),
        Event::LeasesResumed(LeasesResumed { missing }) => {
            format!("Leases resumed, although {missing} of the lost agents did not return")
        }
        Event::BlobsClaimed(BlobsClaimed { digests, .. }) => {
            format!("Blobs protected from deletion for a new job: {}", digests.len())
        }
        Event::ProjectConsentSet(ProjectConsentSet { provider, is_allowed: true, .. }) => {
            format!("Provider {provider} allowed")
        }
        Event::ProjectConsentSet(ProjectConsentSet { provider, .. }) => {
            format!("Provider {provider} disallowed")
        }
        Event::ProjectOpened(e) if e.is_open => "Built-in jobs opened to any provider".into(),
        Event::ProjectOpened(_) => "Built-in jobs with files limited to the allowed providers".into(),
        Event::ProjectCreated(ProjectCreated { name, .. }) => format!("Project “{name}” created"),
        Event::UserChanged(UserChanged { user, name, role }) => {
            let changes =
                [name.map(|name| format!("is now named {name}")), role.map(|role| format!("has the role {role}"))];
            format!("User {user} {}", changes.into_iter().flatten().reduce(|one, other| format!("{one} and {other}"))?)
        }
        Event::UserRemoved(UserRemoved { user }) => format!("User {user} removed"),
        Event::ProviderCreated(ProviderCreated { name, .. }) => format!("Provider “{name}” created"),

        Event::PoolPolled(poll) => match poll.error.as_ref().or(poll.failure.as_ref()) {
            Some(error) => format!("Pool {} reported an error: {error}", poll.name),
            None => format!("Pool {} reported its machines", poll.name),
        },
        Event::PoolDeferred(PoolDeferred { pool, is_deferring: true }) => {
            format!("Pool {pool} waits for the machines of other pools instead of starting its own")
        }
        Event::PoolDeferred(PoolDeferred { pool, .. }) => format!("Pool {pool} no longer waits for other pools"),
        Event::PoolLost(PoolLost { pool }) => format!("Pool {pool} has stopped polling"),
        Event::PoolForgotten(PoolForgotten { pool }) => format!("Pool {pool} is no longer listed"),
        Event::MachineRequested(MachineRequested { pool, .. }) => format!("Machine requested from pool {pool}"),
        Event::MachineEnded(MachineEnded { pool, machine, reason }) => {
            format!("Machine {machine} of pool {pool} ended: {reason}")
        }
        Event::EnrolmentRevoked(EnrolmentRevoked { enrolment }) => format!("Enrolment token {enrolment} revoked"),
        Event::EnrolmentForgotten(EnrolmentForgotten { enrolment }) => {
            format!("Enrolment token {enrolment} is no longer listed")
        }
        Event::ProviderSuspended(_) => "Provider suspended: too many of its agents were proven wrong".into(),
        Event::AgentRejected(rejected) => format!("Rejected: {}", rejected.reason),
        Event::AgentStopping(_) => "Shutting down".into(),
        Event::AgentDrained(AgentDrained { reason: Some(reason), .. }) => format!("Drained: {reason}"),
        Event::AgentDrained(_) => "Drained".into(),
        Event::AgentUndrained(_) => "Drain lifted".into(),
        Event::AgentForgotten(_) => "Agent's record dropped after a long absence".into(),
        Event::AgentLost(AgentLost { reason, .. }) => format!("Disconnected: {}", reason.name()),
        Event::TasksCancelRequested(TasksCancelRequested { tasks, .. }) => {
            format!("Cancellation of {} requested", counted(tasks.count(), "task"))
        }
        Event::TasksCancelled(TasksCancelled { tasks, .. }) => format!("{} cancelled", counted(tasks.count(), "task")),
        Event::AttemptSaving(AttemptSaving { shard, agent, .. }) => {
            format!("Task {shard} was asked for a last checkpoint on {agent}")
        }
        Event::LeasesRenewed(_) => "Leases renewed".into(),
        Event::AgentProvenWrong(AgentProvenWrong { shard, job, .. }) => format!("Proven wrong on shard {job}.{shard}"),
        Event::AgentQuarantined(AgentQuarantined { reason, .. }) => format!("Quarantined: {}", trust_reason(reason)),
        Event::AgentReleased(AgentReleased { to, reason, .. }) => {
            format!("Trust level raised to {}: {}", to.name(), trust_reason(reason))
        }
        Event::AgentRemoved(AgentRemoved { reason, .. }) => format!("Removed: {}", trust_reason(reason)),
        Event::TrustLevelRequested(TrustLevelRequested { to, reason, .. }) => {
            format!("Operator set the trust level to {}: {reason}", to.name())
        }
        _ => return None,
    })
}

fn trust_reason(reason: TrustReason) -> &'static str {
    match reason {
        TrustReason::Requested => "requested by an operator",
        TrustReason::Contradicted | TrustReason::Outvoted | TrustReason::Inconclusive => {
            "other agents returned a different result"
        }
        TrustReason::Cleared => "it won a dispute",
        TrustReason::InvalidResult => "a result failed the hub's structural checks",
        TrustReason::Refuted => "an anchor (a trusted agent) returned a different result",
        TrustReason::ProvenWrong => "proven wrong",
        TrustReason::Provider | TrustReason::Suspended => "other agents of its provider were proven wrong",
        TrustReason::Verified => "its results passed spot checks",
        TrustReason::Failing => "repeated failures",
        TrustReason::Unknown => "unknown reason",
    }
}

fn with_reason(text: &str, reason: Option<String>) -> String {
    match reason {
        Some(reason) if !reason.is_empty() => format!("{text}: “{reason}”"),
        _ => text.into(),
    }
}

/// Describes one changed field of a job.
fn change(field: &str, new: &Value) -> String {
    let name = field.trim_start_matches("limits.").replace(['.', '_'], " ");
    match (field, new) {
        ("paused", Value::Bool(true)) => "paused".into(),
        ("paused", _) => "resumed".into(),
        (_, Value::Null) => format!("{name} removed"),
        (_, new) => format!("{name} set to {}", value(new)),
    }
}

/// Names a single shard by its index, and several by their count.
fn shard_list(shards: &Runs) -> String {
    match (shards.count(), shards.iter().next()) {
        (1, Some(shard)) => format!("Shard {shard}"),
        (count, _) => counted(count, "shard"),
    }
}

fn results(shards: &Runs) -> String {
    match (shards.count(), shards.iter().next()) {
        (1, Some(shard)) => format!("Result of shard {shard}"),
        (count, _) => counted(count, "result"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn described(name: &str, mut data: Value) -> String {
        data["project"] = "p4".into();
        data["job"] = "j7".into();
        describe(&LogEntry { r#type: name.into(), data, ..LogEntry::default() })
    }

    #[test]
    fn job_changes_are_described() {
        let changed = |data| described("job.changed", data);
        assert_eq!(changed(json!({"changes": {"paused": true}, "reason": "lunch"})), "Paused: “lunch”");
        assert_eq!(changed(json!({"changes": {"priority": 7}})), "Priority set to 7");
        assert_eq!(changed(json!({"changes": {"limits.deadline": null}})), "Deadline removed");
    }

    #[test]
    fn single_shard_is_named_and_several_are_counted() {
        let expired = |shards| described("lease.expired", json!({"agent": "a5", "attempt": 1, "shards": shards}));
        assert_eq!(expired(json!([[7, 7]])), "Shard 7 timed out on a5");
        assert_eq!(expired(json!([[0, 3], [6, 7]])), "6 shards timed out on a5");
    }

    #[test]
    fn event_without_details_is_described_by_its_type() {
        assert_eq!(described("key.revoked", json!({"key": "k9"})), "Key revoked");
    }
}
