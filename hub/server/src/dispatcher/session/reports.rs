//! An agent's periodic reports, which feed progress bars and keep the leases of long shards alive.

use super::Session;
use crate::dispatcher::streams::StreamResult;
use crate::handle::SampleSource;
use forge_api::running::AttemptProgress;
use forge_event::limits::{LISTED_ATTEMPTS_MAX, SALVAGED_BYTES_MAX};
use forge_event::{AttemptSaving, AttemptStatus, AttemptsObserved, DurationMs, Elapsed, Fact, LeaseId};
use forge_network::Connection;
use forge_projections::Command;
use forge_protocol::limits::PROGRESS_INTERVAL_MS;
use forge_protocol::{HubToAgent, TaskSample};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Progress reports that follow each other more closely than this are ignored.
const INTERVAL_MIN: Duration = Duration::from_millis(PROGRESS_INTERVAL_MS / 2);

/// What a session remembers of the last progress report.
#[derive(Clone, Copy)]
pub(super) struct LastReport {
    arrived: Instant,
    /// The log's elapsed time when the report arrived. It is extrapolated while the log is idle, because this node's
    /// clock may differ from the leader's.
    log_time: Elapsed,
}

impl<C: Connection> Session<'_, C> {
    /// Records an agent's load and progress, and renews the leases that it reports as running. `shards` pairs each
    /// lease with its progress in permille.
    pub(super) async fn handle_report(
        &mut self,
        load_permille: u16,
        mut shards: Vec<(LeaseId, u16)>,
        mut attempts: Vec<AttemptStatus>,
        mut samples: Vec<TaskSample>,
    ) {
        let Some(registered) = &self.registered else { return };
        registered.report(load_permille);
        let arrived = Instant::now();
        if shards.is_empty() || self.last_report.is_some_and(|last| arrived - last.arrived < INTERVAL_MIN) {
            return;
        }
        shards.retain(|(lease, _)| self.machine.holds(*lease));
        shards.sort_unstable();
        shards.dedup_by_key(|(lease, _)| *lease);
        self.record_progress(&shards);
        // An honest agent sends at most one sample and one status per shard.
        samples.truncate(shards.len());
        samples.retain(|sample| self.machine.holds(sample.lease));
        self.hub.progress().merge_samples(samples, SampleSource::Agent);

        // The log's time advances only with events, so also extrapolate it from the previous report.
        let extrapolated_log_time =
            self.last_report.map(|last| last.log_time.after(DurationMs((arrived - last.arrived).as_millis() as u64)));
        let is_running = |lease: &LeaseId| shards.binary_search_by_key(lease, |(lease, _)| *lease).is_ok();
        let (log_time, renewal) = self.hub.read(|world| {
            let elapsed = world.elapsed().max(extrapolated_log_time.unwrap_or_default());
            let at = world.clocks().date_of(elapsed);
            (elapsed, world.scheduler.renewal((self.agent, self.epoch), is_running, &world.cluster, at))
        });
        self.last_report = Some(LastReport { arrived, log_time });
        if let Some(renewal) = renewal {
            self.record(renewal.into());
        }

        attempts.truncate(shards.len());
        self.hub.read(|world| attempts.retain(|status| world.is_news(self.agent, status)));
        attempts.truncate(LISTED_ATTEMPTS_MAX);
        if !attempts.is_empty() {
            self.record(AttemptsObserved { agent: self.agent, epoch: self.epoch, attempts }.into());
        }
        self.send_raised_times(&shards).await;
        self.repeat_move_requests(&shards).await;
        // Repeat any orders to preempt these tasks, in case the agent or this session has missed one.
        self.send_preemptions(shards.iter().map(|(lease, _)| *lease).collect()).await;
    }

    /// Tells the agent to stop those of these tasks that the scheduler has preempted.
    pub(super) async fn send_preemptions(&mut self, mut leases: Vec<LeaseId>) {
        self.hub.read(|world| {
            // The agent may have been restarted with an older build since the order.
            let features = world.agents.get(self.agent).and_then(|agent| agent.capabilities.features.as_ref());
            let can_preempt = || features.is_some_and(|features| features.contains(forge_event::Features::PREEMPT));
            leases.retain(|lease| world.scheduler.preemptions().is_ordered(*lease) && can_preempt());
        });
        if !leases.is_empty() {
            self.send_control(&HubToAgent::Preempt(leases)).await;
        }
    }

    /// Asks the agent again to hand back those of its reported tasks that the scheduler wants to move to another agent,
    /// in case the agent or this session has missed the first request.
    async fn repeat_move_requests(&mut self, shards: &[(LeaseId, u16)]) {
        let mut leases = Vec::from_iter(shards.iter().map(|(lease, _)| *lease));
        self.hub.read(|world| leases.retain(|lease| world.scheduler.attempts().move_target(*lease).is_some()));
        if !leases.is_empty() {
            self.send_control(&HubToAgent::HandBack(leases)).await;
        }
    }

    /// Tells the agent about the tasks whose time limits have been increased, unless this session has already done so.
    ///
    /// The limits are read from the state rather than from events, so an agent that was disconnected learns of them
    /// from the next node that it connects to.
    async fn send_raised_times(&mut self, shards: &[(LeaseId, u16)]) {
        let raised: BTreeMap<LeaseId, DurationMs> = self
            .hub
            .read(|world| shards.iter().filter_map(|(lease, _)| Some((*lease, world.raised_time(*lease)?))).collect());
        let sent = std::mem::replace(&mut self.raised_times, raised.clone());
        let unsent = Vec::from_iter(raised.into_iter().filter(|(lease, time)| sent.get(lease) != Some(time)));
        if !unsent.is_empty() {
            self.send_control(&HubToAgent::TimeRaised(unsent)).await;
        }
    }

    /// Proposes a fact without retrying it. Use it for facts that a later message from the agent repeats or supersedes.
    fn record(&mut self, fact: Fact) {
        let dispatcher = self.dispatcher.clone();
        self.push(async move {
            dispatcher.next_group_commit().await;
            if let Err(error) = dispatcher.hub.command(Command::Fact(fact)).await {
                tracing::debug!(?error, "failed to record an agent's report in the log");
            }
            StreamResult::NothingToDo
        });
    }

    /// Records that a task which the hub has stopped may still deliver a checkpoint.
    pub(super) fn handle_saving(&mut self, lease @ LeaseId { job, shard, attempt }: LeaseId) {
        if self.hub.read(|world| world.may_announce_checkpoint(self.agent, lease)) {
            self.record(AttemptSaving { job, agent: self.agent, shard, attempt }.into());
        }
    }

    /// Submits the final upload of a stopped task, which says where its logs and checkpoint are. If the hub does not
    /// expect it, or it is too large, tells the agent at once to discard it.
    pub(super) async fn handle_salvaged(&mut self, lease: LeaseId, bytes: Vec<u8>) {
        // The lease must have ended, but so recently that the agent may still upload for it.
        let is_expected =
            !self.machine.holds(lease) && self.hub.read(|world| world.upload_grant(self.agent, lease)).is_some();
        if is_expected && bytes.len() <= SALVAGED_BYTES_MAX {
            self.machine.handle_salvaged(lease, bytes);
        } else {
            self.acknowledge_salvage(lease).await;
        }
    }

    pub(super) async fn acknowledge_salvage(&mut self, lease: LeaseId) {
        self.send_control(&HubToAgent::SalvageAck { lease }).await;
    }

    /// Records how far the agent's shards have got, for progress bars. Spot checks are left out. `shards` is sorted by
    /// lease.
    fn record_progress(&self, shards: &[(LeaseId, u16)]) {
        let now = self.hub.clock().now();
        let reports = self.hub.read(|world| {
            let grants = world.scheduler.leases().of(self.agent).iter().filter(|grant| grant.role.is_work());
            let leases = grants.flat_map(|grant| {
                grant.leases().map(|lease| (lease, world.clocks().date_of(grant.assigned_at.elapsed)))
            });
            let reports = leases.filter_map(|(lease, assigned_at)| {
                let (_, permille) = shards[shards.binary_search_by_key(&lease, |(lease, _)| *lease).ok()?];
                Some((lease, AttemptProgress::claimed(permille, now.max(world.at).since(assigned_at).0)?))
            });
            reports.collect()
        });
        self.hub.progress().merge(reports);
    }
}
