//! Pools and their machines. The rules in `rules/pools` decide when machines start and end.
//!
//! A *pool* is a provider's source of agents, such as a Slurm partition. A process (the *runner*) *polls* the hub with
//! the pool's settings (its `spec`), and has an *engine*, such as Slurm, start the machines that the hub requests. A
//! *machine* is one such allocation, and is *pending* until its agent has enrolled. A *sample* describes what a
//! machine's agent has offered. A *backoff* records that a machine was of no use, and makes the pool wait
//! before it starts more.
//!
//! Pools and machines are identified by the index of the event that created them. Comparing a machine's ID with another
//! event index therefore tells whether the machine was requested before or after that event.

use super::samples::{Sample, Samples};
use crate::cluster::Now;
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use crate::rejection::{Admitted, Rejection, check_name, ensure};
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Index;
use forge_contract::states::PoolState;
use forge_event::{
    AgentId, AgentJoined, Capabilities, CommandConsent, DurationMs, Elapsed, EventIndex, KeyId, MachineEnd,
    MachineEnded, PoolPolled, PoolSpec, ProviderId, UserId,
};
use serde::{Deserialize, Serialize};

/// Maximum number of one provider's pools.
const PROVIDER_POOLS_MAX: usize = 64;
/// How often a pool's polls are written to the log if nothing changes. Recording them shows that the pool is still
/// running.
const HEARTBEAT: DurationMs = DurationMs(120_000);
/// A pool is offline this long after its last recorded poll.
const HEARTBEAT_TIMEOUT: DurationMs = DurationMs(300_000);
/// A pool is removed from the state this long after its last recorded poll.
const ABSENCE_MAX: DurationMs = DurationMs(86_400_000);
/// The initial and the maximum time that a pool waits before it starts more machines, after a machine has failed or
/// received no work. The time doubles with each further such machine.
const BACKOFF_MS_MIN: u64 = 5_000;
const BACKOFF_MS_MAX: u64 = 300_000;

/// Why a machine that a pool has started did no useful work.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(crate) enum Trouble {
    /// The pool's engine (the system that starts machines, such as Slurm) has reported this error.
    Engine(String),
    NeverConnected,
    NoGpu,
    NoCommands,
    NoVolume,
    NoWork,
}

/// Records that a pool has to wait before it starts more machines, because a machine failed or received no work. The
/// record is kept until a machine that was requested later works properly.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub(crate) struct Backoff {
    trouble: Trouble,
    /// The event that started this backoff. Machines that were requested before it neither lengthen the backoff nor
    /// clear `trouble`.
    since: EventIndex,
    #[serde(rename = "backoff")]
    delay: DurationMs,
    retry_at: Elapsed,
}

/// A provider's source of machines on demand, such as a Slurm partition. Each machine runs one agent.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Pool {
    pub provider: ProviderId,
    pub name: String,
    pub spec: PoolSpec,
    /// The poll that last changed `spec`.
    pub(crate) declared: EventIndex,
    /// The last recorded poll.
    pub polled: EventIndex,
    /// The API key of that poll.
    #[serde(default)]
    pub(crate) polled_with: Option<KeyId>,
    polled_at: Elapsed,
    is_offline: bool,
    /// The number of machines whose agents have not enrolled.
    pub pending_count: u32,
    /// The reason that the pool's engine, such as Slurm, gives for a machine that has not started yet.
    pub note: Option<String>,
    error: Option<String>,
    /// The CPUs and capabilities that the pool's machines have reported since `spec` last changed.
    pub(crate) samples: Samples,
    #[serde(rename = "setback")]
    backoff: Option<Backoff>,
    /// Since when the pool has held off starting machines because other pools already have some pending for the same
    /// work.
    pub(crate) deferring_since: Option<Elapsed>,
}

impl Pool {
    /// Returns whether the pool is active, failing, offline or stopped.
    pub fn state(&self) -> PoolState {
        if self.spec.machines_max == 0 {
            PoolState::Stopped
        } else if self.is_offline {
            PoolState::Offline
        } else if self.error().is_some() {
            PoolState::Failing
        } else {
            PoolState::Active
        }
    }

