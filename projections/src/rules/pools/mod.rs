//! Machines on demand: which machines a pool starts and withdraws in answer to a poll.
//!
//! Invariants: starting a machine never takes a pool beyond its maximum, counting every machine that either the hub or
//! the engine knows of. Only a machine without an agent is withdrawn. Withdrawing a machine invalidates its enrolment
//! token, so the machine cannot get work before the engine has cancelled it.
//!
//! A *pool* is a provider's source of agents, and its *engine*, such as Slurm, starts its machines. The pool *polls*
//! the hub with a list of the engine's machines, and with a fresh enrolment token for each machine that it may be asked
//! to start. Pools and machines are identified by the index of the event that created them. A pool *defers* while it
//! waits for other pools' pending machines to take the work.

mod need;

use super::base::decider::Decider;
use super::provider_keys::TOKENS_MAX;
use crate::agents::{Machine, Pool};
use crate::scheduler::Grace;
use crate::world::World;
use alloc::vec::Vec;
use forge_contract::states::EnrolmentState;
use forge_event::{
    AgentJoined, DurationMs, Elapsed, Event, EventIndex, MachineEnd, MachineEnded, MachineRequested, PoolDeferred,
    PoolForgotten, PoolLost, PoolPolled, RequestOrigin,
};

/// How long a pool's engine, such as Slurm, may take to list a newly requested machine before the hub considers that
/// machine gone.
const LISTING_DELAY_MAX: DurationMs = DurationMs(30_000);
/// A pool waits this long for the pending machines of other pools, which may be stuck in a queue or may not exist.
const DEFERRAL_MAX: DurationMs = DurationMs(300_000);

/// The hub's response to a pool's poll: which machines have ended, and how many to start.
#[derive(Default)]
struct Answer {
    ended: Vec<(EventIndex, MachineEnd)>,
    start_count: u32,
    /// Whether the pool now waits for other pools' pending machines, or `None` if that is unchanged.
    deferral_change: Option<bool>,
}

impl World {
    /// Returns how many enrolment tokens a pool's poll has to carry, one for each machine that may be started. Returns
    /// `None` if the poll would change nothing, and so need not be recorded.
    pub fn pool_poll(&self, poll: &PoolPolled, now: Elapsed) -> Option<u32> {
        let pools = self.agents.pools();
        // A new pool's first poll is recorded in order to create it, and starts no machine.
        let Some(id) = pools.named(poll.provider, &poll.name) else { return Some(0) };
        // A poll with neither a list of machines nor an error says nothing about the engine.
        if poll.listed.is_none() && poll.error.is_none() {
            return None;
        }
        // One token is enough, because a pool whose settings have changed starts at most one machine at first.
        if pools[id].spec != poll.spec {
            return Some(1);
        }
        let Answer { ended, start_count, deferral_change } = answer(self, id, poll, now);
        let has_decisions = start_count > 0 || !ended.is_empty() || deferral_change.is_some();
        if has_decisions || !pools[id].is_up_to_date(poll, now) { Some(start_count) } else { None }
    }
}

/// A pool's machines, sorted by what a poll has shown about them.
struct Inventory {
    ended: Vec<(EventIndex, MachineEnd)>,
    kept: Vec<EventIndex>,
    /// How many of the kept machines are expected to take some of the waiting work, because they have not had work yet.
    coming_count: u32,
}

/// Decides for each of a pool's machines whether it has ended, is no longer wanted, or is kept.
///
/// `listed` and `failed` are the sorted machines that the pool's engine reports as present and as failed.
/// `needed_count` is the number of machines that the waiting work needs.
fn take_inventory(
    world: &World,
    id: EventIndex,
    listed: &[EventIndex],
    failed: &[EventIndex],
    needed_count: u32,
    now: Elapsed,
) -> Inventory {
    let pool = &world.agents.pools()[id];
    let is_listed = |machine_id: &EventIndex| listed.binary_search(machine_id).is_ok();
    let mut ended = Vec::new();
    let mut kept = Vec::new();
    let mut coming_count = 0;
    // The loop visits the oldest machines first, so if there are too many, it keeps those that have queued longest at
    // the engine (such as Slurm).
    for (machine_id, machine) in world.agents.pools().machines(id) {
        // A machine that the engine does not list is gone, unless it was requested too recently to be listed.
        let is_missing = !is_listed(&machine_id)
            && (machine.agent.is_some() || now >= machine.requested_at.after(LISTING_DELAY_MAX));
        let is_gone = is_missing || failed.binary_search(&machine_id).is_ok();
        // A machine is not needed if enough others are coming, or if it was requested before the pool's settings
        // changed.
        let is_needless = coming_count >= needed_count || machine_id < pool.declared;
        // A machine without an agent is useless once its token has stopped working.
        if machine.agent.is_none() && !can_enrol(world, machine_id) {
            ended.push((machine_id, MachineEnd::Withdrawn));
        } else if let Some(reason) = end_of(world, machine, is_gone) {
            ended.push((machine_id, reason));
        } else if machine.agent.is_none() && is_needless && is_listed(&machine_id) {
            ended.push((machine_id, MachineEnd::Withdrawn));
        } else {
            if awaits_work(world, pool, machine) {
                coming_count += 1;
            }
            kept.push(machine_id);
        }
    }
    Inventory { ended, kept, coming_count }
}

