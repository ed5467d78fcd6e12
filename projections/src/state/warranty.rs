//! Earnings that an agent's provider can still lose, and payouts that it asked for.
//!
//! An agent's results are paid when they are accepted, but some of them are computed again only later. So earnings stay back until two
//! later results of the agent were confirmed, or until nobody contradicted it for a day.

use crate::cow::CowMap;
use crate::digest::digest_of;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// Later results of an agent that must be confirmed before its earnings are safe.
const VOUCHED_MIN: u64 = 2;
/// The earnings of so long a time are kept as one lot, which becomes safe so long after its last moment.
const LOT_TIME: DurationMs = DurationMs(86_400_000);
/// Jobs of one lot that are recalled if the agent loses the lot. More are forgotten.
const JOBS_MAX: usize = 1024;

/// What an agent earned between two results that others vouched for, and within a day.
#[derive(Clone, Serialize, Deserialize, Debug)]
struct Lot {
    /// Results of the agent that others had vouched for when the lot began, and those that were being checked.
    vouched_count: u64,
    began: Timestamp,
    /// The event that sealed its last result.
    last: EventIndex,
    amount: Credits,
    /// The jobs in which the agent earned it, at most [`JOBS_MAX`].
    jobs: Vec<JobId>,
}

impl Lot {
    fn ends(&self) -> Timestamp {
        self.began.after(LOT_TIME).after(LOT_TIME)
    }

    fn is_safe(&self, vouched_count: u64, now: Timestamp) -> bool {
        vouched_count >= self.vouched_count + VOUCHED_MIN || now >= self.ends()
    }
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Payout {
    pub provider: ProviderId,
    pub amount: Credits,
    pub requested_at: Timestamp,
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Warranties {
    /// Oldest first. Agents without such earnings have none.
    lots: CowMap<AgentId, Vec<Lot>>,
    /// Agents by the end of their oldest lot.
    ends: CowMap<(Timestamp, AgentId), ()>,
    /// Payouts that an operator has not decided on yet.
    pub payouts: CowMap<TransferId, Payout>,
}

impl Warranties {
    pub(crate) fn is_empty(&self) -> bool {
        self.lots.is_empty() && self.payouts.is_empty()
    }

    /// Adds what an agent with `vouched_count` results that others vouched for earned in a job by those that event `sealed` signed.
    pub(crate) fn add(
        &mut self,
        (agent, job): (AgentId, JobId),
        vouched_count: u64,
        (now, sealed): (Timestamp, EventIndex),
        amount: Credits,
        is_frozen: bool,
    ) {
        if !self.lots.contains(&agent) {
            self.lots.insert(agent, Vec::new());
            if !is_frozen {
                self.ends.insert((now.after(LOT_TIME).after(LOT_TIME), agent), ());
            }
        }
        let lots = self.lots.get_mut(&agent).expect("inserted above");
        // The number falls when a check ends. Without a new lot for that, an agent has few.
        let is_open = |last: &Lot| last.vouched_count >= vouched_count && now < last.began.after(LOT_TIME);
        if !lots.last().is_some_and(is_open) {
            lots.push(Lot { vouched_count, began: now, last: sealed, amount: Credits(0), jobs: Vec::new() });
        }
        let lot = lots.last_mut().expect("pushed above");
        lot.amount.0 += amount.0;
        lot.last = sealed;
        // Results of one job mostly follow one another.
        if lot.jobs.last() != Some(&job) && lot.jobs.len() < JOBS_MAX && !lot.jobs.contains(&job) {
            lot.jobs.push(job);
        }
    }

    /// An agent's earnings do not become safe while it is under suspicion.
    pub(crate) fn freeze(&mut self, agent: AgentId) {
        if let Some(lot) = self.lots.get(&agent).and_then(|lots| lots.first()) {
            self.ends.remove(&(lot.ends(), agent));
        }
    }

    pub(crate) fn thaw(&mut self, agent: AgentId) {
        if let Some(lot) = self.lots.get(&agent).and_then(|lots| lots.first()) {
            self.ends.insert((lot.ends(), agent), ());
        }
    }

    /// Jobs with results of an agent that were not confirmed by two later ones.
    pub(crate) fn jobs_of(&self, agent: AgentId) -> BTreeSet<JobId> {
        self.lots.get(&agent).into_iter().flatten().flat_map(|lot| lot.jobs.iter().copied()).collect()
    }

    /// Earnings that are safe now; `None` if there are none.
    pub(crate) fn safe(&self, agent: AgentId, vouched_count: u64, now: Timestamp) -> Option<Credits> {
        let safe = self.lots.get(&agent)?.iter().take_while(|lot| lot.is_safe(vouched_count, now));
        safe.map(|lot| lot.amount).reduce(|sum, amount| Credits(sum.0 + amount.0))
    }

    /// Removes what is safe; gives the last event that earned it.
    pub(crate) fn remove_safe(&mut self, agent: AgentId, vouched_count: u64, now: Timestamp) -> Option<EventIndex> {
        let mut last = None;
        self.change(agent, |lots| {
            let safe = lots.iter().take_while(|lot| lot.is_safe(vouched_count, now)).count();
            last = lots.drain(..safe).map(|lot| lot.last).max();
        });
        last
    }

    /// All earnings that the agent can lose.
    pub(crate) fn open(&self, agent: AgentId) -> Credits {
        Credits(self.lots.get(&agent).into_iter().flatten().map(|lot| lot.amount.0).sum())
    }

    pub(crate) fn remove_all(&mut self, agent: AgentId) {
        self.change(agent, Vec::clear);
    }

    fn change(&mut self, agent: AgentId, change: impl FnOnce(&mut Vec<Lot>)) {
        let Some(lots) = self.lots.get_mut(&agent) else { return };
        let before = lots.first().map(Lot::ends);
        change(lots);
        let after = lots.first().map(Lot::ends);
        if after.is_none() {
            self.lots.remove(&agent);
        }
        if before != after {
            if let Some(end) = before {
                self.ends.remove(&(end, agent));
            }
            if let Some(end) = after {
                self.ends.insert((end, agent), ());
            }
        }
    }

    /// Agents whose oldest lot ended because of time.
    pub(crate) fn ended(&self, now: Timestamp) -> impl Iterator<Item = AgentId> {
        self.ends.iter().take_while(move |((end, _), ())| *end <= now).map(|((_, agent), ())| *agent)
    }

    pub(crate) fn next_end(&self) -> Option<Timestamp> {
        self.ends.first().map(|((end, _), ())| *end)
    }

    /// What a provider asked for and was not paid yet.
    pub fn requested_by(&self, provider: ProviderId) -> Credits {
        Credits(self.payouts.iter().filter(|(_, payout)| payout.provider == provider).map(|(_, p)| p.amount.0).sum())
    }

    pub(crate) fn root(&mut self) -> Digest {
        digest_of(&[self.lots.root(), self.ends.root(), self.payouts.root()])
    }
}
