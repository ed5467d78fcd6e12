//! Who pays for spot checks and reruns, and what clients are told about wrong results.
//!
//! A result costs 1 credit, of which the provider earns 0.8. The harness checks after every event that providers have
//! earned no more than the project has paid.

use crate::harness::{Hub, fake};
use forge_event::{
    AgentId, AgentLost, JobId, JobSubmitted, LeaseId, LostReason, NodeId, ProjectId, RetentionChanged, Runs,
    TrustLevel, TrustLevelRequested, VerificationChanged, VerificationSetting, Verify,
};
use forge_projections::aggregation::SIGNATURE_WAIT;
use forge_projections::explain::{Audience, Explainer};
use forge_projections::jobs::JobState;
use forge_projections::ledger::Account;

const RIGHT: u8 = 1;
const WRONG: u8 = 9;

struct Fixture {
    hub: Hub,
    project: ProjectId,
    anchor: AgentId,
    verify: Option<Verify>,
}

impl Fixture {
    fn new() -> Fixture {
        let (hub, project, anchor) = Hub::with_project_and_agent();
        Fixture { hub, project, anchor, verify: None }
    }

    /// Returns a fixture whose jobs are unverified, so their only spot checks are those of agents on probation.
    fn unverified() -> Fixture {
        Fixture { verify: Some(Verify::None), ..Fixture::new() }
    }

    /// Enrols an untrusted agent under a provider of its own.
    fn agent(&mut self) -> AgentId {
        let provider = self.hub.provider();
        self.hub.untrusted_agent(provider)
    }

    fn join(&mut self, agent: AgentId) {
        self.hub.batch(vec![self.hub.joined(agent, NodeId(1), 1, Hub::capabilities())]).unwrap();
    }

    fn leave(&mut self, agent: AgentId) {
        let left = AgentLost { agent, epoch: self.hub.epoch(agent), reason: LostReason::Left };
        self.hub.batch(vec![left.into()]).unwrap();
    }

    fn submit(&mut self, shards: u64) -> JobId {
        let fact = self.hub.api_fact(JobSubmitted { verify: self.verify, ..Hub::submission(self.project, shards) });
        let job = JobId::from_event(self.hub.batch(vec![fact]).unwrap());
        self.hub.run_effect(job).unwrap();
        job
    }

    /// Returns a result for each lease of an agent, without signing them.
    fn deliver(&mut self, agent: AgentId, byte: u8) {
        for LeaseId { job, shard, attempt } in self.hub.leases(agent) {
            self.hub.batch(vec![self.hub.received(agent, job, attempt, Runs::one(shard), fake::good(byte))]).unwrap();
        }
    }

    fn work(&mut self, agent: AgentId, byte: u8) {
        self.deliver(agent, byte);
        self.hub.batch_of_admitted(vec![self.hub.signed(agent, self.hub.leader.position(agent))]);
        self.hub.advance(100, |_| {});
    }

    /// Has some agents return correct results until a job has succeeded.
    fn finish(&mut self, job: JobId, agents: &[AgentId]) {
        for _ in 0..200 {
            agents.iter().for_each(|agent| self.work(*agent, RIGHT));
            self.hub.run_effect(job).unwrap();
            if self.hub.leader.world.jobs[job].state == JobState::Succeeded {
                return;
            }
        }
        panic!("{job} is still {}", self.hub.leader.world.jobs[job].state.name());
    }

    /// Submits a job of one shard, which `first` computes while `others` wait to check it.
    fn start_checked_job(&mut self, first: AgentId, byte: u8, others: &[AgentId]) -> JobId {
        self.join(first);
        let job = self.submit(1);
        others.iter().for_each(|agent| self.join(*agent));
        self.work(first, byte);
        job
    }