    /// Returns whether the process that runs the pool is still polling.
    pub fn is_live(&self) -> bool {
        matches!(self.state(), PoolState::Active | PoolState::Failing)
    }

    /// Returns the error message of a failing pool, or `None` if the pool is not failing. The message comes from the
    /// pool's engine, such as Slurm, if the engine has reported one.
    pub fn error(&self) -> Option<&str> {
        self.error.as_deref().or_else(|| match &self.backoff.as_ref()?.trouble {
            Trouble::Engine(text) => Some(text.as_str()),
            Trouble::NeverConnected => {
                Some("a machine of the pool ended before its agent connected; see the agent's log")
            }
            Trouble::NoGpu => {
                Some("an agent connected without a usable GPU, although the pool declares one; see the agent's log")
            }
            Trouble::NoCommands => {
                Some("an agent connected, but cannot run commands, although the pool accepts them; see the agent's log")
            }
            Trouble::NoVolume => Some("an agent connected without one of the pool's volumes; see the agent's log"),
            Trouble::NoWork => None,
        })
    }

    /// Returns the end of the backoff, if the pool is in one.
    pub fn retry_at(&self, now: Elapsed) -> Option<Elapsed> {
        self.backoff.as_ref().map(|backoff| backoff.retry_at).filter(|at| now < *at)
    }

    /// If no machine has connected since the pool's last failure or change of settings, returns the event of that
    /// failure or change.
    pub(crate) fn unproven_since(&self) -> Option<EventIndex> {
        match &self.backoff {
            Some(backoff) if backoff.trouble != Trouble::NoWork => Some(backoff.since),
            _ if self.samples.is_empty() => Some(self.declared),
            _ => None,
        }
    }

    /// Returns whether a recently recorded poll had the same spec, note and error as this one.
    pub(crate) fn is_up_to_date(&self, e: &PoolPolled, now: Elapsed) -> bool {
        self.spec == e.spec && self.note == e.note && self.error == e.error && now < self.polled_at.after(HEARTBEAT)
    }

    /// Returns when the pool goes offline or is forgotten, unless it polls.
    fn expiry(&self) -> Elapsed {
        self.polled_at.after(if self.is_live() { HEARTBEAT_TIMEOUT } else { ABSENCE_MAX })
    }

    /// Records that `machine` has failed or received no work, and starts or doubles the time that the pool waits before
    /// it starts more machines.
    fn set_back(&mut self, machine: EventIndex, trouble: Trouble, now: Now) {
        match &mut self.backoff {
            // A machine's ID is the event that requested it. This one was requested under an earlier spec, so its
            // trouble says nothing about the current one.
            _ if machine < self.declared => {}
            // A machine from before the current backoff can only supply a more specific reason for it.
            Some(current) if machine < current.since => {
                if current.trouble == Trouble::NoWork || matches!(trouble, Trouble::Engine(_)) {
                    current.trouble = trouble;
                }
            }
            // This is a new backoff. Its delay is twice that of the previous one, or else the minimum.
            earlier => {
                let doubled_ms = earlier.as_ref().map_or(0, |earlier| earlier.delay.0 * 2);
                let delay = DurationMs(doubled_ms.clamp(BACKOFF_MS_MIN, BACKOFF_MS_MAX));
                *earlier = Some(Backoff { trouble, since: now.index, delay, retry_at: now.elapsed.after(delay) });
            }
        }
    }

    /// Remembers the resources that a machine's agent offers. If the agent lacks the GPU, the volumes or the ability to
    /// run commands that the pool has declared, the machine counts as failed instead, and the pool backs off.
    fn learn(&mut self, machine: EventIndex, sample: Sample, now: Now) {
        // A writable volume is also listed by its absolute path. Those entries are not counted.
        let volume_count =
            |offer: &CommandConsent| offer.volumes.iter().filter(|(_, name)| !name.starts_with('/')).count();
        // A machine that lacks the declared GPU counts as a failure, and not as evidence that the pool has no GPUs.
        if self.spec.gpu.is_some() && sample.capabilities.gpu.is_none() {
            self.set_back(machine, Trouble::NoGpu, now);
        } else if !self.spec.commands.projects.is_empty() && sample.capabilities.commands.projects.is_empty() {
            self.set_back(machine, Trouble::NoCommands, now);
        } else if volume_count(&sample.capabilities.commands) < volume_count(&self.spec.commands) {
            self.set_back(machine, Trouble::NoVolume, now);
        } else if machine > self.declared {
            // The machine is sound, and was requested under the current spec. If it was also requested after the
            // backoff, it clears the backoff, unless the trouble was a lack of work.
            self.backoff.take_if(|backoff| machine > backoff.since && backoff.trouble != Trouble::NoWork);
            self.samples.add(sample);
        }
    }
}

