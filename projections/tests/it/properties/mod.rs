//! What must hold after any sequence of commands.

mod books;
mod checkpoints;
mod forged;
mod prices;
mod quotas;
mod recall;

use crate::rig::Hub;
use crate::rig::fake::{self, ADAPTERS};
use forge_event::*;
use forge_projections::adapter::Adapter;
use forge_projections::explain::Explainer;
use forge_projections::explain::{JOB_WAITING_REASONS, Reason};
use forge_projections::replay::{Options, verify};
use forge_projections::{RecordedBatch, World};
use proptest::prelude::*;
use std::collections::BTreeSet;

/// Something that may happen. Numbers choose among the existing jobs, agents and projects, modulo their count.
#[derive(Clone, Debug)]
enum Act {
    Submit {
        project: u8,
        shards: u8,
        priority: u8,
        wait: bool,
        attempts: Option<u8>,
        class: u8,
        deadline: Option<u16>,
    },
    Start(u8),
    Finish(u8),
    EffectFailed(u8),
    Join {
        agent: u8,
        slots: u8,
        class: u8,
    },
    Lose(u8),
    Leave(u8),
    Drain(u8),
    Deliver {
        agent: u8,
        most: u8,
        byte: u8,
    },
    Repeat {
        agent: u8,
        job: u8,
        shard: u8,
        attempt: u8,
    },
    Signature {
        agent: u8,
        less: u8,
    },
    Fail {
        agent: u8,
        most: u8,
    },
    Checkpoint {
        agent: u8,
        cells: u8,
        bad: bool,
    },
    Cancel(u8),
    Change {
        job: u8,
        what: u8,
        value: u8,
    },
    TrustLevel {
        agent: u8,
        to: u8,
    },
    Issue {
        project: u8,
        credits: u8,
    },
    NodeLost,
    Leader(u16),
    Price(u8),
    Quota {
        project: u8,
        shards: Option<u8>,
        credits: Option<u8>,
        credits_per_day: Option<u8>,
    },
    /// A provider asks for a part of its earnings, in 255ths, or its last request is paid or not.
    Payout {
        provider: u8,
        part: u8,
    },
    Tick(u16),
    /// A new leader starts from a snapshot of the follower.
    Failover,
}

fn acts() -> impl Strategy<Value = Act> {
    let n = any::<u8>;
    prop_oneof![
        4 => (n(), 1..24u8, n(), any::<bool>(), proptest::option::of(1..4u8), n(), proptest::option::of(any::<u16>()))
            .prop_map(|(project, shards, priority, wait, attempts, class, deadline)|
                Act::Submit { project, shards, priority: priority % 10, wait, attempts, class, deadline }),
        6 => n().prop_map(Act::Start),
        6 => n().prop_map(Act::Finish),
        1 => n().prop_map(Act::EffectFailed),
        4 => (n(), 1..4u8, n()).prop_map(|(agent, slots, class)| Act::Join { agent, slots, class }),
        2 => n().prop_map(Act::Lose),
        1 => n().prop_map(Act::Leave),
        1 => n().prop_map(Act::Drain),
        10 => (n(), 1..9u8, n()).prop_map(|(agent, most, byte)| Act::Deliver { agent, most, byte }),
        2 => (n(), n(), 0..8u8, 1..4u8).prop_map(|(agent, job, shard, attempt)| Act::Repeat { agent, job, shard, attempt }),
        8 => (n(), 0..3u8).prop_map(|(agent, less)| Act::Signature { agent, less }),
        2 => (n(), 1..4u8).prop_map(|(agent, most)| Act::Fail { agent, most }),
        4 => (n(), 0..20u8, any::<bool>()).prop_map(|(agent, cells, bad)| Act::Checkpoint { agent, cells, bad }),
        1 => n().prop_map(Act::Cancel),
        3 => (n(), n(), n()).prop_map(|(job, what, value)| Act::Change { job, what, value }),
        2 => (n(), n()).prop_map(|(project, credits)| Act::Issue { project, credits }),
        1 => Just(Act::NodeLost),
        1 => any::<u16>().prop_map(Act::Leader),
        1 => n().prop_map(Act::Price),
        2 => (n(), proptest::option::of(0..6u8), proptest::option::of(n()), proptest::option::of(n()))
            .prop_map(|(project, shards, credits, credits_per_day)|
                Act::Quota { project, shards, credits, credits_per_day }),
        3 => (n(), n()).prop_map(|(provider, part)| Act::Payout { provider, part }),
        6 => any::<u16>().prop_map(Act::Tick),
        1 => Just(Act::Failover),
        1 => (n(), n()).prop_map(|(agent, to)| Act::TrustLevel { agent, to }),
    ]
}

