//! A bug in the rules is reported and contained, whether a request or a timer triggers it.

#[path = "../../../../../simulations/src/broken_kind.rs"]
mod broken_kind;

use super::*;
use broken_kind::BrokenKind;
use forge_adapters::Registry;
use forge_api::cluster::RulesState;
use forge_event::{CreditRevoked, Failure, FailureCode, JobLimit, Limits, RulesFaulted};
use forge_projections::cluster::SUSPENSION;
use forge_projections::genesis::PROJECT;
use forge_projections::{Adapters, World};
use std::sync::atomic::{AtomicBool, Ordering};

const DEADLINE: Duration = Duration::from_secs(5);

/// A node whose rules can be broken.
struct Node {
    core: Core,
    log: Arc<MemoryLog>,
    committed: Arc<CommittedWorld>,
    adapters: &'static BrokenKind,
    agent: Option<(AgentId, Epoch)>,
}

fn resources(adapters: &'static BrokenKind) -> NodeResources {
    NodeResources { sequencer_adapters: Some(adapters), ..NodeResources::default() }
}

/// Returns a job of the kind that triggers the bug.
fn trigger() -> JobSubmitted {
    let adapter = Registry.newest(BrokenKind::KIND).expect("the kind is built in");
    let spec = serde_json::json!({"model": "pi", "samples": 1_000_000, "seed": 7});
    let spec = adapter.check_spec(&spec, None).expect("the spec is valid").spec;
    JobSubmitted { kind: BrokenKind::KIND.into(), adapter_version: adapter.version(), spec, ..job(1) }
}

impl Node {
    async fn start(clock: Clock) -> Node {
        let (log, committed) = found_log(u64::MAX).await;
        let adapters = BrokenKind::leak();
        let core = start_core_on(log.clone(), committed.clone(), clock, resources(adapters));
        Node { core, log, committed, adapters, agent: None }
    }

    fn hub(&self) -> &Hub {
        &self.core.hub
    }

    /// Stops the node, and starts another with a state that is folded from the log.
    async fn restart(&mut self, downtime: Duration) {
        self.core.tasks.shutdown().await;
        tokio::time::advance(downtime).await;
        let batches = self.log.batches();
        self.committed = Arc::default();
        self.log = MemoryLog::new(self.committed.clone());
        for batch in batches {
            self.log.append(1, batch.frame.to_vec()).await;
        }
        let clock = self.hub().clock().clone();
        self.core = start_core_on(self.log.clone(), self.committed.clone(), clock, resources(self.adapters));
    }

    /// Submits a job that may wait for credits and agents, and waits for its plan.
    async fn submit(&self, job: JobSubmitted) -> JobId {
        let submitted = fact(self.hub(), by(None, "job"), JobSubmitted { allow_wait: true, ..job }).await;
        let id = JobId::from_event(submitted.expect("submit job"));
        until(self.hub(), |world| world.jobs[id].stages.first().map(|_| ())).await;
        id
    }

    /// Submits a job that reserves all of the project's credits until its deadline. Later jobs then have to wait, and
    /// are funded when that deadline passes, so a timer rather than a request triggers the decision.
    async fn block_funding(&self) -> JobId {
        give_credits(self.hub()).await;
        let limits = Limits(vec![(JobLimit::Deadline, DEADLINE.as_millis() as _)]);
        let blocker = self.submit(JobSubmitted { limits, ..job(10_000) }).await;
        let amount = self.hub().read(|world| world.ledger.available(PROJECT));
        let revoked = CreditRevoked { project: PROJECT, amount, reference: "rest".into() };
        fact(self.hub(), by(None, "revoke"), revoked).await.expect("revoke credits");
        blocker
    }

    /// Waits for a job to finish, and returns its failure code.
    async fn outcome(&self, id: JobId) -> Option<FailureCode> {
        until(self.hub(), |world| world.jobs[id].ended.map(|_| world.jobs[id].error.as_ref().map(Failure::code))).await
    }

    /// Computes a job of one shard, which must succeed.
    async fn finish(&mut self, id: JobId) {
        let (agent, epoch) = match self.agent {
            Some(session) => session,
            None => *self.agent.insert(join_agent(&self.core.hub).await),
        };
        compute(self.hub(), agent, epoch, 1).await;
        assert_eq!(self.outcome(id).await, None);
    }

    /// Checks that `culprit` fails, that other jobs finish before and after a restart, and that a replay agrees.
    async fn assert_contained(mut self, culprit: JobId, bystander: JobId) {
        assert_eq!(self.outcome(culprit).await, Some(FailureCode::Internal));
        self.finish(bystander).await;
        self.restart(Duration::ZERO).await;
        let later = self.submit(job(1)).await;
        self.finish(later).await;

        let health = self.hub().rules_health();
        assert_eq!(health.state, RulesState::Contained);
        let fault = health.last_fault.expect("the fault is reported");
        assert_eq!(fault.message, BrokenKind::MESSAGE);
        assert_eq!(fault.jobs, [culprit.to_string()]);
        assert_eq!(self.hub().read(|world| world.ledger.escrow(PROJECT)), Credits(0));
        self.assert_replay_agrees();
    }