/// A machine that a pool was told to start.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Machine {
    pub(crate) requested_at: Elapsed,
    /// The agent that has enrolled with the machine's token. It may have been forgotten since.
    pub agent: Option<AgentId>,
    /// The user who was given the machine's enrolment token, if the pool is one that a user runs for their own jobs in
    /// a shared folder. The machine's agent belongs to that user.
    #[serde(default)]
    pub(crate) user: Option<UserId>,
    /// The API key that was given the machine's enrolment token.
    #[serde(default)]
    pub(crate) key: Option<KeyId>,
}

/// All pools. A machine has the same ID as its enrolment token.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Pools {
    pools: CowMap<EventIndex, Arc<Pool>>,
    by_name: CowMap<(ProviderId, String), EventIndex>,
    by_expiry: CowSet<(Elapsed, EventIndex)>,
    /// The machines of each pool.
    machines: CowMap<(EventIndex, EventIndex), Machine>,
    /// The pool of each machine.
    owners: CowMap<EventIndex, EventIndex>,
    /// The last poll of each pool that has polled in the current batch.
    #[serde(skip)]
    polls: BTreeMap<EventIndex, Arc<PoolPolled>>,
}

impl_root!(Pools { pools, by_name, by_expiry, machines, owners } except polls);

impl Index<EventIndex> for Pools {
    type Output = Pool;

    fn index(&self, id: EventIndex) -> &Pool {
        self.get(id).expect("events refer only to known pools")
    }
}

impl Pools {
    /// Returns the pool whose first poll was the event `id`.
    pub fn get(&self, id: EventIndex) -> Option<&Pool> {
        self.pools.get(&id).map(|pool| &**pool)
    }

