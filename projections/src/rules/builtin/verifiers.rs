//! Choosing the agent that carries out a spot check.
//!
//! The choice is random. If it went to whichever agent is free first, a dishonest agent's idle accomplices would get
//! most of its checks.
//!
//! GPUs are preferred, but any agent can claim to have one. The CPUs beside them hold long shards and seldom have room,
//! so two accomplices that claim GPUs would get all of each other's checks. To prevent that, one check of each such job
//! may be *queued* for an anchor or another provider's CPU. The job's other checks do not wait for it, and whenever it
//! has been assigned, another takes its place.
//!
//! An *anchor* is an agent that the operator trusts. An agent is *independent* of another if it is an anchor or belongs
//! to another provider, and *suspect* if it is quarantined or removed. A *required* check is one that the job waits
//! for, and in which only an anchor or another provider can confirm the result. A check is *disputed* once an answer
//! differs from the checked result. Its `results` are that result and all answers, and `asked` lists the agents that it
//! has been assigned to. A *critical* job needs every result confirmed.
//!
//! An agent's *window* is the number of short shards that it may hold at once. A *withheld* agent is kept free for the
//! rest of the batch, for work that does not fit yet. A shard's *demand* is what it requires of an agent.

use super::independence::{available, demand_of_check, is_credible, is_independent_of, provider_of};
use super::quarantine::{is_distrusted, needs_independent_verifier};
use super::verdicts::{abandon, judge_answers, prevailing_result};
use crate::demand::Demand;
use crate::random::Random;
use crate::rules::base::decider::Decider;
use crate::rules::base::gpus::gpu_demand;
use crate::rules::base::leases::{Assignment, agents_to_withhold, grant, usable_count};
use crate::verification::SpotCheck;
use crate::world::World;
use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use forge_event::{
    AbandonReason, AgentId, AttemptNumber, JobId, LeaseId, ProviderId, Resources, Role, Runs, ShardIndex, Verify,
};

/// Each event batch tries to assign this many of the oldest waiting spot checks, plus a random sample of the same size.
const CHECKS_SEEN_MAX: usize = 256;
/// A check is abandoned after this many agents have taken it without answering.
const UNANSWERED_MAX: usize = 3;
/// A spot check of a result that has to be confirmed is given up after this many assignments have ended without a
/// result. Such a check can go to the same agent several times.
const REQUIRED_UNANSWERED_MAX: usize = 6;

/// The size of the random sample of agents that is tried before all agents with room are searched.
const AGENTS_SEEN_MAX: usize = 64;
/// An agent may hold this many spot checks beyond its normal limit on leases (its window), or an eighth of that limit
/// if that is more, so that checks do not have to wait for a free agent.
const CHECKS_AHEAD_MIN: u32 = 4;

/// Assignments that have been chosen but not emitted yet, so that those for one agent and stage can share an event.
#[derive(Default)]
struct Pending {
    shards: BTreeMap<(JobId, u16, AgentId, AttemptNumber), Vec<ShardIndex>>,
    counts: BTreeMap<AgentId, u32>,
}

impl Pending {
    /// Emits the pending assignments, and empties the list.
    fn flush(&mut self, d: &mut Decider<'_>) {
        for ((job, _, agent, attempt), shards) in core::mem::take(self).shards {
            let role = if d.world.agents[agent].anchor { Role::Anchor } else { Role::SpotCheck };
            grant(d, Assignment { job, agent, shards: Runs::unsorted(shards), batch_size: 1, attempt, role });
        }
    }
}

enum VerifierSearch {
    Free(AgentId),
    /// An agent may be able to take the check later.
    Busy,
    /// The check waits for a slow agent, and the job's other checks go ahead.
    Queued,
    /// No connected agent can ever take the check.
    None,
}

/// Adds one spot check to the `pending` assignments.
///
/// An assignment that reserves resources is emitted at once and by itself, because the search for the next check's
/// agent sees only the reservations that are already in the state.
fn assign_check(
    d: &mut Decider<'_>,
    pending: &mut Pending,
    (job, shard): (JobId, ShardIndex),
    agent: AgentId,
    attempt: AttemptNumber,
) {
    let demand = demand_of_check(&d.world, job, shard);
    let reserves_resources = d.world.scheduler.fleet()[agent].reservation_for(&demand) != Resources::NONE;
    if reserves_resources {
        pending.flush(d);
    }
    let stage = d.world.jobs[job].stage_number_of(shard);
    pending.shards.entry((job, stage, agent, attempt)).or_default().push(shard);
    *pending.counts.entry(agent).or_default() += 1;
    if reserves_resources {
        pending.flush(d);
    }
}

