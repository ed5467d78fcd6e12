//! Daily totals of what providers have earned and projects have spent, from which their statements are made.
//!
//! Balances say how much someone has, but not why. The log says why, but a busy day has millions of payments, and old
//! events get pruned. So the ledger adds each payment to a row of daily totals as it happens. A statement then costs
//! the same however many jobs have run, and outlives both the jobs and their events. No row names a job.
//!
//! A project has one row for each day and user. A provider has one for each day and agent, and one for each day that
//! belongs to no agent, which has its payouts. Agents can come and go by the thousand, so a provider keeps only its
//! newest [`AGENT_ROWS_MAX`] rows of agents. An older one is added to its day's row without an agent, which loses the
//! detail and keeps the sums.
//!
//! # Invariants
//!
//! * A project's rows add up to what it has been issued, less what it still has.
//! * A provider's rows add up to its balances, apart from the pay for results that have yet to be signed.
//! * Both hold only for what has happened since cluster format 4, which introduced these rows.

use crate::collections::CowMap;
use crate::digest::impl_root;
use core::ops::AddAssign;
use forge_event::{AgentId, ProjectId, ProviderId, Timestamp, UserId};
use serde::{Deserialize, Serialize};

/// Maximum number of daily totals by agent that are kept for one provider. Older ones are merged into the provider's
/// total for their day.
const AGENT_ROWS_MAX: u32 = if cfg!(test) { 3 } else { 5_000 };
const DAY_MS: u64 = 86_400_000;

/// A day in UTC, counted from 1970.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug, Default)]
pub struct Day(pub u64);

impl Day {
    /// Returns the day that contains a time.
    pub fn of(at: Timestamp) -> Day {
        Day(at.0 / DAY_MS)
    }

    /// Returns the midnight with which the day begins.
    pub fn start(self) -> Timestamp {
        Timestamp(self.0.saturating_mul(DAY_MS))
    }
}

/// What has happened to a provider's earnings in some period. All amounts are in micro-credits.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct EarningsSums {
    /// How many results were paid for. That includes checks of other agents' results, and stopped attempts at tasks.
    pub result_count: u64,
    /// The pay for signed results, minus the amount in `shared`.
    pub earned: i128,
    /// The pay that was given up to pay other agents for recomputing results.
    pub shared: i128,
    /// The pay that was missed because results were not signed in time. It is no part of `earned`.
    pub not_signed: i128,
    /// Earnings that were forfeited during their holding period, because an agent was found to have returned wrong
    /// results.
    pub lost_by_verdict: i128,
    /// Earnings that an operator has returned to a project during their holding period.
    pub refunded: i128,
    /// Earnings whose holding period has ended, so that the provider can request their payout.
    pub released: i128,
    pub paid: i128,
}

impl EarningsSums {
    /// Returns the held earnings that were lost, for whatever reason.
    pub fn forfeited(&self) -> i128 {
        self.lost_by_verdict + self.refunded
    }
}

impl AddAssign for EarningsSums {
    fn add_assign(&mut self, other: EarningsSums) {
        self.result_count += other.result_count;
        self.earned += other.earned;
        self.shared += other.shared;
        self.not_signed += other.not_signed;
        self.lost_by_verdict += other.lost_by_verdict;
        self.refunded += other.refunded;
        self.released += other.released;
        self.paid += other.paid;
    }
}

/// What a project has spent in some period, in micro-credits.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct SpendingSums {
    /// What its jobs have been charged.
    pub charged: i128,
    /// The credits that an operator has refunded to the project from agents' earnings. Such refunds are not attributed
    /// to any job or user.
    pub refunded: i128,
}

impl AddAssign for SpendingSums {
    fn add_assign(&mut self, other: SpendingSums) {
        self.charged += other.charged;
        self.refunded += other.refunded;
    }
}

