//! Gauges derived from the replicated state: jobs, queue, agents and ledger. Identical on every node.

use super::readings::Readings;
use crate::bodies::busy_cpus;
use crate::handle::Hub;
use crate::retired::RetiredJobs;
use forge_event::TrustLevel;
use forge_projections::AccumulatorUsage;
use forge_projections::World;
use forge_projections::agents::{AgentState, PoolState};
use forge_projections::explain::{Explainer, JOB_WAITING_REASONS, Reason, Supplies};
use forge_projections::jobs::JobState;
use forge_projections::tenants::ACCUMULATOR_BYTES_MAX;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Minimum time between scans of the state.
const AGE_MIN: Duration = Duration::from_secs(1);
/// The result of a scan of the state is cached for at least this many times as long as the scan took. Scanning
/// therefore uses at most about 2% of one CPU, however often metrics are scraped.
const PAUSE_FACTOR: u32 = 50;

/// Caches the cluster-wide gauges from the most recent scan of the state, with the time at which they expire.
#[derive(Debug, Default)]
pub struct ClusterReadings(Arc<Mutex<Option<(Instant, Readings)>>>);

impl ClusterReadings {
    /// Scans the state unless the cached result is still fresh. Concurrent callers share one scan.
    pub async fn read(&self, hub: &Hub) -> Readings {
        let mut cached = self.0.clone().lock_owned().await;
        if let Some((_, readings)) = cached.as_ref().filter(|(until, _)| Instant::now() < *until) {
            return readings.clone();
        }
        let kinds = hub.adapters().kinds();
        // Cloning is cheap and lets the log make progress during the scan.
        let world = hub.read(World::clone);
        let retired = hub.retired().clone();
        // The task holds the lock even if the caller is cancelled, so scans never overlap.
        let counting = tokio::task::spawn_blocking(move || {
            let began = Instant::now();
            let mut counts = Counts::of(&world, &kinds);
            if let Err(error) = counts.add_retired(&world, &retired) {
                tracing::error!(%error, "failed to count the finished jobs on disk; job metrics are incomplete");
            }
            let readings = counts.readings();
            let cache_lifetime = (began.elapsed() * PAUSE_FACTOR).max(AGE_MIN);
            *cached = Some((Instant::now() + cache_lifetime, readings.clone()));
            readings
        });
        counting.await.unwrap_or_default()
    }
}

#[derive(Default)]
pub(super) struct Counts {
    pub jobs: BTreeMap<(String, JobState), u64>,
    /// Shards of active jobs, by state.
    pub shards: BTreeMap<&'static str, u64>,
    /// Number of waiting jobs and of their queued shards, by reason.
    pub queue: BTreeMap<Reason, (u64, u64)>,
    pub agents: BTreeMap<(TrustLevel, AgentState), u64>,
    pools: BTreeMap<PoolState, u64>,
    pending_machines: u64,
    enrolled_machines: u64,
    retired_jobs: u64,
    blob_bytes: u64,
    slow_agents: u64,
    cpus: u64,
    busy_cpus: u64,
    open_checks: u64,
    checks_percent: u64,
    open_payouts: u64,
    ledger_sum: i128,
    accumulators: AccumulatorUsage,
}

