//! Which agents could run a shard, and the reasons for which one of them may still not get it.
//!
//! A shard's *demand* is what it requires of an agent. An *anchor* is an agent that the operator trusts. An agent is
//! *absent* while it is disconnected, or while an operator has drained it.

use crate::demand::Demand;
use crate::world::World;
use alloc::borrow::Cow;
use forge_event::{AgentId, DurationMs, JobId, KeyId, ProviderId, ShardIndex, Timestamp};

/// How long a job waits for an agent that has been drained, or that has disconnected since the job was submitted.
const ABSENCE_MAX: DurationMs = DurationMs(300_000);

/// A reason for not giving a shard to an agent, although the agent meets the shard's requirements.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Objection {
    /// The agent is building the job's software.
    Building,
    /// The task has been tried before, and another agent is better placed to show whether the task or a machine was at
    /// fault.
    Failures,
    /// Tasks keep failing on this agent, so it gets no more until `until`. `is_compared` means that the same tasks do
    /// better on another machine.
    Failing { agent: AgentId, until: Timestamp, is_compared: bool },
    /// The task's result has to be confirmed, and this agent's result would not count, for example because it belongs
    /// to the same provider.
    NotIndependent,
    /// The task is verified, and has to run on another CPU class or GPU model than this agent's, so that its results
    /// can be compared.
    OtherClass,
    /// Too many of the outcomes that the agent has reported in this job are still waiting to be checked.
    Unsettled,
    /// The agent lacks the exact software builds that all of the job's shards have to use, or has builds that the job
    /// should not be tied to.
    OtherBuilds,
    /// The agent is quarantined, and no connected agent could confirm its result.
    Unconfirmable,
    /// The agent will probably shut down before the task has finished.
    LeavesTooSoon,
    /// The task would run in place in the agent's own account, and the agent does not serve `key`, which submitted the
    /// job. `starter` is the key that started the agent, if that is known.
    UnservedKey { key: KeyId, starter: Option<KeyId> },
    /// The agent has just failed the shard, and is avoided until this time.
    AvoidedUntil(Timestamp),
    /// The shard is suspected of crashing agents, and a crash of this agent would prove nothing, because it belongs to
    /// the same provider as the agents that have crashed.
    CrashWouldNotCount,
    /// The agent seems to be stalling the shard, and another could run it.
    Stalling,
}

/// Returns the connected agents that can be given a shard, now or later.
pub fn candidates(world: &World, job: JobId, shard: ShardIndex) -> impl Iterator<Item = AgentId> {
    let demand = world.scheduler.work(job).expect("the job is unfinished and admitted").demand(&world.jobs[job], shard);
    candidates_for(world, demand)
}

/// Returns the connected agents that can be given a shard with this demand, now or later.
pub fn candidates_for<'w>(world: &'w World, demand: Cow<'w, Demand>) -> impl Iterator<Item = AgentId> {
    world.agents.connected().filter(move |id| {
        world.agents[*id].accepts_work()
            && world.scheduler.fleet().meets(*id, &demand)
            && world.verification.trust()[*id].lease_limit() > 0
    })
}

/// Returns whether a job can count on an agent: `Some((id, None))` if the agent is present, `Some((id, Some(until)))`
/// if it is absent but the job waits for it until that time, and `None` if the job does not wait for it.
pub fn availability(world: &World, job: JobId, id: AgentId) -> Option<(AgentId, Option<Timestamp>)> {
    let agent = &world.agents[id];
    // A drained agent counts as absent from the time of its drain, even while it is connected.
    let absent_since = match (agent.session, &agent.drain) {
        (Some(_), drain) => drain.as_ref().map(|drain| world.cluster.time_of(drain.since)),
        (None, _) => {
            // A job does not wait for an agent that was lost before its submission. A job's ID is the index of the
            // event that submitted it, so the two numbers are comparable.
            let lost = agent.lost.filter(|lost| lost.index.0 > job.0)?;
            Some(world.cluster.time_of(lost.since))
        }
    };
    let until = absent_since.map(|since| since.after(ABSENCE_MAX));
    until.is_none_or(|until| world.at < until).then_some((id, until))
}

/// Checks whether failures on `agents` still need confirmation from another provider. Returns their provider if they
/// all belong to the same one, and an agent of another provider could run the shard. Returns `None` otherwise.
///
/// Reports from a single provider are not enough in that case, because its agents could collude to fail other people's
/// jobs.
pub fn uncorroborated(world: &World, job: JobId, shard: ShardIndex, agents: &[AgentId]) -> Option<ProviderId> {
    let provider = world.agents[*agents.first()?].provider;
    let has_other_provider = |id: AgentId| world.agents[id].provider != provider;
    let have_one_provider = !agents.iter().copied().any(has_other_provider);
    if have_one_provider && candidates(world, job, shard).any(has_other_provider) { Some(provider) } else { None }
}

/// For a shard that is suspected of crashing agents, returns a test of whether an agent may retry it. An agent may if
/// its own crash would prove the shard to be at fault.
///
/// Crashes within one provider are no proof, unless the agent is an anchor or there is no other provider.
pub fn crash_testers(world: &World, job: JobId, shard: ShardIndex) -> impl Fn(AgentId) -> bool {
    let sole_provider = uncorroborated(world, job, shard, &world.scheduler.history(job, shard).failed_attempts.crashed);
    move |agent| sole_provider.is_none_or(|sole| world.agents[agent].anchor || world.agents[agent].provider != sole)
}
