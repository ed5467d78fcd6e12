//! Invariants that must hold after any sequence of actions.

mod actions;
mod checkpoints;
mod deletion;
mod explanations;
mod ledger;
mod metering;
mod payments;
mod prices;
mod quotas;
mod recall;
mod tampering;
mod tasks;
mod verified;

use crate::harness::Hub;
use crate::harness::fake::{self, ADAPTERS};
use actions::{Action, actions};
use forge_event::{
    AgentId, AgentLost, AgentStopping, AttemptNumber, CreditIssued, Credits, DurationMs, EffectFailed, EffectFailure,
    EffectId, EffectStarted, Fact, FailureCode, JobCancelRequested, JobChange, JobId, JobLimit, LeaseId, LostReason,
    NodeId, NodeLost, PayoutConfirmed, PayoutRequested, PayoutReturned, PricesChanged, ProjectId, ProviderId, Quota,
    QuotaSet, Rate, RetentionChanged, Runs, ShardIndex, ShardReportedFailed, Term, TrustLevel, TrustLevelRequested,
    Verify, codec,
};
use forge_projections::adapter::Reducer;
use forge_projections::explain::{Audience, Explainer};
use forge_projections::replay::{Options, verify};
use forge_projections::scheduler::ShardState;
use forge_projections::{RecordedBatch, World, leader_started};
use proptest::prelude::*;
use std::collections::BTreeSet;

struct Driver {
    hub: Hub,
    projects: Vec<ProjectId>,
    providers: [ProviderId; 2],
    agents: Vec<AgentId>,
    jobs: Vec<JobId>,
    term: Term,
}

fn pick<T: Copy>(list: &[T], n: u8) -> Option<T> {
    list.get(usize::from(n) % list.len().max(1)).copied()
}

impl Driver {
    fn new() -> Driver {
        let mut hub = Hub::new();
        let projects = vec![hub.project(1, None), hub.project(3, Some(Credits(30_000_000)))];
        projects.iter().for_each(|p| hub.issue(*p, 40_000_000));
        let providers = [hub.provider(), hub.provider()];
        let consents =
            projects.iter().flat_map(|project| providers.map(|v| metering::consent(&hub, *project, v, true)));
        hub.batch(consents.collect()).expect("the projects and providers exist");
        let agents = (0..4)
            .map(|n| if n == 0 { hub.agent(providers[0]) } else { hub.untrusted_agent(providers[n % 2]) })
            .collect();
        Driver { hub, projects, providers, agents, jobs: Vec::new(), term: 1 }
    }