struct Play {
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

impl Play {
    fn new() -> Play {
        let mut hub = Hub::new();
        let projects = vec![hub.project(1, None), hub.project(3, Some(Credits(30_000_000)))];
        projects.iter().for_each(|p| hub.issue(*p, 40_000_000));
        let providers = [hub.provider(), hub.provider()];
        let agents =
            (0..4).map(|n| if n == 0 { hub.agent(providers[0]) } else { hub.stranger(providers[n % 2]) }).collect();
        Play { hub, projects, providers, agents, jobs: Vec::new(), term: 1 }
    }

    /// The facts of an act. They may be refused.
    fn facts(&mut self, act: &Act) -> Vec<Fact> {
        let epoch = |play: &Play, agent| play.hub.epoch(agent);
        let index = self.hub.leader.head.events + 1;
        match *act {
            Act::Submit { project, shards, priority, wait, attempts, class, deadline } => {
                let mut job = Hub::submission(pick(&self.projects, project).unwrap(), u64::from(shards));
                // Every third job has three stages.
                if shards % 3 == 0 {
                    job.spec = format!("{{\"shards\":{shards},\"stages\":3}}").into_bytes();
                }
                // Every second job has shards that can be resumed.
                if shards % 2 == 0 {
                    let end = job.spec.len() - 1;
                    job.spec.splice(end.., *b",\"resumable\":true}");
                }
                let adaptive = |assurance| Some(Verify::Adaptive { assurance });
                let modes = [
                    None,
                    Some(Verify::None),
                    adaptive(Assurance::High),
                    adaptive(Assurance::Critical),
                    Some(Verify::Redundant { percent: 40 }),
                    Some(Verify::Quorum { copies: 2, agree: 2 }),
                ];
                job.verify = modes[usize::from(priority) % modes.len()];
                job.priority = priority;
                job.allow_wait = wait;
                job.limits.max_attempts = attempts.map(u16::from);
                job.limits.deadline_ms = deadline.map(|ms| 1 + u64::from(ms));
                job.requirements.cpu_class = (class % 3 == 0).then(|| "avx512".into());
                job.requirements.gpu = (class % 5 == 0).then(|| "any:2".into());
                self.jobs.push(JobId(index));
                vec![self.hub.asked(job)]
            }
            Act::Start(job) => {
                let effect = pick(&self.jobs, job).and_then(|job| self.hub.effect(job));
                effect.into_iter().map(|(started, _)| started.into()).collect()
            }
            Act::Finish(job) => {
                let job = pick(&self.jobs, job).and_then(|job| self.hub.leader.jobs.get(job));
                let running = job.and_then(|job| job.running);
                running
                    .into_iter()
                    .map(|r| Fact { origin: None, event: self.hub.outcome(r.effect, r.try_number) })
                    .collect()
            }
            Act::EffectFailed(job) => {
                let job = pick(&self.jobs, job).and_then(|job| self.hub.leader.jobs.get(job));
                let failed = |r: forge_projections::jobs::RunningEffect| EffectFailed {
                    effect: r.effect,
                    try_number: r.try_number,
                    code: "broken".into(),
                    detail: String::new(),
                };
                job.and_then(|job| job.running).into_iter().map(|r| failed(r).into()).collect()
            }
            Act::Join { agent, slots, class } => {
                let mut capabilities = Hub::capabilities();
                if class % 2 == 0 {
                    capabilities.cpu_class = "avx512".into();
                }
                capabilities.gpu = (class % 3 > 0).then(|| format!("a100:{}", 2 + class % 4));
                capabilities.region = if class % 5 == 0 { "us".into() } else { "eu".into() };
                let agent = pick(&self.agents, agent).unwrap();
                vec![self.hub.joined(agent, NodeId(1), u32::from(slots), capabilities)]
            }
            Act::Lose(agent) | Act::Leave(agent) => {
                let agent = pick(&self.agents, agent).unwrap();
                let left = matches!(act, Act::Leave(_));
                let reason = if left { LostReason::Left } else { LostReason::Disconnected };
                vec![AgentLost { agent, epoch: epoch(self, agent), reason }.into()]
            }
            Act::Drain(agent) => {
                let agent = pick(&self.agents, agent).unwrap();
                vec![AgentDraining { agent, epoch: epoch(self, agent) }.into()]
            }
            Act::Deliver { agent, most, byte } => {
                let agent = pick(&self.agents, agent).unwrap();
                let Some((job, attempt, shards)) = self.some_leases(agent, most) else { return Vec::new() };
                let bytes = match self.cells_left(job, shards.0[0].first) {
                    _ if byte % 8 == 0 => fake::bad(),
                    None => fake::good(byte % 3),
                    Some(cells) => fake::part(byte % 3, cells),
                };
                vec![self.hub.received(agent, job, attempt, shards, bytes)]
            }
            Act::Repeat { agent, job, shard, attempt } => {
                let agent = pick(&self.agents, agent).unwrap();
                let Some(job) = pick(&self.jobs, job) else { return Vec::new() };
                let shards = Runs::one(u32::from(shard));
                vec![self.hub.received(agent, job, u16::from(attempt), shards, fake::good(1))]
            }
            Act::Signature { agent, less } => {
                let agent = pick(&self.agents, agent).unwrap();
                let last = self.hub.leader.aggregation.chains()[agent].position();
                vec![self.hub.sealed(agent, last.saturating_sub(u64::from(less)))]
            }
            Act::Fail { agent, most } => {
                let agent = pick(&self.agents, agent).unwrap();
                let Some((job, attempt, shards)) = self.some_leases(agent, most) else { return Vec::new() };
                let code = "crashed".into();
                vec![ShardReportedFailed { job, agent, epoch: epoch(self, agent), attempt, shards, code }.into()]
            }
            Act::Checkpoint { agent, cells, bad } => {
                let agent = pick(&self.agents, agent).unwrap();
                let lease = pick(&self.hub.leases(agent), cells);
                let cells = u64::from(cells);
                let bytes = fake::part(cells as u8, cells + u64::from(bad));
                lease.map(|lease| self.hub.checkpoint(agent, lease, cells, bytes)).into_iter().collect()
            }
            Act::TrustLevel { agent, to } => {
                let (agent, to) = (pick(&self.agents, agent).unwrap(), pick(&TrustLevel::ALL, to).unwrap());
                vec![self.hub.asked(TrustLevelRequested { agent, to, reason: "as drawn".into() })]
            }
            Act::Cancel(job) => {
                let job = pick(&self.jobs, job);
                job.map(|job| self.hub.asked(JobCancelRequested { job, reason: None })).into_iter().collect()
            }
            Act::Change { job, what, value } => {
                let number = u64::from(value);
                let change = match what % 8 {
                    0 => JobChange::Priority(value % 10),
                    1 => JobChange::Deadline((value > 50).then_some(number * 300)),
                    2 => JobChange::MaxCredits((value > 50).then_some(Credits(u128::from(value) * 200_000))),
                    3 => JobChange::MaxAttempts((value > 50).then_some(1 + u16::from(value % 4))),
                    _ => JobChange::Paused(value % 2 == 0),
                };
                let changed = |job| JobChanged { job, changes: vec![change], reason: None };
                pick(&self.jobs, job).map(|job| self.hub.asked(changed(job))).into_iter().collect()
            }
            Act::Issue { project, credits } => {
                let project = pick(&self.projects, project).unwrap();
                let amount = Credits(u128::from(credits) * 100_000);
                vec![self.hub.asked(CreditsIssued { project, amount, reference: String::new() })]
            }
            Act::NodeLost => vec![NodeLost { node: NodeId(1), term: self.term }.into()],
            Act::Leader(extend_ms) => {
                self.term += 1;
                let (node, extend_ms) = (NodeId(1), u64::from(extend_ms));
                vec![LeaderStarted { node, term: self.term, wall: self.hub.now, extend_ms }.into()]
            }
            Act::Price(num) => {
                let old = self.hub.leader.ledger.prices().unwrap().clone();
                let rate = Rate { num: 1 + u64::from(num) * 1_000_003, den: 7 };
                let version = old.version + 1;
                vec![self.hub.asked(PricesChanged { version, prices: vec![("fake".into(), rate)], ..old })]
            }
            Act::Quota { project, shards, credits, credits_per_day } => {
                let project = pick(&self.projects, project).unwrap();
                let [credits, credits_per_day] =
                    [credits, credits_per_day].map(|n| n.map(|n| Credits(u128::from(n) * 1_000_000)));
                let quota = Quota { shards: shards.map(u64::from), credits, credits_per_day, ..Quota::default() };
                let set = QuotaSet { project, quota, replaces: None };
                vec![self.hub.asked(set)]
            }
            Act::Payout { provider, part } => {
                let provider = pick(&self.providers, provider).unwrap();
                let (world, hub) = (&self.hub.leader, &self.hub);
                let open = world.ledger.payouts().find(|(_, payout)| payout.provider == provider);
                let fact = match open.map(|(id, open)| (id, open.amount)) {
                    None => {
                        let amount = Credits(world.ledger.payable(provider).0 * u128::from(part) / 255);
                        hub.asked(PayoutRequested { provider, amount })
                    }
                    Some((payout, _)) if part % 4 == 0 => {
                        hub.asked(PayoutReturned { payout, provider, reason: "as drawn".into() })
                    }
                    Some((payout, amount)) => {
                        hub.asked(PayoutConfirmed { payout, provider, amount, reference: "as drawn".into() })
                    }
                };
                vec![fact]
            }
            Act::Tick(_) | Act::Failover => Vec::new(),
        }
    }