    /// Has a second agent and the anchor prove `dishonest_agent` wrong. Returns the job in which that happened, and
    /// that agent.
    fn prove_wrong(&mut self, dishonest_agent: AgentId) -> (JobId, AgentId) {
        let honest = self.agent();
        let job = self.start_checked_job(dishonest_agent, WRONG, &[honest]);
        self.join(self.anchor);
        self.finish(job, &[honest, self.anchor]);
        assert!(self.hub.leader.world.verification.trust().is_removed(dishonest_agent));
        (job, honest)
    }

    /// Returns what an agent's provider has in holdback, in micro-credits.
    fn held(&self, agent: AgentId) -> i128 {
        self.hub.leader.world.ledger.balance(Account::ProviderHeld(self.hub.leader.world.agents[agent].provider))
    }

    fn is_recalled(&self, job: JobId) -> bool {
        self.hub.leader.world.verification.recalled_at(&self.hub.leader.world.jobs[job]).is_some()
    }

    fn headline(&self, job: JobId) -> String {
        Explainer(&self.hub.leader.world).job(job, Audience::Client).unwrap().headline
    }
}

#[test]
fn client_with_its_own_agents_earns_no_more_than_it_pays() {
    let mut f = Fixture::new();
    let settings = vec![(VerificationSetting::StandardPercent, 100)];
    f.hub.batch(vec![f.hub.api_fact(VerificationChanged { settings })]).unwrap();
    let provider = f.hub.provider();
    let agents = [f.hub.untrusted_agent(provider), f.hub.untrusted_agent(provider)];
    agents.iter().for_each(|agent| f.join(*agent));
    let job = f.submit(30);
    f.finish(job, &agents);
    assert_eq!(f.hub.leader.world.verification.of_job(job).confirmed_count, 30);
    assert_eq!((f.hub.leader.world.jobs[job].charged, f.held(agents[0])), (30_000_000, 30_000_000));
}

#[test]
fn two_agents_split_one_payment_if_the_budget_falls_short() {
    let mut f = Fixture::unverified();
    let first = f.agent();
    let checker = f.agent();
    let job = f.start_checked_job(first, RIGHT, &[checker]);
    f.finish(job, &[checker]);
    assert_eq!((f.held(first), f.held(checker)), (500_000, 500_000));
}

#[test]
fn only_the_projects_own_payments_fund_its_spot_checks() {
    for (is_same_project, pay) in [(true, 800_000), (false, 500_000)] {
        let mut f = Fixture::unverified();
        f.join(f.anchor);
        let earlier = f.submit(10);
        f.finish(earlier, &[f.anchor]);
        f.leave(f.anchor);
        if !is_same_project {
            f.project = f.hub.project(1, None);
            f.hub.issue(f.project, 1_000_000);
        }
        let first = f.agent();
        let checker = f.agent();
        let job = f.start_checked_job(first, RIGHT, &[checker]);
        f.finish(job, &[checker]);
        assert_eq!((f.held(first), f.held(checker)), (pay, pay));
    }
}

#[test]
fn unsigned_spot_check_does_not_make_an_agent_share_twice() {
    let mut f = Fixture::new();
    let first = f.agent();
    let silent = f.agent();
    let checker = f.agent();
    let job = f.start_checked_job(first, RIGHT, &[silent]);
    f.join(checker);
    f.deliver(silent, RIGHT);
    f.hub.advance(SIGNATURE_WAIT.0, |_| {});
    f.finish(job, &[checker]);
    assert_eq!([first, silent, checker].map(|agent| f.held(agent)), [500_000, 0, 500_000]);
}

#[test]
fn rerun_splits_the_payment_for_the_recalled_result() {
    let mut f = Fixture::new();
    let provider = f.hub.provider();
    let second = f.hub.agent(provider);
    f.join(f.anchor);
    let job = f.submit(1);
    f.work(f.anchor, RIGHT);
    let removal = TrustLevelRequested {
        agent: f.anchor,
        to: TrustLevel::Removed,
        reason: "test".into(),
        dishonest: false,
        refund: false,
    };
    f.hub.batch(vec![f.hub.api_fact(removal)]).unwrap();
    f.join(second);
    f.finish(job, &[second]);
    assert_eq!((f.hub.leader.world.jobs[job].charged, f.held(f.anchor), f.held(second)), (1_000_000, 500_000, 500_000));
}