/// Works out the answer to a poll: which machines have ended, how many to start, and whether to wait for other pools.
fn answer(world: &World, id: EventIndex, poll: &PoolPolled, now: Elapsed) -> Answer {
    let pool = &world.agents.pools()[id];
    let Some(listed) = &poll.listed else { return Answer::default() };
    let is_listed = |machine_id: &EventIndex| listed.binary_search(machine_id).is_ok();
    // `need.alone` is the number of machines needed if no other pool helps, and `need.shared` the number if the other
    // pools' pending machines arrive.
    let need = need::of(world, id, now);

    let Inventory { ended, kept, coming_count } = take_inventory(world, id, listed, &poll.failed, need.alone, now);

    // A machine counts against the pool's maximum if either the engine or the hub knows of it.
    let present_count = listed.len() + kept.iter().filter(|machine_id| !is_listed(machine_id)).count();
    let room = pool.spec.machines_max.saturating_sub(present_count as u32);
    let missing_count_for = |needed: u32| needed.saturating_sub(coming_count).min(room);
    // The deferral timer runs until the need is met. Otherwise another pool could reset it by dropping its machines for
    // one poll.
    let is_still_short = pool.deferring_since.is_some() && missing_count_for(need.alone) > 0;
    let is_deferring = is_still_short || missing_count_for(need.shared) < missing_count_for(need.alone);
    let may_defer = pool.deferring_since.is_none_or(|since| now < since.after(DEFERRAL_MAX));
    let wanted_count = missing_count_for(if may_defer { need.shared } else { need.alone });
    // Start nothing in a poll that finds a machine which has failed, or has ended without ever having had work.
    let has_wasted_machine = ended.iter().any(|(_, reason)| matches!(reason, MachineEnd::Failed | MachineEnd::Unused));
    Answer {
        ended,
        start_count: if has_wasted_machine { 0 } else { wanted_count.min(start_limit(world, pool, &kept, now)) },
        deferral_change: if is_deferring == pool.deferring_since.is_some() { None } else { Some(is_deferring) },
    }
}

/// Returns whether a machine's enrolment token is still valid, so that an agent on that machine can enrol.
fn can_enrol(world: &World, machine: EventIndex) -> bool {
    world.agents.enrolments().get(machine).is_some_and(|token| token.state(world.at) == EnrolmentState::Active)
}

/// Returns how a pool's machine has ended, or `None` if it has not.
///
/// `is_gone` says that the pool's engine, such as Slurm, reports the machine as failed or missing. That is ignored
/// while the machine's agent is connected.
fn end_of(world: &World, machine: Machine, is_gone: bool) -> Option<MachineEnd> {
    let Some(id) = machine.agent else { return is_gone.then_some(MachineEnd::Failed) };
    match world.agents.get(id) {
        None => Some(MachineEnd::Exited),
        Some(agent) if agent.session.is_some() || !is_gone => None,
        // The agent has enrolled, but never connected.
        Some(agent) if agent.epoch == 0 => Some(MachineEnd::Failed),
        Some(_) if world.scheduler.fleet()[id].has_had_work() => Some(MachineEnd::Exited),
        Some(_) => Some(MachineEnd::Unused),
    }
}

/// Returns whether a pool's machine, which has not ended, is yet to get its first work and can be expected to take some
/// of the waiting shards.
fn awaits_work(world: &World, pool: &Pool, machine: Machine) -> bool {
    let Some(id) = machine.agent else { return true };
    // The hosts in a pool's fixed list can differ from each other. If one is connected and work still waits, do not
    // count on that host, because the next one may suit the work better.
    if pool.spec.host_count > 0 && world.agents[id].session.is_some() {
        return false;
    }
    !world.scheduler.fleet()[id].has_had_work()
}