    /// Returns the facts for an action. The hub may reject them.
    fn facts(&mut self, action: &Action) -> Vec<Fact> {
        let epoch = |driver: &Driver, agent| driver.hub.epoch(agent);
        let index = self.hub.leader.world.head.events + 1;
        match *action {
            Action::Submit { project, shards, priority, wait, attempts, class, deadline } => {
                let mut job = Hub::submission(pick(&self.projects, project).unwrap(), u64::from(shards));
                // Every third job has three stages.
                if shards % 3 == 0 {
                    job.spec = format!("{{\"shards\":{shards},\"stages\":3}}").into_bytes();
                }
                // Every other job has resumable shards.
                if shards % 2 == 0 {
                    let end = job.spec.len() - 1;
                    job.spec.splice(end.., *b",\"resumable\":true}");
                }
                let modes = [
                    None,
                    Some(Verify::None),
                    Some(Verify::Standard),
                    Some(Verify::Critical),
                    Some(Verify::Redundant { percent: 40 }),
                    Some(Verify::Quorum { agree: 2 }),
                ];
                job.verify = modes[usize::from(priority) % modes.len()];
                job.priority = priority;
                job.allow_wait = wait;
                job.limits.set(JobLimit::AgentRetries, attempts.map(|count| u128::from(count.saturating_sub(1))));
                job.limits.set(JobLimit::Deadline, deadline.map(|ms| 1 + u128::from(ms)));
                if class % 3 == 0 {
                    job.requirements.cpu_class = Some("avx512".into());
                }
                if class % 5 == 0 {
                    job.requirements.gpu = Some(if class % 2 == 0 { "any:2" } else { "any:0.5" }.into());
                }
                if class % 7 < 3 {
                    tasks::convert(&mut job, u64::from(shards % 8 + 1), project);
                }
                self.jobs.push(JobId(index));
                vec![self.hub.api_fact(job)]
            }
            Action::Start(job) => {
                let effect = pick(&self.jobs, job).and_then(|job| self.hub.leader.effect(job));
                let is_first_plan = |started: &EffectStarted| {
                    matches!(started.effect, EffectId::Plan { .. }) && started.try_number == 1
                };
                let started = effect.map(|(started, _)| started);
                let reused =
                    started.clone().filter(is_first_plan).and_then(|started| self.hub.reused(started.effect.job()));
                started.map(Fact::from).into_iter().chain(reused).collect()
            }
            Action::Finish(job) => {
                let job = pick(&self.jobs, job).and_then(|job| self.hub.leader.world.jobs.get(job));
                let running = job.and_then(|job| job.running);
                running
                    .into_iter()
                    .map(|r| Fact { origin: None, event: self.hub.leader.outcome(r.effect, r.try_number) })
                    .collect()
            }
            Action::EffectFailed(job) => {
                let job = pick(&self.jobs, job).and_then(|job| self.hub.leader.world.jobs.get(job));
                let failed = |r: forge_projections::jobs::RunningEffect| EffectFailed {
                    effect: r.effect,
                    try_number: r.try_number,
                    failure: EffectFailure::Panicked,
                };
                job.and_then(|job| job.running).into_iter().map(|r| failed(r).into()).collect()
            }
            Action::Join { agent, cpus, class } => {
                let mut capabilities = Hub::capabilities();
                if class % 2 == 0 {
                    capabilities.cpu_class = "avx512".into();
                }
                if class % 3 > 0 {
                    capabilities.gpu = Some(format!("a100:{}", 2 + class % 4));
                }
                if class % 7 < 5 {
                    capabilities.commands = metering::all_projects();
                }
                capabilities.region = if class % 5 == 0 { "us".into() } else { "eu".into() };
                let agent = pick(&self.agents, agent).unwrap();
                vec![self.hub.joined(agent, NodeId(1), u32::from(cpus), capabilities)]
            }
            Action::Lose(agent) | Action::Leave(agent) => {
                let agent = pick(&self.agents, agent).unwrap();
                let left = matches!(action, Action::Leave(_));
                let reason = if left { LostReason::Left } else { LostReason::Disconnected };
                vec![AgentLost { agent, epoch: epoch(self, agent), reason }.into()]
            }
            Action::Drain(agent) => {
                let agent = pick(&self.agents, agent).unwrap();
                vec![AgentStopping { agent, epoch: epoch(self, agent) }.into()]
            }
            Action::Deliver { agent, count_max, byte } => {
                let agent = pick(&self.agents, agent).unwrap();
                let Some((job, attempt, shards)) = self.some_leases(agent, count_max) else { return Vec::new() };
                let bytes = match self.cells_left(job, shards.0[0].first) {
                    _ if byte % 8 == 0 => fake::bad(),
                    None if self.hub.leader.world.jobs[job].has_tasks() => tasks::result(byte),
                    None => fake::good(byte % 3),
                    Some(cells) => fake::partial(byte % 3, cells),
                };
                vec![self.hub.received(agent, job, attempt, shards, bytes)]
            }
            Action::Repeat { agent, job, shard, attempt } => {
                let agent = pick(&self.agents, agent).unwrap();
                let Some(job) = pick(&self.jobs, job) else { return Vec::new() };
                let shards = Runs::one(u32::from(shard));
                vec![self.hub.received(agent, job, u16::from(attempt), shards, fake::good(1))]
            }
            Action::Sign { agent, lag } => {
                let agent = pick(&self.agents, agent).unwrap();
                let last = self.hub.leader.world.aggregation.chains()[agent].position();
                vec![self.hub.signed(agent, last.saturating_sub(u64::from(lag)))]
            }
            Action::Fail { agent, count_max } => {
                let agent = pick(&self.agents, agent).unwrap();
                let Some((job, attempt, shards)) = self.some_leases(agent, count_max) else { return Vec::new() };
                let code = if count_max == 2 { FailureCode::NotStartedInTime } else { FailureCode::Crashed };
                vec![
                    ShardReportedFailed {
                        job,
                        agent,
                        epoch: epoch(self, agent),
                        attempt,
                        shards,
                        code,
                        never_started: false,
                    }
                    .into(),
                ]
            }
            Action::Checkpoint { agent, cells, bad } => {
                let agent = pick(&self.agents, agent).unwrap();
                let lease = pick(&self.hub.leases(agent), cells);
                let cells = u64::from(cells);
                let bytes = fake::partial(cells as u8, cells + u64::from(bad));
                lease.map(|lease| self.hub.checkpoint(agent, lease, cells, bytes)).into_iter().collect()
            }
            Action::TrustLevel { agent, to } => {
                let agent = pick(&self.agents, agent).unwrap();
                let to = pick(&TrustLevel::ALL, to).unwrap();
                vec![self.hub.api_fact(TrustLevelRequested {
                    agent,
                    to,
                    reason: "test".into(),
                    dishonest: false,
                    refund: false,
                })]
            }
            Action::Cancel(job) => {
                let job = pick(&self.jobs, job);
                job.map(|job| self.hub.api_fact(JobCancelRequested { job, reason: None })).into_iter().collect()
            }
            Action::Delete(job) => pick(&self.jobs, job).map(|job| deletion::of(&self.hub, job)).unwrap_or_default(),
            Action::Consent(n) => {
                let project = pick(&self.projects, n).unwrap();
                let provider = pick(&self.providers, n / 2).unwrap();
                vec![metering::consent(&self.hub, project, provider, n % 3 == 0)]
            }
            Action::RetryFailed(job) => {
                let retry = pick(&self.jobs, job).and_then(|job| tasks::retry(&self.hub, job));
                if retry.is_some() {
                    self.jobs.push(JobId(index));
                }
                retry.into_iter().collect()
            }
            Action::Change { job, what, value } => {
                let number = if value > 50 { Some(u128::from(value)) } else { None };
                let change = match what % 8 {
                    0 => JobChange::Priority(value % 10),
                    1 => JobChange::Limit(JobLimit::Deadline, number.map(|n| n * 300)),
                    2 => JobChange::Limit(JobLimit::MaxCredits, number.map(|n| n * 200_000)),
                    3 => JobChange::Limit(JobLimit::AgentRetries, number.map(|n| n % 4)),
                    4 => JobChange::Label("run".into(), number.map(|n| n.to_string())),
                    _ => JobChange::Paused(value % 2 == 0),
                };
                pick(&self.jobs, job).map(|job| self.hub.changed(job, vec![change], None)).into_iter().collect()
            }
            Action::Issue { project, credits } => {
                let project = pick(&self.projects, project).unwrap();
                let amount = Credits(u128::from(credits) * 100_000);
                vec![self.hub.api_fact(CreditIssued { project, amount, reference: String::new() })]
            }
            Action::NodeLost => vec![NodeLost { node: NodeId(1), term: self.term }.into()],
            Action::Leader(outage_ms) => {
                self.term += 1;
                let node = NodeId(1);
                self.hub.now.0 += u64::from(outage_ms);
                vec![leader_started(node, self.term).into()]
            }
            Action::Price(num) => {
                let old = self.hub.leader.world.ledger.prices().unwrap().clone();
                let rate = Rate { num: 1 + u64::from(num) * 1_000_003, den: 7 };
                let version = old.version + 1;
                vec![self.hub.api_fact(PricesChanged { version, prices: vec![("fake".into(), rate)], ..old })]
            }
            Action::Quota { project, shards, credits, credits_per_day } => {
                let project = pick(&self.projects, project).unwrap();
                let [credits, credits_per_day] =
                    [credits, credits_per_day].map(|n| n.map(|n| Credits(u128::from(n) * 1_000_000)));
                let quota = Quota { shards: shards.map(u64::from), credits, credits_per_day, ..Quota::default() };
                let set = QuotaSet { project, quota, replaces: None };
                vec![self.hub.api_fact(set)]
            }
            Action::Payout { provider, part } => {
                let provider = pick(&self.providers, provider).unwrap();
                let world = &self.hub.leader.world;
                let hub = &self.hub;
                let open = world.ledger.pending_payout(provider);
                let fact = match open.map(|(id, open)| (id, open.amount)) {
                    None => {
                        let amount = Credits(world.ledger.payable(provider).0 * u128::from(part) / 255);
                        hub.api_fact(PayoutRequested { provider, amount })
                    }
                    Some((payout, _)) if part % 4 == 0 => {
                        hub.api_fact(PayoutReturned { payout, provider, reason: "test".into() })
                    }
                    Some((payout, amount)) => {
                        hub.api_fact(PayoutConfirmed { payout, provider, amount, reference: "test".into() })
                    }
                };
                vec![fact]
            }
            Action::Tick(_) | Action::Failover => Vec::new(),
        }
    }