/// Assigns the waiting spot checks of the jobs that `is_wanted` selects, and abandons those that no agent can carry out.
pub fn assign_spot_checks(d: &mut Decider<'_>, is_wanted: impl Fn(JobId) -> bool) {
    let ready = d.sample(CHECKS_SEEN_MAX, |count, random| {
        d.world.verification.spot_checks().ready(d.world.elapsed(), count, random)
    });
    let mut jobs_with_busy_verifiers = BTreeSet::new();
    let mut jobs_with_queued_check = BTreeSet::new();
    // Assignments are collected here, so that several can share an event.
    let mut pending = Pending::default();
    for &(job, shard) in ready.iter().filter(|(job, _)| is_wanted(*job)) {
        d.working_on(job);
        if !d.may_assign() {
            break;
        }
        // A decision about another check may have closed this one.
        let Some(check) = d.world.verification.spot_checks().get(job, shard).cloned() else { continue };
        // Skip a check that an agent is working on. Once one of a job's checks has found all verifiers busy, search
        // only for the job's disputes.
        if check.ready_at.is_none() || jobs_with_busy_verifiers.contains(&job) && !check.is_disputed() {
            continue;
        }
        // Giving up a dispute about a volume harms nobody, because the file is then only read again.
        let is_about_volume = check.is_disputed() && d.world.jobs[job].is_observed(shard);
        let unanswered_max =
            if check.is_required && !is_about_volume { REQUIRED_UNANSWERED_MAX } else { UNANSWERED_MAX };
        // The number of the next attempt, or `None` if the check has had as many as it may.
        let attempt = if check.unanswered() < unanswered_max { check.attempt.checked_add(1) } else { None };

        let mut eligibility = Eligibility::of(&d.world, &check);
        eligibility.may_queue = !jobs_with_queued_check.contains(&job);
        match attempt.map(|attempt| (attempt, choose(d, &mut eligibility, &pending))) {
            Some((_, VerifierSearch::Queued)) => {
                jobs_with_queued_check.insert(job);
                continue;
            }
            Some((_, VerifierSearch::Busy)) => {
                jobs_with_busy_verifiers.insert(job);
                // Keep an agent free for the check, so that other work cannot starve it.
                let awaits_anchor = eligibility.awaits_anchor();
                let is_awaited = |id| eligibility.allows(id) && (!awaits_anchor || d.world.agents[id].anchor);
                // One agent is enough for one check. The empty list says that no earlier work of the check's
                // requirement class is taken into account.
                let agents = agents_to_withhold(d, &eligibility.demand, 1, &[], is_awaited);
                d.withheld.extend(agents);
                continue;
            }
            Some((attempt, VerifierSearch::Free(agent))) => {
                d.assignable -= 1;
                assign_check(d, &mut pending, (job, shard), agent, attempt);
            }
            Some((_, VerifierSearch::None)) | None => {
                // Abandoning a check can lead to a verdict that recalls results or fails the job, so the assignments
                // that were chosen before it are emitted while they are still valid.
                pending.flush(d);
                let reason = if attempt.is_some() { AbandonReason::NoAgent } else { AbandonReason::Unanswered };
                abandon(d, &check, reason);
                // A verdict may have excluded an agent that other checks await.
                judge_answers(d);
            }
        }
        // A full sample suggests that more checks are waiting, so ask for another batch at once.
        d.defer_if(ready.len() >= d.world.scheduler.search_limit(CHECKS_SEEN_MAX));
    }
    pending.flush(d);
}