#[test]
fn forfeited_earnings_pay_the_agents_that_redo_the_work() {
    let mut f = Fixture::new();
    let dishonest_agent = f.agent();
    f.join(dishonest_agent);
    let earlier = f.submit(10);
    f.finish(earlier, &[dishonest_agent]);
    let (_, honest) = f.prove_wrong(dishonest_agent);
    // The two spot checks and the rerun earn the full 0.8 credits each, funded by the dishonest agent's forfeited
    // earnings. The hub's own share, 0.2 credits for each of 11 results, would not have covered them.
    assert_eq!(f.held(dishonest_agent), 0);
    assert!(f.held(honest) + f.held(f.anchor) >= 2_400_000, "{} {}", f.held(honest), f.held(f.anchor));
}

#[test]
fn job_with_unchecked_results_is_recalled_even_after_its_pay_is_final() {
    let mut f = Fixture::new();
    let dishonest_agent = f.agent();
    let verifier = f.agent();
    let checked = f.start_checked_job(dishonest_agent, RIGHT, &[verifier]);
    f.finish(checked, &[verifier]);
    f.leave(verifier);
    let unchecked = f.submit(3);
    f.finish(unchecked, &[dishonest_agent]);
    let stay_in_state = RetentionChanged { retire_after: Some(RetentionChanged::RETIRE_AFTER_MAX), period: None };
    f.hub.batch(vec![f.hub.api_fact(stay_in_state)]).unwrap();
    f.hub.advance(3 * 86_400_000, |_| {});
    assert_eq!((f.held(dishonest_agent), f.is_recalled(unchecked)), (0, false));

    let last_event = f.hub.leader.world.jobs[unchecked].updated;
    let (caught, _) = f.prove_wrong(dishonest_agent);
    assert_eq!([checked, unchecked, caught].map(|job| f.is_recalled(job)), [false, true, false]);
    assert_eq!(f.hub.leader.world.jobs[unchecked].updated, last_event, "the verdict must not touch finished jobs");
    assert!(f.headline(unchecked).contains("later proven wrong"), "{}", f.headline(unchecked));
    assert_eq!(f.headline(caught), "The job succeeded. 1 wrong result was caught and discarded");
    assert_eq!(f.headline(checked), "The job succeeded");
}

#[test]
fn confirmation_by_the_same_provider_does_not_prevent_a_recall() {
    let mut f = Fixture::new();
    let dishonest_agent = f.agent();
    let accomplice = f.hub.untrusted_agent(f.hub.leader.world.agents[dishonest_agent].provider);
    let job = f.start_checked_job(dishonest_agent, RIGHT, &[accomplice]);
    f.finish(job, &[accomplice]);
    f.leave(accomplice);
    f.prove_wrong(dishonest_agent);
    assert_eq!((f.hub.leader.world.verification.of_job(job).confirmed_count, f.is_recalled(job)), (1, true));
}

#[test]
fn follower_traces_each_refund_of_a_batch_to_its_own_request() {
    let mut f = Fixture::unverified();
    let provider = f.hub.provider();
    let mut removals = Vec::new();
    for agent in [f.anchor, f.hub.agent(provider)] {
        f.join(agent);
        let job = f.submit(1);
        f.finish(job, &[agent]);
        f.leave(agent);
        let to = TrustLevel::Removed;
        let removal = TrustLevelRequested { agent, to, reason: "test".into(), dishonest: true, refund: true };
        removals.push(f.hub.api_fact(removal));
    }
    let first = f.hub.batch(removals).unwrap();
    let refunds = f.hub.exported.iter().filter(|event| event.name == "credit.returned");
    assert_eq!(Vec::from_iter(refunds.map(|refund| refund.cause.unwrap().0)), [first.0, first.0 + 1]);
}