    /// Up to `most` leases of an agent that one fact can name.
    fn some_leases(&self, agent: AgentId, most: u8) -> Option<(JobId, AttemptNumber, Runs)> {
        let leases = self.hub.leases(agent);
        let first = leases.first()?;
        // Equal results must have the same number of cells.
        let cells = |l: &LeaseId| self.cells_left(l.job, l.shard);
        let same =
            leases.iter().filter(|l| (l.job, l.attempt) == (first.job, first.attempt) && cells(l) == cells(first));
        let shards = Runs::ascending(same.map(|l| l.shard).take(usize::from(most)));
        Some((first.job, first.attempt, shards))
    }

    /// Remaining cells of a shard; `None` if it cannot be resumed.
    fn cells_left(&self, job: JobId, shard: ShardIndex) -> Option<u64> {
        let known = self.hub.leader.jobs.get(job)?;
        let plan = &known.stage_of(shard)?.plan_body;
        let all = ADAPTERS.resumable_cells(&known.submitted.spec, plan, shard)?;
        Some(all - self.hub.leader.aggregation.partial_shards().cells_done(job, shard))
    }

    /// Plays acts in one turn, without the facts that are refused.
    fn play(&mut self, acts: &[Act]) {
        let mut facts: Vec<Fact> = Vec::new();
        for act in acts {
            match act {
                Act::Tick(ms) => self.hub.pass(u64::from(*ms), |_| {}),
                Act::Failover => self.hub.leader = snapshot(&self.hub.follower),
                _ => facts.extend(self.facts(act)),
            }
        }
        self.hub.batch_of_admitted(facts);
        self.check();
    }