/// The daily totals of all providers and projects.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Books {
    /// What each of a provider's agents has earned, in one row for each day and agent.
    of_agents: CowMap<(ProviderId, (Day, AgentId)), EarningsSums>,
    /// How many rows, each for one day and agent, a provider has in `of_agents`. That is at most [`AGENT_ROWS_MAX`].
    agent_row_counts: CowMap<ProviderId, u32>,
    /// A provider's amounts that belong to no agent, by day: its payouts, and the sums of its oldest rows of agents.
    without_agent: CowMap<(ProviderId, Day), EarningsSums>,
    /// What each project has spent, by day and user. The user is `None` for refunds, and for API keys that belong to no
    /// user.
    spending: CowMap<(ProjectId, (Day, Option<UserId>)), SpendingSums>,
}

impl_root!(Books { of_agents, agent_row_counts, without_agent, spending });

impl Books {
    /// Returns a provider's daily totals of earnings: first those of individual agents, and then those that belong to
    /// no agent, each group oldest first.
    pub fn earnings(&self, provider: ProviderId) -> impl Iterator<Item = (Day, Option<AgentId>, EarningsSums)> {
        let of_agents = self.of_agents.of(provider).map(|((day, agent), sums)| (*day, Some(*agent), *sums));
        let without_agent = self.without_agent.of(provider).map(|(day, sums)| (*day, None, *sums));
        of_agents.chain(without_agent)
    }

    /// Returns a project's spending by day and user, oldest first.
    pub fn spending(&self, project: ProjectId) -> impl Iterator<Item = (Day, Option<UserId>, SpendingSums)> {
        self.spending.of(project).map(|((day, user), sums)| (*day, *user, *sums))
    }

    pub(super) fn add_to_agent(&mut self, provider: ProviderId, agent: AgentId, at: Timestamp, sums: EarningsSums) {
        if sums == EarningsSums::default() {
            return;
        }
        let key = (provider, (Day::of(at), agent));
        if let Some(row) = self.of_agents.get_mut(&key) {
            *row += sums;
            return;
        }
        self.of_agents.insert(key, sums);
        let row_count = self.agent_row_counts.get_or_default(provider);
        if *row_count < AGENT_ROWS_MAX {
            *row_count += 1;
        } else {
            self.merge_oldest_agent_row(provider);
        }
    }

    fn merge_oldest_agent_row(&mut self, provider: ProviderId) {
        let (&(day, agent), &sums) = self.of_agents.of(provider).next().expect("the provider has too many rows");
        self.of_agents.remove(&(provider, (day, agent)));
        *self.without_agent.get_or_default((provider, day)) += sums;
    }

    pub(super) fn add_to_provider(&mut self, provider: ProviderId, at: Timestamp, sums: EarningsSums) {
        *self.without_agent.get_or_default((provider, Day::of(at))) += sums;
    }

    pub(crate) fn add_spending(&mut self, project: ProjectId, user: Option<UserId>, at: Timestamp, sums: SpendingSums) {
        if sums != SpendingSums::default() {
            *self.spending.get_or_default((project, (Day::of(at), user))) += sums;
        }
    }

    pub(super) fn remove_project(&mut self, project: ProjectId) {
        self.spending.take_of(project);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    #[test]
    fn oldest_rows_lose_their_agent_and_keep_their_amounts() {
        let mut books = Books::default();
        let provider = ProviderId(1);
        for (day, agent, earned) in [(1, 7, 1), (1, 8, 10), (2, 7, 100), (2, 7, 100), (2, 8, 1000), (3, 7, 10_000)] {
            let sums = EarningsSums { earned, ..EarningsSums::default() };
            books.add_to_agent(provider, AgentId(agent), Day(day).start(), sums);
        }
        let rows = books.earnings(provider).map(|(day, agent, sums)| (day.0, agent.map(|id| id.0), sums.earned));
        assert_eq!(Vec::from_iter(rows), [(2, Some(7), 200), (2, Some(8), 1000), (3, Some(7), 10_000), (1, None, 11)]);
    }
}