/// Returns the connected agents that a waiting spot check is waiting for: any one of them would get the check if it had
/// free capacity.
pub fn awaited_by(world: &World, check: &SpotCheck) -> Vec<AgentId> {
    let mut eligibility = Eligibility::of(world, check);
    // As in `choose`, the circle widens only while it has no agent.
    for circle in [Circle::Preferred, Circle::Eligible, Circle::TieBreakers] {
        eligibility.circle = circle;
        if world.agents.connected().any(|id| eligibility.allows(id)) {
            break;
        }
    }
    let awaits_anchor = eligibility.awaits_anchor();
    let is_awaited = |id: &AgentId| eligibility.allows(*id) && (!awaits_anchor || world.agents[*id].anchor);
    world.agents.connected().filter(is_awaited).collect()
}

/// The agents among which a verifier is sought. Each circle is searched only if those before it have no agent at all.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Circle {
    /// Leaves out quarantined agents and, for a required check, the providers that have already been asked. Either
    /// could use up the check's limited attempts by never answering.
    Preferred,
    Eligible,
    /// For a required check whose dispute no side has won, a second agent of each provider that has voted.
    TieBreakers,
}

/// Decides which agents may carry out a spot check.
pub(in crate::rules) struct Eligibility<'w> {
    world: &'w World,
    check: &'w SpotCheck,
    demand: Cow<'w, Demand>,
    circle: Circle,
    /// Whether the result is a quarantined agent's that only an independent agent can confirm.
    needs_independence: bool,
    /// Whether none of the job's other checks is queued.
    may_queue: bool,
}

impl<'w> Eligibility<'w> {
    pub fn of(world: &'w World, check: &'w SpotCheck) -> Self {
        let LeaseId { job, shard, .. } = check.result.lease;
        let demand = demand_of_check(world, job, shard);
        let needs_independence =
            !check.is_disputed() && needs_independent_verifier(world, (job, shard), check.result.agent);
        Eligibility { world, check, demand, circle: Circle::Eligible, needs_independence, may_queue: false }
    }

    /// Returns whether an agent may carry out the spot check. Its free capacity is not considered.
    pub fn allows(&self, id: AgentId) -> bool {
        self.world.agents[id].accepts_work() && self.allows_once_connected(id)
    }

    /// Returns whether the spot check has to wait for an anchor (an agent that the operator trusts) even if other
    /// agents are idle. It does if agents have disagreed, and an eligible anchor is connected.
    fn awaits_anchor(&self) -> bool {
        self.check.is_disputed() && self.world.agents.anchors().any(|id| self.allows(id))
    }

    /// Like [`Eligibility::allows`], but ignores whether the agent is offline or draining.
    fn allows_once_connected(&self, id: AgentId) -> bool {
        let Eligibility { world, check, demand, .. } = self;
        let is_in_circle = if check.is_required { self.suits_required_check(id) } else { self.suits_other_check(id) };
        is_in_circle && is_credible(world, id) && world.scheduler.fleet().meets(id, demand)
    }

    /// Returns whether an agent is in the circle, for a check in which only an independent agent can confirm the result.
    fn suits_required_check(&self, id: AgentId) -> bool {
        let Eligibility { world, check, .. } = self;
        match self.circle {
            Circle::Preferred => {
                !is_distrusted(world, id)
                    && check.asked.iter().all(|asked| is_independent_of(world, id, *asked))
                    && self.can_vote(id)
            }
            Circle::Eligible => self.can_vote(id),
            Circle::TieBreakers => {
                let mut siblings =
                    check.results().filter(|result| provider_of(world, result.agent) == provider_of(world, id));
                check.is_disputed()
                    && siblings.nth(1).is_none()
                    && !world.jobs[check.result.lease.job].is_critical()
                    && check.results().all(|result| result.agent != id)
                    && !world.verification.trust()[id].has_lost_dispute()
            }
        }
    }

    /// Returns whether an agent is in the circle, for a check that is not required.
    fn suits_other_check(&self, id: AgentId) -> bool {
        let Eligibility { world, check, .. } = self;
        let author = check.result.agent;
        let may_be_asked = match check.asked.iter().filter(|asked| **asked == id).count() {
            0 => true,
            // An agent is normally asked only once. An anchor that has not answered a disputed check is asked again,
            // because only an anchor can settle the dispute.
            1 => {
                world.agents[id].anchor && check.is_disputed() && check.answers.iter().all(|answer| answer.agent != id)
            }
            _ => false,
        };
        // An agent that has only been contradicted is as likely to be healthy as not. Any other quarantined agent is
        // asked only to confirm a result that would otherwise be discarded.
        let is_fit = match self.circle {
            _ if !is_distrusted(world, id) => true,
            Circle::Preferred => false,
            Circle::Eligible | Circle::TieBreakers => {
                world.verification.trust()[id].is_contradicted() || is_distrusted(world, author) && !check.is_disputed()
            }
        };
        may_be_asked && is_fit && id != author && (!self.needs_independence || is_independent_of(world, id, author))
    }