    fn assert_replay_agrees(&self) {
        let mut world = World::default();
        for committed in self.log.batches() {
            let batch = &committed.batch;
            let derived = world.derive_batch(batch.clocks(), batch.salt, batch.facts.clone(), &Registry);
            assert_eq!(derived.as_ref(), Ok(batch));
            world.finish_batch(batch);
        }
        assert_eq!(world.state_digest(), self.hub().read(World::state_digest));
    }
}

#[tokio::test(start_paused = true)]
async fn panic_after_a_request_fails_only_its_job() {
    let node = Node::start(Clock::system()).await;
    let culprit = node.submit(trigger()).await;
    let bystander = node.submit(job(1)).await;
    node.adapters.set_broken(true);
    give_credits(node.hub()).await;
    node.assert_contained(culprit, bystander).await;
}

#[tokio::test(start_paused = true)]
async fn panic_after_a_timer_fails_only_its_job() {
    for is_due_at_startup in [false, true] {
        let mut node = Node::start(Clock::system()).await;
        let blocker = node.block_funding().await;
        let culprit = node.submit(trigger()).await;
        let bystander = node.submit(job(1)).await;
        node.adapters.set_broken(true);
        if is_due_at_startup {
            node.restart(DEADLINE).await;
        }
        assert_eq!(node.outcome(blocker).await, Some(FailureCode::DeadlineExceeded));
        node.assert_contained(culprit, bystander).await;
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_panics_does_not_affect_its_batch() {
    let node = Node::start(Clock::system()).await;
    give_credits(node.hub()).await;
    node.adapters.set_broken(true);
    let submit = |job| fact(node.hub(), by(None, "job"), JobSubmitted { allow_wait: true, ..job });
    let (before, culprit, after) = tokio::join!(submit(job(1)), submit(trigger()), submit(job(2)));
    assert_eq!(culprit, Err(CommandError::Internal));
    let fault = node.hub().rules_health().last_fault.expect("the fault is reported");
    assert_eq!(before, Ok(EventIndex(fault.index + 1)));
    assert!(after.is_ok(), "{after:?}");
    assert_eq!(node.hub().read(|world| world.jobs.count()), 2);
    node.assert_replay_agrees();
}

#[tokio::test(start_paused = true)]
async fn bug_that_many_jobs_trigger_suspends_its_step_until_it_is_fixed() {
    let node = Node::start(Clock::system()).await;
    let blocker = node.block_funding().await;
    let mut jobs = Vec::new();
    for _ in 0..=RulesFaulted::JOBS_MAX {
        jobs.push(node.submit(trigger()).await);
    }
    node.adapters.set_broken(true);
    node.outcome(blocker).await;
    let health = node.hub().rules_health();
    assert_eq!(health.state, RulesState::Degraded);
    assert_eq!(health.suspended_steps, ["funding"]);
    assert_eq!(health.last_fault.map(|fault| fault.jobs), Some(Vec::new()));

    let cancel = JobCancelRequested { job: jobs[0], reason: None };
    fact(node.hub(), by(None, "cancel"), cancel).await.expect("writes still work");
    node.adapters.set_broken(false);
    tokio::time::advance(Duration::from_millis(SUSPENSION.0)).await;
    until(node.hub(), |world| world.jobs[jobs[1]].funding).await;
    assert_eq!(node.hub().rules_health().state, RulesState::Contained);
    node.assert_replay_agrees();
}

#[tokio::test(start_paused = true)]
async fn unavoidable_panic_rejects_writes_at_once() {
    // Every batch needs random bytes. Making their source panic therefore simulates a bug that the leader cannot avoid
    // by failing a job or rejecting a request.
    static IS_BROKEN: AtomicBool = AtomicBool::new(false);
    let fill = |_: &mut [u8]| assert!(!IS_BROKEN.load(Ordering::Relaxed), "injected panic");
    let system = Clock::system();
    let node = Node::start(Clock::supplied(Arc::new(move || system.now()), Arc::new(fill))).await;
    give_credits(node.hub()).await;

    IS_BROKEN.store(true, Ordering::Relaxed);
    for _ in 0..2 {
        assert_eq!(fact(node.hub(), by(None, "job"), job(1)).await, Err(CommandError::Internal));
    }
    assert_eq!(node.hub().rules_health().state, RulesState::Halted);

    IS_BROKEN.store(false, Ordering::Relaxed);
    let halted_at = node.hub().read(|world| world.head);
    until(node.hub(), |world| if world.head == halted_at { None } else { Some(()) }).await;
    node.submit(job(1)).await;
    assert!(!node.hub().is_halted(), "the node is still halted");
}