    /// Returns all pools, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (EventIndex, &Pool)> {
        self.pools.iter().map(|(id, pool)| (*id, &**pool))
    }

    /// Returns the ID of a provider's pool with this name.
    pub fn named(&self, provider: ProviderId, name: &str) -> Option<EventIndex> {
        self.by_name.get(&(provider, name.into())).copied()
    }

    /// Returns a pool's machines, oldest first.
    pub fn machines(&self, pool: EventIndex) -> impl Iterator<Item = (EventIndex, Machine)> {
        self.machines.of(pool).map(|(id, machine)| (*id, *machine))
    }

    /// Returns one of a pool's machines, unless it has ended.
    pub fn machine(&self, pool: EventIndex, id: EventIndex) -> Option<Machine> {
        self.machines.get(&(pool, id)).copied()
    }

    /// Returns the machine that was given an enrolment token, unless the machine has ended.
    pub(crate) fn machine_of_token(&self, token: EventIndex) -> Option<Machine> {
        self.machine(*self.owners.get(&token)?, token)
    }

    /// Returns the next pool to go offline or to be forgotten, and when.
    pub(crate) fn next_expiry(&self) -> Option<(Elapsed, EventIndex)> {
        self.by_expiry.first().copied()
    }

    /// Validates a poll, the periodic report of the process that runs a pool.
    ///
    /// A new pool must not exceed its provider's limit on pools. An existing pool cannot be taken over by another
    /// runner unless it is stopped or offline.
    pub(super) fn admit(&self, e: &PoolPolled) -> Admitted {
        check_bounds(e)?;
        let Some(pool) = self.named(e.provider, &e.name).map(|id| &self[id]) else {
            return ensure(self.by_name.of(e.provider).count() < PROVIDER_POOLS_MAX, || Rejection::QuotaExceeded {
                detail: format!(
                    "provider {} already has {PROVIDER_POOLS_MAX} pools, which is the limit; a pool counts until a day \
                     after it stops, so reuse the name of a stopped pool",
                    e.provider
                ),
            });
        };
        ensure(!pool.is_live() || pool.spec.runner == e.spec.runner, || {
            let reason = format!(
                "{} is running a pool with this name; choose another name, or stop that pool (a killed pool keeps its \
                 name for up to five minutes)",
                pool.spec.runner
            );
            Rejection::invalid_transition(&format!("run pool `{}`", e.name), reason)
        })
    }

    /// Creates or updates a pool from its poll, the periodic report of the process that runs the pool. The poll is kept
    /// until the end of the current event batch, whose decisions respond to it by starting or ending machines.
    pub(crate) fn record_poll(&mut self, e: &PoolPolled, key: Option<KeyId>, now: Now) {
        // A pool that polls for the first time gets the index of this event as its ID.
        let id = *self.by_name.get_or_insert_with((e.provider, e.name.clone()), || now.index);
        // A new pool starts as an empty record, which the update fills in.
        self.pools.get_or_default(id);
        self.update(id, |pool| {
            // A changed spec resets everything learned about the pool. Only its pending machines still count.
            if pool.spec != e.spec {
                *pool = Pool {
                    provider: e.provider,
                    name: e.name.clone(),
                    spec: e.spec.clone(),
                    declared: now.index,
                    pending_count: pool.pending_count,
                    ..Pool::default()
                };
            }
            pool.polled = now.index;
            pool.polled_with = key;
            pool.polled_at = now.elapsed;
            pool.is_offline = false;
            pool.note = e.note.clone();
            pool.error = e.error.clone();
        });
        self.polls.insert(id, Arc::new(e.clone()));
    }

    /// Returns the polls of the current batch, by pool.
    pub(crate) fn polls(&self) -> &BTreeMap<EventIndex, Arc<PoolPolled>> {
        &self.polls
    }

    pub(crate) fn clear_pending_work(&mut self) {
        self.polls.clear();
    }

    pub(crate) fn set_deferring(&mut self, id: EventIndex, since: Option<Elapsed>) {
        self.update(id, |pool| pool.deferring_since = since);
    }

    pub(crate) fn set_offline(&mut self, id: EventIndex) {
        self.update(id, |pool| pool.is_offline = true);
    }

    /// Removes a pool and its machines from the state, and returns the IDs of those machines.
    pub(super) fn forget(&mut self, id: EventIndex) -> Vec<EventIndex> {
        let pool = self.pools.remove(&id).expect("only known pools are forgotten");
        self.by_name.remove(&(pool.provider, pool.name.clone()));
        self.by_expiry.remove(&(pool.expiry(), id));
        let machines = Vec::from_iter(self.machines.take_of(id).into_iter().map(|(machine, _)| machine));
        for machine in &machines {
            self.owners.remove(machine);
        }
        machines
    }

    pub(super) fn add_machine(&mut self, pool: EventIndex, now: Now) {
        let user = self[pool].spec.commands.named_owner();
        let key = self[pool].polled_with;
        self.machines.insert((pool, now.index), Machine { requested_at: now.elapsed, agent: None, user, key });
        self.owners.insert(now.index, pool);
        self.update(pool, |pool| pool.pending_count += 1);
    }

    /// Links a newly enrolled agent to the pool's machine that was given `token`. Returns false if the token belongs to
    /// no pool's machine.
    pub(super) fn record_enrolment(&mut self, token: EventIndex, agent: AgentId) -> bool {
        let Some(&pool) = self.owners.get(&token) else { return false };
        self.machines.get_mut(&(pool, token)).expect("the index lists only known machines").agent = Some(agent);
        self.update(pool, |pool| pool.pending_count -= 1);
        true
    }

    /// Lets a pool learn what its newly connected agent offers. Returns false if the agent's token belongs to no pool's
    /// machine.
    ///
    /// `token` is the agent's enrolment token. `lifetime` is how long the agent's process lives in all, if that is
    /// limited. The sample has it in place of the time that is left, because the pool's next machine starts afresh.
    pub(crate) fn record_session(
        &mut self,
        token: EventIndex,
        e: &AgentJoined,
        lifetime: Option<DurationMs>,
        now: Now,
    ) -> bool {
        // A machine has the same ID as its enrolment token.
        let Some(&pool) = self.owners.get(&token) else { return false };
        let capabilities = Capabilities { time_left: lifetime, ..e.capabilities.clone() };
        let sample = Sample { cpus: e.cpus, capabilities, is_assumed: false, taken_at: now.elapsed };
        self.update(pool, |pool| pool.learn(token, sample, now));
        true
    }

    /// Removes a machine in answer to a poll of the current event batch, and updates the pool's backoff according to
    /// how the machine has ended.
    pub(super) fn end_machine(&mut self, e: &MachineEnded, now: Now) {
        let poll = &self.polls[&e.pool];
        // The engine's error message applies only to a machine that the poll lists as failed.
        let failure = if poll.failed.binary_search(&e.machine).is_ok() { poll.failure.clone() } else { None };
        let machine = self.machines.remove(&(e.pool, e.machine)).expect("only known machines end");
        self.owners.remove(&e.machine);
        self.update(e.pool, |pool| {
            // A machine with an agent stopped counting as pending when that agent enrolled.
            if machine.agent.is_none() {
                pool.pending_count -= 1;
            }
            match e.reason {
                MachineEnd::Failed => {
                    pool.set_back(e.machine, failure.map_or(Trouble::NeverConnected, Trouble::Engine), now)
                }
                MachineEnd::Unused => pool.set_back(e.machine, failure.map_or(Trouble::NoWork, Trouble::Engine), now),
                MachineEnd::Exited => match &mut pool.backoff {
                    // A machine from before the pool's last failure has exited normally. That does not clear the
                    // failure, but it ends the backoff, so that one dead host does not keep this working one idle.
                    Some(backoff) if e.machine < backoff.since => backoff.retry_at = now.elapsed,
                    backoff => *backoff = None,
                },
                // The machine was still pending and no longer needed, which says nothing about the pool's health.
                MachineEnd::Withdrawn => {}
            }
        });
    }

    /// Changes a pool, and updates its entry in the expiry index.
    fn update(&mut self, id: EventIndex, change: impl FnOnce(&mut Pool)) {
        let pool = Arc::make_mut(self.pools.get_mut(&id).expect("events refer only to known pools"));
        self.by_expiry.remove(&(pool.expiry(), id));
        change(pool);
        self.by_expiry.insert((pool.expiry(), id));
    }
}