    /// Returns whether an agent's result would count in the spot check of a result that has to be confirmed
    /// independently. In such a check, each provider has only one vote.
    fn can_vote(&self, id: AgentId) -> bool {
        let Eligibility { world, check, .. } = self;
        let job = check.result.lease.job;
        let mut voters = check.results().map(|result| result.agent);
        if check.answers.iter().any(|answer| answer.agent == id) {
            return false;
        }
        // Once an anchor has a result in a dispute, any agent that has not voted may break the tie. Its
        // provider does not matter, because it cannot overrule the anchor.
        if check.is_disputed() && check.results().any(|result| world.agents.is_anchor(result.agent)) {
            return voters.all(|voter| voter != id);
        }
        let is_quorum = matches!(world.jobs[job].submitted.verify, Some(Verify::Quorum { .. }));
        // A quorum needs different providers, so here even an anchor may not share its provider with a voter.
        if is_quorum && !check.is_disputed() {
            voters.all(|voter| world.agents[voter].provider != world.agents[id].provider)
        } else {
            // In a dispute, an anchor does not use up its provider's vote.
            let is_neutral = |voter| voter != id && check.is_disputed() && world.agents.is_anchor(voter);
            voters.all(|voter| is_neutral(voter) || is_independent_of(world, id, voter))
        }
    }
}

/// Finds an agent for a spot check. `pending` has the assignments of this event batch that are not in the state yet.
///
/// `eligibility.circle` is left at the value of the last search.
fn choose(d: &Decider<'_>, eligibility: &mut Eligibility<'_>, pending: &Pending) -> VerifierSearch {
    let world = eligibility.world;
    let check = eligibility.check;
    let job = eligibility.check.result.lease.job;
    for circle in [Circle::Preferred, Circle::Eligible] {
        eligibility.circle = circle;
        let found = find(d, eligibility, pending);
        if !matches!(found, VerifierSearch::None) {
            return found;
        }
    }
    if !check.is_required {
        return VerifierSearch::None;
    }
    // No agent can take the check now. Wait for an absent one that could, unless an anchor's result suffices.
    let has_anchor = check.results().any(|result| world.agents.is_anchor(result.agent));
    let absent = available(world, job, &eligibility.demand).find(|(id, _)| !has_anchor && eligibility.can_vote(*id));
    if let Some((_, Some(until))) = absent {
        d.wake_at(until);
    }
    // A critical job waits for a verifier however long that takes, unless the check is disputed.
    let must_wait = absent.is_some() || (world.jobs[job].is_critical() && !check.is_disputed());
    if must_wait {
        return VerifierSearch::Busy;
    }
    if prevailing_result(world, check).is_some() {
        return VerifierSearch::None;
    }
    eligibility.circle = Circle::TieBreakers;
    find(d, eligibility, pending)
}