    fn check(&self) {
        let world = &self.hub.leader;
        for (id, job) in world.jobs.iter() {
            let live = world.scheduler.leases().of_job(id).map(|(_, grant)| grant.shards.count()).sum::<u64>();
            assert_eq!(job.in_flight_count, live, "{id} counts its leases");
            let escrow = world.ledger.balance(forge_projections::ledger::Account::JobEscrow(id));
            assert!(job.ended.is_none() || escrow == 0, "{id} is over and still holds {escrow}");
            assert!(job.ended.is_none() || live == 0, "{id} is over and has leases");
            assert!(job.folded_count <= job.accepted_count && job.accepted_count <= job.shard_count);
            let Some(work) = world.scheduler.work(id) else {
                assert_eq!(job.started_count, 0, "{id} has no work, so no started shards");
                continue;
            };
            let again = work.pending_retries().count() as u64;
            let leased = world.scheduler.leases().of_job(id).filter(|(_, grant)| grant.role.is_work());
            // Several agents may compute one shard.
            let leased: BTreeSet<ShardIndex> = leased.flat_map(|(_, grant)| grant.shards.iter()).collect();
            assert_eq!(job.started_count, leased.len() as u64 + again, "{id} counts its started shards");
            assert!(
                !job.is_complete() || world.aggregation.partial_shards().of_job(id).next().is_none(),
                "{id} is complete and still has partial shards"
            );
            for (shard, partial) in world.aggregation.partial_shards().of_job(id) {
                assert!(partial.cells_done > 0 || partial.checkpoint.is_some(), "nothing is done of {id}.{shard}");
            }
        }
        for (id, _) in world.agents.iter() {
            let live = world.scheduler.leases().of(id).iter().map(|grant| grant.shards.count()).sum::<u64>();
            assert_eq!(u64::from(world.scheduler.workers()[id].leases), live, "{id} counts its leases");
            assert!(Explainer(world).agent(id, true).is_some());
        }
        for (id, _) in world.tenants.projects() {
            let jobs = world.jobs.iter().filter(|(_, j)| j.project() == id).map(|(job, _)| job);
            let held: i128 = jobs.map(|j| world.ledger.balance(forge_projections::ledger::Account::JobEscrow(j))).sum();
            assert_eq!(held as u128, world.ledger.escrow(id).0, "escrow of {id}");
            let started = world.jobs.iter().filter(|(_, j)| j.project() == id).map(|(_, j)| j.started_count);
            assert_eq!(started.sum::<u64>(), world.jobs.load(id).started_count, "started shards of {id}");
        }
        self.check_explanations();
    }