/// Checks that a poll's names, lists and texts are within their limits.
fn check_bounds(e: &PoolPolled) -> Admitted {
    let PoolSpec { runner, engine, fingerprint, gpu, region, kinds, commands, .. } = &e.spec;
    check_name("/name", &e.name)?;
    check_name("/runner", runner)?;
    // A pool's spec lists no software, so that list is empty.
    let are_names_valid =
        super::are_bounded([engine, fingerprint].into_iter().chain(gpu).chain(region), &[], kinds, commands);
    let is_valid_list =
        |ids: &[EventIndex]| ids.len() <= PoolPolled::MACHINES_MAX as usize && ids.is_sorted_by(|a, b| a < b);
    let mut texts = [&e.failure, &e.note, &e.error].into_iter().flatten();
    let is_valid = are_names_valid
        && e.spec.machines_max <= PoolPolled::MACHINES_MAX
        && e.listed.as_deref().is_none_or(is_valid_list)
        && is_valid_list(&e.failed)
        && e.token_digests.len() <= PoolPolled::STARTS_MAX as usize
        && texts.all(|text| text.len() <= PoolPolled::TEXT_BYTES_MAX);
    ensure(is_valid, || {
        Rejection::internal(
            "a pool's status report has an unsorted list, or a list, name or text that exceeds its limit",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_volume_is_the_pools_error() {
        let mut pool = Pool::default();
        pool.spec.commands.volumes.push(("p".into(), "genomes".into()));
        let sample = Sample { cpus: 1, capabilities: Capabilities::default(), is_assumed: false, taken_at: Elapsed(0) };
        pool.learn(EventIndex(1), sample, Now::default());
        assert!(pool.error().is_some_and(|error| error.contains("volumes")), "{:?}", pool.error());
        assert!(pool.samples.is_empty(), "the next machine may have the volume");
    }
}