    /// Returns up to `count_max` of an agent's leases that can be reported in a single fact.
    fn some_leases(&self, agent: AgentId, count_max: u8) -> Option<(JobId, AttemptNumber, Runs)> {
        let leases = self.hub.leases(agent);
        let first = leases.first()?;
        // Identical results must cover the same number of cells.
        let cells = |l: &LeaseId| self.cells_left(l.job, l.shard);
        let same =
            leases.iter().filter(|l| (l.job, l.attempt) == (first.job, first.attempt) && cells(l) == cells(first));
        let shards = Runs::ascending(same.map(|l| l.shard).take(usize::from(count_max)));
        Some((first.job, first.attempt, shards))
    }

    /// Returns the number of cells left in a shard, or `None` if it is not resumable.
    fn cells_left(&self, job: JobId, shard: ShardIndex) -> Option<u64> {
        let known = self.hub.leader.world.jobs.get(job)?;
        let plan = &known.stage_of(shard)?.plan_body;
        let all = ADAPTERS.resumable_cells(&known.submitted.spec, plan, shard)?;
        Some(all - self.hub.leader.world.aggregation.partial_shards().cells_done(job, shard))
    }

    /// Runs `actions` in one batch, dropping any rejected facts, and checks the invariants.
    fn run(&mut self, actions: &[Action]) {
        let mut facts: Vec<Fact> = Vec::new();
        for action in actions {
            match action {
                Action::Tick(ms) => self.hub.advance(u64::from(*ms), |_| {}),
                Action::Failover => self.hub.leader.fail_over(snapshot(&self.hub.follower)),
                _ => facts.extend(self.facts(action)),
            }
        }
        self.hub.batch_of_admitted(facts);
        // A job that fails while spot checks are being assigned loses its leases only in the next batch.
        if self.hub.exported.iter().any(|event| event.name == "spot_check.abandoned") {
            self.hub.advance(0, |_| {});
        }
        self.check();
    }