    /// Right after a turn, no shard waits that could be assigned.
    fn check_explanations(&self) {
        let world = &self.hub.leader;
        let busy = world.next_decision_time().is_some_and(|at| at <= world.at);
        let mut reasons = Explainer(world).waiting_reasons();
        for (id, job) in world.jobs.iter() {
            let explained = Explainer(world).job(id, true).expect("the job exists");
            let waits_for = Some(explained.reason).filter(|code| JOB_WAITING_REASONS.contains(code));
            assert_eq!(reasons.of(id, job), waits_for, "{explained:?}");
            assert!(busy || explained.reason != Reason::NextInLine, "{explained:?}");
            for shard in 0..job.shard_count as u32 {
                let shard = ShardId { job: id, shard };
                let explained = Explainer(world).shard(shard, false).expect("the shard exists");
                assert!(explained.agents.is_empty(), "the caller may not see agents");
                assert!(busy || explained.reason != Reason::NextInLine, "{explained:?}");
            }
        }
    }
}

fn snapshot(world: &World) -> World {
    let bytes = postcard::to_allocvec(world).expect("a world can be written");
    postcard::from_bytes(&bytes).expect("and read back")
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, max_shrink_iters: 4000, failure_persistence: None, ..ProptestConfig::default() })]

    /// `rig::Hub` also checks the ledger, the roots and the causes at every turn.
    #[test]
    fn leader_follower_snapshot_and_replay_agree_after_any_history(
        batches in proptest::collection::vec(proptest::collection::vec(acts(), 1..4), 1..90),
        cut in 0..90usize,
    ) {
        let mut play = Play::new();
        let mut restored: Option<(usize, World)> = None;
        for (n, acts) in batches.iter().enumerate() {
            if n == cut {
                restored = Some((play.hub.frames.len(), snapshot(&play.hub.follower)));
            }
            play.play(acts);
        }
        // A snapshot and the rest of the log give the same state as the whole log.
        if let Some((offset, mut world)) = restored {
            let mut rest = &play.hub.frames[offset..];
            while !rest.is_empty() {
                let (batch, length) = codec::decode_batch(rest).expect("it was encoded here");
                world.fold(RecordedBatch::new(&batch, &rest[..length]), &ADAPTERS).unwrap();
                rest = &rest[length..];
            }
            prop_assert_eq!(world.state_digest(), play.hub.follower.state_digest());
        }
        // Let everything that is due happen.
        play.hub.pass(600_000, |_| {});
        play.check();
        let archive = play.hub.archive();
        let report = verify(&archive, &ADAPTERS, Options { recheck: true, ..Options::default() });
        prop_assert_eq!(&report.fault, &None);
        prop_assert_eq!(report.world.state_digest(), play.hub.follower.state_digest());
    }
}
