//! Holdback: earnings that an agent can still forfeit.
//!
//! Results are paid on acceptance, but spot checks come later. Earnings are therefore held until independent agents have
//! confirmed two later results of the same agent, or until they have gone unchallenged for a day.

use crate::cluster::Now;
use crate::collections::CowMap;
use crate::digest::impl_root;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// Independent confirmations of later results that release a tranche.
const CONFIRMATIONS_MIN: u64 = 2;
/// A tranche collects earnings for at most this long, and is released at the latest this long after it closes.
const TRANCHE_TIME: DurationMs = DurationMs(86_400_000);
/// Maximum number of jobs per tranche that are flagged if the tranche is forfeited.
const JOBS_MAX: usize = 1024;

/// What an agent earned between two independent confirmations, within one day.
#[derive(Clone, Serialize, Deserialize, Debug)]
struct Tranche {
    /// The agent's independent confirmations when the tranche opened, plus its spot checks that were under way.
    confirmations: u64,
    opened: Timestamp,
    /// The event that signed its last result.
    last: EventIndex,
    amount: Credits,
    jobs: Vec<JobId>,
}

impl Tranche {
    fn expiry(&self) -> Timestamp {
        self.opened.after(TRANCHE_TIME).after(TRANCHE_TIME)
    }

    fn is_releasable(&self, confirmations: u64, at: Timestamp) -> bool {
        confirmations >= self.confirmations + CONFIRMATIONS_MIN || at >= self.expiry()
    }
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Holdback {
    /// Oldest first, and never empty.
    tranches: CowMap<AgentId, Vec<Tranche>>,
    /// Agents by the expiry of their oldest tranche, except frozen ones.
    expiries: CowMap<(Timestamp, AgentId), ()>,
}

impl_root!(Holdback { tranches, expiries });

impl Holdback {
    fn of(&self, agent: AgentId) -> &[Tranche] {
        self.tranches.get(&agent).map_or(&[], Vec::as_slice)
    }

    /// Returns everything that an agent can still forfeit.
    pub fn held(&self, agent: AgentId) -> Credits {
        Credits(self.of(agent).iter().map(|tranche| tranche.amount.0).sum())
    }

    /// Returns the jobs in which an agent earned what is still held.
    pub fn jobs_of(&self, agent: AgentId) -> BTreeSet<JobId> {
        self.of(agent).iter().flat_map(|tranche| tranche.jobs.iter().copied()).collect()
    }

    /// Returns the amount that can be released now, or `None` if no tranche can.
    pub fn releasable(&self, agent: AgentId, confirmations: u64, at: Timestamp) -> Option<Credits> {
        let releasable = self.of(agent).iter().take_while(|tranche| tranche.is_releasable(confirmations, at));
        releasable.map(|tranche| tranche.amount).reduce(|sum, amount| Credits(sum.0 + amount.0))
    }

    /// Returns the agents whose oldest tranche has expired.
    pub fn expired(&self, at: Timestamp) -> impl Iterator<Item = AgentId> {
        self.expiries.keys().map_while(move |(expiry, agent)| (*expiry <= at).then_some(*agent))
    }

    pub fn next_expiry(&self) -> Option<Timestamp> {
        self.expiries.first_key().map(|(expiry, _)| *expiry)
    }

    pub(super) fn add(
        &mut self,
        agent: AgentId,
        job: JobId,
        amount: Credits,
        confirmations: u64,
        is_frozen: bool,
        now: Now,
    ) {
        let tranches = self.tranches.get_or_default(agent);
        let is_first = tranches.is_empty();
        // `confirmations` drops when a spot check ends without one. That opens no tranche, which keeps the list short.
        let is_open = |last: &Tranche| last.confirmations >= confirmations && now.at < last.opened.after(TRANCHE_TIME);
        if !tranches.last().is_some_and(is_open) {
            tranches.push(Tranche {
                confirmations,
                opened: now.at,
                last: now.index,
                amount: Credits(0),
                jobs: Vec::new(),
            });
        }
        let tranche = tranches.last_mut().expect("a tranche is open");
        tranche.amount.0 += amount.0;
        tranche.last = now.index;
        // Search from the end, because consecutive results are usually for the same job.
        if tranche.jobs.len() < JOBS_MAX && !tranche.jobs.iter().rev().any(|known| *known == job) {
            tranche.jobs.push(job);
        }
        if is_first {
            self.set_frozen(agent, is_frozen);
        }
    }

    /// Stops or resumes release by expiry.
    pub(super) fn set_frozen(&mut self, agent: AgentId, is_frozen: bool) {
        if let Some(oldest) = self.of(agent).first() {
            self.expiries.set_member((oldest.expiry(), agent), !is_frozen);
        }
    }

    /// Removes the releasable tranches, and returns the last event that added to them.
    pub(super) fn release(&mut self, agent: AgentId, confirmations: u64, at: Timestamp) -> Option<EventIndex> {
        let mut tranches = self.remove(agent);
        let count = tranches.iter().take_while(|tranche| tranche.is_releasable(confirmations, at)).count();
        let last = tranches.drain(..count).map(|tranche| tranche.last).max();
        if !tranches.is_empty() {
            self.tranches.insert(agent, tranches);
            self.set_frozen(agent, false);
        }
        last
    }

    pub(super) fn forfeit(&mut self, agent: AgentId) {
        self.remove(agent);
    }

    fn remove(&mut self, agent: AgentId) -> Vec<Tranche> {
        self.set_frozen(agent, true);
        self.tranches.remove(&agent).unwrap_or_default()
    }
}