    fn check(&self) {
        let world = &self.hub.leader.world;
        for (id, job) in world.jobs.iter() {
            let live = world.scheduler.leases().of_job(id).map(|(_, grant)| grant.shards.count()).sum::<u64>();
            assert_eq!(job.in_flight_count, live, "lease count of {id}");
            let escrow = world.ledger.balance(forge_projections::ledger::Account::JobEscrow(id));
            assert!(job.ended.is_none() || escrow == 0, "{id} has finished but still has {escrow} in escrow");
            assert!(job.ended.is_none() || live == 0, "{id} has finished but still has leases");
            assert!(job.folded_count <= job.accepted_count && job.accepted_count <= job.shard_count);
            let Some(work) = world.scheduler.work(id) else {
                assert_eq!(job.started_count, 0, "{id} has started shards but no scheduler entry");
                continue;
            };
            let retries = work.requeued().count() as u64;
            let leased = world.scheduler.leases().of_job(id).filter(|(_, grant)| grant.role.is_work());
            // Count distinct shards rather than leases, because speculative attempts give one shard to several agents.
            let leased: BTreeSet<ShardIndex> = leased.flat_map(|(_, grant)| grant.shards.iter()).collect();
            assert_eq!(job.started_count, leased.len() as u64 + retries, "started shards of {id}");
            // Each state has to agree with the lease table and with the job's counters.
            let states = (0..job.shard_count as ShardIndex).map(|shard| (shard, work.state(shard)));
            let with_lease = states.clone().filter(|(shard, state)| match state {
                ShardState::Leased | ShardState::Racing(_) => true,
                ShardState::Batched(batch) => batch.first == *shard,
                _ => false,
            });
            assert_eq!(with_lease.map(|(shard, _)| shard).collect::<BTreeSet<_>>(), leased, "leased shards of {id}");
            let records = world.scheduler.track_records();
            for (task, state) in states.clone() {
                if let ShardState::Pending(agent) = *state {
                    assert!(records.unsettled(id, agent).contains(&task), "{id}.{task} is held, but not unsettled");
                }
            }
            let accepted = states.filter(|(_, state)| matches!(state, ShardState::Done | ShardState::Pending(_)));
            assert_eq!(accepted.count() as u64, job.accepted_count, "accepted shards of {id}");
            assert!(
                !job.is_complete() || world.aggregation.partial_shards().of_job(id).next().is_none(),
                "{id} is complete but still has partial shards"
            );
            for (shard, partial) in world.aggregation.partial_shards().of_job(id) {
                assert!(
                    partial.cells_done > 0 || partial.checkpoint.is_some(),
                    "partial shard {id}.{shard} has no progress"
                );
            }
        }
        for (id, _) in world.agents.iter() {
            let live = world.scheduler.leases().of(id).iter().map(|grant| grant.shards.count()).sum::<u64>();
            assert_eq!(u64::from(world.scheduler.fleet()[id].leases), live, "lease count of {id}");
            assert!(Explainer(world).agent(id, Audience::Operator).is_some());
        }
        for (id, _) in world.tenants.projects() {
            let jobs = world.jobs.iter().filter(|(_, j)| j.project() == id).map(|(job, _)| job);
            let held: i128 = jobs.map(|j| world.ledger.balance(forge_projections::ledger::Account::JobEscrow(j))).sum();
            assert_eq!(held as u128, world.ledger.escrow(id).0, "escrow of {id}");
            let started = world.jobs.iter().filter(|(_, j)| j.project() == id).map(|(_, j)| j.started_count);
            assert_eq!(started.sum::<u64>(), world.jobs.load(id).started_count, "started shards of {id}");
        }
        explanations::check(world, self.hub.leader.next_decision_time());
        metering::check(world);
    }
}