impl Counts {
    /// Scans the state to count the agents, the pools, and the jobs that are still in memory. `add_retired` adds the
    /// finished jobs that have moved to disk.
    pub fn of(world: &World, kinds: &[&'static str]) -> Counts {
        let mut counts = Counts {
            open_checks: world.verification.spot_checks().count(),
            checks_percent: world.verification.checks_percent(None).into(),
            open_payouts: world.ledger.pending_payout_count(),
            blob_bytes: world.tenants.project_ids().map(|id| world.tenants.blobs().usage(id).bytes).sum(),
            ledger_sum: world.ledger.sum(),
            accumulators: world.accumulator_usage(),
            ..Counts::default()
        };
        // Export zeros up front. A series that first appears with a job would hide that job from `rate` and `increase`.
        let states =
            JobState::ALL.into_iter().flat_map(|state| kinds.iter().map(move |kind| (kind.to_string(), state)));
        counts.jobs = states.map(|key| (key, 0)).collect();
        counts.shards = ["queued", "running", "done"].map(|state| (state, 0)).into();
        counts.queue = JOB_WAITING_REASONS.map(|reason| (reason, (0, 0))).into();
        let trust_levels = TrustLevel::ALL.into_iter();
        let agents = trust_levels.flat_map(|trust_level| AgentState::ALL.map(|state| ((trust_level, state), 0)));
        counts.agents = agents.collect();
        counts.add_jobs(world);
        counts.add_agents(world);
        counts.add_pools(world);
        counts
    }

    /// Counts the jobs in the state by kind and state, and the shards and waiting reasons of the active ones.
    fn add_jobs(&mut self, world: &World) {
        let mut supplies = Supplies::default();
        // Borrow the kinds to avoid allocating a string per job.
        let mut jobs: BTreeMap<(&str, JobState), u64> = BTreeMap::new();
        for (id, job) in world.jobs.iter() {
            *jobs.entry((&job.submitted.kind, job.reported_state())).or_default() += 1;
            if job.ended.is_some() {
                continue;
            }
            let queued = job.queued_count();
            for (state, count) in [("queued", queued), ("running", job.running_count()), ("done", job.accepted_count)] {
                *self.shards.entry(state).or_default() += count;
            }
            if let Some(why) = Explainer(world).waiting(id, job, &mut supplies) {
                let (jobs, shards) = self.queue.entry(why.code).or_default();
                *jobs += 1;
                *shards += queued;
            }
        }
        self.jobs.extend(jobs.into_iter().map(|((kind, state), count)| ((kind.to_string(), state), count)));
    }

    /// Adds the retired jobs, which have finished and moved from memory to disk, using the totals that are stored with
    /// them.
    fn add_retired(&mut self, world: &World, retired: &RetiredJobs) -> std::io::Result<()> {
        for (class, totals) in retired.scan(|reader| reader.totals(world, reader.classes(None)?, 0..u64::MAX))? {
            *self.jobs.entry((class.kind, class.state)).or_default() += totals.count;
            self.retired_jobs += totals.count;
        }
        Ok(())
    }

    /// Counts the agents by trust level and state, and the CPUs of connected ones. All CPUs of a draining agent count
    /// as busy.
    fn add_agents(&mut self, world: &World) {
        for (id, agent) in world.agents.iter() {
            let reputation = &world.verification.trust()[id];
            *self.agents.entry((reputation.trust_level, world.agent_state(id))).or_default() += 1;
            if let Some(session) = &agent.session {
                let worker = &world.scheduler.fleet()[id];
                if worker.is_slow() {
                    self.slow_agents += 1;
                }
                self.cpus += u64::from(session.cpus);
                self.busy_cpus +=
                    u64::from(if session.draining { session.cpus } else { busy_cpus(worker, session.cpus) });
            }
        }
    }

    /// Counts the machine pools by state, and the machines of the pools that still poll the hub.
    fn add_pools(&mut self, world: &World) {
        self.pools = PoolState::ALL.map(|state| (state, 0)).into();
        let pools = world.agents.pools();
        for (id, pool) in pools.iter() {
            *self.pools.entry(pool.state()).or_default() += 1;
            if pool.is_live() {
                self.pending_machines += u64::from(pool.pending_count);
                self.enrolled_machines +=
                    pools.machines(id).filter(|(_, machine)| machine.agent.is_some()).count() as u64;
            }
        }
    }

    /// Converts the counts to gauges.
    pub fn readings(self) -> Readings {
        let mut all = Readings::default();
        let jobs = self.jobs.into_iter().map(|((kind, state), n)| ([kind, state.name().into()], n as f64));
        all.add_by("forge_jobs", "Number of jobs, including finished ones", ["kind", "state"], jobs);
        let shards = self.shards.into_iter().map(|(state, n)| ([state.to_string()], n as f64));
        all.add_by("forge_shards", "Number of shards in active jobs", ["state"], shards);
        let queue = || self.queue.iter().map(|(reason, counts)| (reason.name().to_string(), counts));
        let jobs = queue().map(|(reason, (jobs, _))| ([reason], *jobs as f64));
        all.add_by(
            "forge_queue_jobs",
            "Number of waiting jobs, by the reason reported by `forge explain`",
            ["reason"],
            jobs,
        );
        let shards = queue().map(|(reason, (_, shards))| ([reason], *shards as f64));
        let help = "Number of unassigned shards in waiting jobs, by the reason each job's next shard is waiting";
        all.add_by("forge_queue_shards", help, ["reason"], shards);
        let agents = self.agents.into_iter();
        let agents =
            agents.map(|((trust_level, state), n)| ([trust_level.name().into(), state.name().into()], n as f64));
        all.add_by(
            "forge_agents",
            "Number of enrolled agents. Every state except `offline` means connected",
            ["trust_level", "state"],
            agents,
        );
        let cpus = [("busy", self.busy_cpus), ("free", self.cpus - self.busy_cpus)];
        let cpus = cpus.map(|(state, n)| ([state.to_string()], n as f64));
        all.add_by("forge_agent_cpus", "Number of CPUs on connected agents", ["state"], cpus);
        let pools = self.pools.into_iter().map(|(state, n)| ([state.name().to_string()], n as f64));
        all.add_by("forge_pools", "Number of pools, by the state that `forge pool list` shows", ["state"], pools);
        let machines = [("pending", self.pending_machines), ("enrolled", self.enrolled_machines)];
        let machines = machines.map(|(state, n)| ([state.to_string()], n as f64));
        let help = "Number of `pending` and `enrolled` machines in running pools";
        all.add_by("forge_pool_machines", help, ["state"], machines);
        let AccumulatorUsage { accumulator_count, used_bytes, charged_bytes, charged_bytes_max } = self.accumulators;
        let others = [
            ("forge_jobs_retired", "Number of finished jobs that have moved from memory to disk", self.retired_jobs),
            (
                "forge_agents_slow",
                "Number of connected agents at least twice as slow as others in their CPU class",
                self.slow_agents,
            ),
            (
                "forge_blob_bytes",
                "Total size of all blobs. A blob that several projects have is counted once per project",
                self.blob_bytes,
            ),
            ("forge_spot_checks_open", "Number of pending spot checks", self.open_checks),
            (
                "forge_spot_checks_percent",
                "Percentage of a trusted agent's results that are spot-checked",
                self.checks_percent,
            ),
            ("forge_payouts_open", "Number of payout requests awaiting a decision", self.open_payouts),
            (
                "forge_accumulators",
                "Number of accumulators (running totals of results) of active jobs",
                accumulator_count,
            ),
            ("forge_accumulator_bytes", "Memory used by accumulators on this node", used_bytes),
            ("forge_accumulator_charged_bytes", "Memory reserved for accumulators by all projects", charged_bytes),
            (
                "forge_accumulator_project_charged_bytes_max",
                "Most memory that any one project has reserved for its jobs' running totals (accumulators)",
                charged_bytes_max,
            ),
            (
                "forge_accumulator_project_budget_bytes",
                "Default limit on the memory that a project may reserve for running totals (accumulators)",
                ACCUMULATOR_BYTES_MAX,
            ),
        ];
        for (name, help, value) in others {
            all.add(name, help, value as f64);
        }
        let help = "Sum of all account balances. Any value other than 0 indicates a bug";
        all.add("forge_ledger_imbalance_credits", help, self.ledger_sum as f64 / 1e6);
        all
    }
}