/// Returns how many machines a pool may start at once, given those that it has.
///
/// `machines` has the IDs of the pool's machines that have not ended. The limit is 0 while the hub cannot take more
/// agents, and while the pool is backing off.
fn start_limit(world: &World, pool: &Pool, machines: &[EventIndex], now: Elapsed) -> u32 {
    let is_hub_ready = world.cluster.storage_outage().is_none() && world.agents.require_room(pool.provider).is_ok();
    let has_token_room = world.agents.enrolments().count_of(pool.provider) < TOKENS_MAX;
    if !is_hub_ready || !has_token_room || pool.retry_at(now).is_some() {
        return 0;
    }
    match pool.unproven_since() {
        // A pool that has yet to prove that its machines work tries one at a time. A machine's ID is the event that
        // requested it, so any ID from `since` on is that trial.
        Some(since) => u32::from(machines.iter().all(|machine_id| *machine_id < since)),
        // A pool at most doubles with each poll, which leaves time to find out that the tasks are short.
        None => (machines.len() as u32).clamp(1, PoolPolled::STARTS_MAX),
    }
}

/// Answers the polls of this batch, and gives up on pools that have stopped polling. Call it once work has been
/// assigned.
pub(super) fn decide(d: &mut Decider<'_>) {
    for (pool, poll) in d.world.agents.pools().polls().clone() {
        let Answer { ended, start_count, deferral_change } = answer(&d.world, pool, &poll, d.world.elapsed());
        // If machines have ended, ask for another batch at once, which will requeue the shards that they were running.
        d.defer_if(!ended.is_empty());
        for (machine, reason) in ended {
            // Stop if the batch is full. The remaining decisions are derived again at the pool's next poll.
            if d.is_full() {
                return;
            }
            d.emit(MachineEnded { pool, machine, reason });
        }
        if let Some(is_deferring) = deferral_change {
            d.emit(PoolDeferred { pool, is_deferring });
        }
        // Each new machine gets one of the poll's tokens. A token that is already in use is skipped.
        for &token_digest in poll.token_digests.iter().take(start_count as usize) {
            if d.world.agents.enrolments().with_token(&token_digest).is_none() && !d.is_full() {
                d.emit(MachineRequested { pool, token_digest });
            }
        }
    }
    // A pool that has stopped polling first goes offline, and is forgotten when it expires again.
    while let Some((expires_at, pool)) = d.world.agents.pools().next_expiry()
        && expires_at <= d.world.elapsed()
        && !d.is_full()
    {
        if d.world.agents.pools()[pool].is_live() {
            d.emit(PoolLost { pool });
        } else {
            d.emit(PoolForgotten { pool });
        }
    }
}

/// Records a poll. The key of a pool that runs its owner's jobs in place is the starter of that pool's agents.
pub(super) fn polled(world: &mut World, by: Option<&RequestOrigin>, e: &PoolPolled) {
    let now = world.now();
    let key = by.and_then(|by| by.key);
    world.agents.pools_mut().record_poll(e, key, now);
    if let Some(key) = key
        && e.spec.commands.named_owner().is_some()
    {
        world.tenants.users_mut().add_starter(key);
    }
}

/// If the agent that has connected runs on a pool's machine, records its capabilities as an example of what that pool's
/// machines offer.
pub(super) fn agent_joined(world: &mut World, e: &AgentJoined) {
    let now = world.now();
    let token = world.agents[e.agent].enrolment;
    let lifetime = world.scheduler.fleet()[e.agent].lifetime;
    if world.agents.pools_mut().record_session(token, e, lifetime, now) {
        // The scheduler has to know too, because a pool gives the machine back once it has no work.
        world.scheduler.fleet_mut().set_pooled(e.agent);
    }
}

/// Applies a decision about a pool.
pub(super) fn apply(world: &mut World, pool: EventIndex, event: &Event) {
    let now = world.now();
    // Record the pool's last poll as the cause of this decision, for explanations.
    world.batch.record_cause(world.agents.pools()[pool].polled);
    match event {
        Event::PoolDeferred(e) => {
            let since = if e.is_deferring { Some(now.elapsed) } else { None };
            world.agents.pools_mut().set_deferring(pool, since);
        }
        Event::PoolLost(_) => world.agents.pools_mut().set_offline(pool),
        Event::PoolForgotten(_) => world.agents.forget_pool(pool),
        Event::MachineRequested(e) => world.agents.add_machine(e, now),
        Event::MachineEnded(e) => machine_ended(world, e),
        other => unreachable!("{} is not a decision about a pool", other.name()),
    }
}

/// Removes a machine from its pool, and ends the leases of the machine's agent without waiting for it to reconnect.
fn machine_ended(world: &mut World, e: &MachineEnded) {
    let now = world.now();
    let agent = world.agents.pools().machine(e.pool, e.machine).and_then(|machine| machine.agent);
    world.agents.end_machine(e, now);
    // The machine is gone, so its agent cannot reconnect. End its leases without a grace period, and stop counting it
    // among the lost agents for which all leases may be paused.
    if let Some(id) = agent
        && world.agents.get(id).is_some()
    {
        world.agents.end_loss(id);
        world.scheduler.disconnect(id, Grace::None, &world.cluster, world.at);
    }
}