/// Searches for an eligible agent with room for a check. Providers that have not computed the shard yet are preferred,
/// and then agents that would compute it on a GPU.
fn find(d: &Decider<'_>, eligibility: &Eligibility<'_>, pending: &Pending) -> VerifierSearch {
    let Eligibility { world, check, demand, .. } = eligibility;
    let fleet = world.scheduler.fleet();
    let job = check.result.lease.job;
    let providers: Vec<ProviderId> = check.results().filter_map(|result| provider_of(world, result.agent)).collect();
    let is_new_provider = |id: &AgentId| !providers.contains(&world.agents[*id].provider);
    let is_eligible = |id: &AgentId| eligibility.allows(*id);
    let load = |id: &AgentId| fleet[*id].leases + pending.counts.get(id).copied().unwrap_or(0);
    // A check may go somewhat beyond the agent's window, but not beyond `leases_max`, the limit on an agent that has
    // run short of a resource.
    let has_room = |id: &AgentId| {
        let record = &fleet[*id];
        load(id) < record.window + (record.window / 8).max(CHECKS_AHEAD_MIN)
            && load(id) < record.leases_max()
            && record.has_free_resources_for(demand)
            && !world.scheduler.is_building(*id, job)
            && usable_count(d, *id, demand, None) > pending.counts.get(id).copied().unwrap_or(0)
    };
    let shard = check.result.lease.shard;
    let gpu_demand = gpu_demand(d, (job, shard), demand);
    let may_queue = eligibility.may_queue && gpu_demand.is_some();
    // An agent that is busy with this job has room again after one shard, whereas other work may take hours.
    let soon_has_room = |is_wanted: &dyn Fn(&AgentId) -> bool| {
        world.scheduler.leases().of_job(job).any(|(id, _)| is_wanted(&id) && is_eligible(&id))
    };

    // Prefer an anchor for a check that was marked for one, is disputed or has gone unanswered. Only a dispute or a
    // queued check waits for an anchor that is busy.
    if check.by_anchor || check.is_disputed() || check.unanswered() > 0 {
        let anchors = world.agents.anchors().filter(is_eligible);
        if let Some(anchor) = anchors.filter(has_room).min_by_key(|id| (check.asked.contains(id), load(id))) {
            return VerifierSearch::Free(anchor);
        }
        if eligibility.awaits_anchor() {
            return VerifierSearch::Busy;
        }
        if may_queue && soon_has_room(&|id| world.agents[*id].anchor) {
            return VerifierSearch::Queued;
        }
    }

    // Try a random sample of the agents first, and fall back on the scheduler's best. The seed changes each time that
    // an agent is asked, but not from batch to batch.
    let seed = u64::from(check.seed) << 8 | check.asked.len() as u64;
    let seen_max = world.scheduler.search_limit(AGENTS_SEEN_MAX);
    let drawn = || world.agents.connected_from_random(Random(seed)).take(seen_max);
    let sample = || drawn().filter(|id| has_room(id) && is_eligible(id));
    let best = |demand: &Demand, is_wanted: &dyn Fn(&AgentId) -> bool| {
        let suits = |id| is_wanted(&id) && is_eligible(&id) && has_room(&id);
        world.scheduler.best_agent((job, &world.jobs[job], shard), demand, suits, |_, _| ())
    };
    let on_gpu = |is_wanted: &dyn Fn(&AgentId) -> bool| {
        // A check that was marked for an anchor ignores the claim to have a GPU, even if there is no anchor.
        let gpu_demand = gpu_demand.as_ref().filter(|_| !check.by_anchor)?;
        let has_gpu = |id: &AgentId| fleet.has_free_gpu(*id) && is_wanted(id);
        if let Some(agent) = sample().find(has_gpu).or_else(|| best(gpu_demand, &has_gpu)) {
            return Some(VerifierSearch::Free(agent));
        }
        if soon_has_room(&has_gpu) { Some(VerifierSearch::Busy) } else { None }
    };
    // If the draw would have chosen a CPU that has no room, the check is queued for any CPU.
    let on_cpu = || {
        let is_cpu = |id: &AgentId| is_new_provider(id) && !fleet.has_free_gpu(*id);
        if !may_queue || !is_cpu(&drawn().find(|id| is_new_provider(id) && is_eligible(id))?) {
            return None;
        }
        if let Some(agent) = sample().find(is_cpu) {
            return Some(VerifierSearch::Free(agent));
        }
        if soon_has_room(&is_cpu) { Some(VerifierSearch::Queued) } else { None }
    };
    let found = on_gpu(&is_new_provider)
        .or_else(on_cpu)
        .or_else(|| sample().find(is_new_provider).map(VerifierSearch::Free))
        .or_else(|| on_gpu(&|_| true))
        .or_else(|| sample().next().or_else(|| best(demand, &|_| true)).map(VerifierSearch::Free));
    if let Some(found) = found {
        return found;
    }
    // Also wait for an eligible agent that has only just disconnected, because it usually returns within seconds.
    let may_return = || fleet.in_grace().any(|id| eligibility.allows_once_connected(id));
    if world.agents.connected().any(|id| is_eligible(&id)) || may_return() {
        VerifierSearch::Busy
    } else {
        VerifierSearch::None
    }
}