fn snapshot(world: &World) -> World {
    let mut bytes = Vec::new();
    ciborium::into_writer(world, &mut bytes).expect("the state should serialize");
    ciborium::from_reader(bytes.as_slice()).expect("the state should deserialize")
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, max_shrink_iters: 4000, failure_persistence: None, ..ProptestConfig::default() })]

    /// The harness also checks the ledger, the state roots and the causes after every batch.
    #[test]
    fn leader_follower_snapshot_and_replay_agree_after_any_history(
        batches in proptest::collection::vec(proptest::collection::vec(actions(), 1..4), 1..90),
        cut in 0..90usize,
        retire_after in proptest::option::of(prop_oneof![Just(0), 0..20_000u64]),
    ) {
        let mut driver = Driver::new();
        let settings = driver.hub.api_fact(RetentionChanged { retire_after: retire_after.map(DurationMs), period: None });
        driver.hub.batch(vec![settings]).expect("the delay is in range");
        let mut restored: Option<(usize, World)> = None;
        for (n, actions) in batches.iter().enumerate() {
            if n == cut {
                restored = Some((driver.hub.leader.frames().len(), snapshot(&driver.hub.follower)));
            }
            driver.run(actions);
        }
        // Restoring a snapshot and folding the rest of the log yields the same state as folding the whole log.
        if let Some((offset, mut world)) = restored {
            let mut rest = &driver.hub.leader.frames()[offset..];
            while !rest.is_empty() {
                let (batch, length) = codec::decode_batch(rest).expect("the frame should decode");
                world.fold(RecordedBatch::new(&batch, &rest[..length]), &ADAPTERS).unwrap();
                rest = &rest[length..];
            }
            prop_assert_eq!(world.state_digest(), driver.hub.follower.state_digest());
        }
        // Fire the pending timers.
        driver.hub.advance(600_000, |_| {});
        driver.check();
        let world = &driver.hub.follower;
        for (id, job) in world.jobs.iter() {
            let is_due = job.ended_at.is_some_and(|at| at.after(DurationMs(60_000)) < world.at);
            prop_assert!(retire_after.is_none() || !is_due, "{} should have retired", id);
        }
        let is_needed = |id: JobId| world.jobs.dependencies().dependents(id).next().is_some();
        if let Some(retired) = driver.jobs.iter().find(|id| world.jobs.may_be_retired(**id) && !is_needed(**id)) {
            // Only the result chains may still mention a retired job, because an agent's rejected and voided results
            // stay there until it signs them.
            let mut traces = crate::harness::traces(world, *retired);
            traces.retain(|part| *part != "result chains");
            prop_assert!(traces.is_empty(), "{} is still in {:?}", retired, traces);
        }
        deletion::check_every_job_is_in_one_place(&driver.hub);
        let archive = driver.hub.leader.archive();
        let report = verify(&archive, &ADAPTERS, Options { recheck: true, ..Options::default() });
        prop_assert_eq!(&report.fault, &None);
        prop_assert_eq!(report.world.state_digest(), driver.hub.follower.state_digest());
    }
}
