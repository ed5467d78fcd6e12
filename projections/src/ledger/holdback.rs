//! The holdback: earnings that an agent has been paid, but can still forfeit.
//!
//! A result is paid for when it is accepted, but spot checks come later and cover only a sample. If earnings were
//! payable at once, a dishonest agent could cash out before it was caught. Waiting until each result has been checked
//! does not work either, because most results never are. So what an agent earns on one day is *held* for a number of
//! days that the operator sets, and becomes payable at midnight UTC.
//!
//! When an agent signs results, their pay is added to a [`Tranche`], which has the earnings that are due on one date.
//! That date is turned into elapsed time at once, so that a jump of the wall clock releases nothing early, and a later
//! change of the setting does not move a date that the provider has already seen.
//!
//! # Example
//!
//! The holding period is three days.
//!
//! 1. On Monday, agent A earns 3 credits in the morning and 2 in the evening. All 5 are due when Thursday begins.
//! 2. On Tuesday, A earns 4 credits, which are due when Friday begins.
//! 3. On Thursday, the first 5 credits become payable to A's provider. If A is proven wrong later that day, it forfeits
//!    the other 4, and its provider keeps the 5.
//!
//! # Exceptions
//!
//! * While an agent is quarantined, its holdback is *frozen*, and nothing is released. Overdue tranches are released as
//!   soon as the quarantine ends.
//! * If an agent reports far more time for a task than other agents needed, all of its held earnings from that project
//!   move into a [`Review`], and so does whatever it earns there later. An operator decides how much to refund. The
//!   rest is held again as if it had just been earned. Earnings under review can still be forfeited.
//! * When only part of an agent's earnings from a project is taken away, the newest tranches lose theirs first.
//! * When the hub forgets an agent that has long been offline, all of the agent's tranches are released. It waits
//!   until they are due, except for earnings from unlimited projects.
//!
//! # Invariants
//!
//! * Every held amount is recorded with the project that paid it, so that a forfeit or a refund goes to that project's
//!   verification budget or balance.
//! * While a review is open, the agent's tranches contain no earnings from that project.
//! * The expiry index lists exactly the agents that have tranches and are not frozen, each by its first tranche.

use super::Day;
use crate::cluster::Now;
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use forge_event::{AgentId, Credits, DurationMs, Elapsed, EventIndex, ProjectId, ShardId};
use serde::{Deserialize, Serialize};

/// New earnings are added to an existing group of held earnings (a tranche) if their due times differ by at most this
/// much, so that small corrections of the wall clock do not split one day's earnings.
const TOLERANCE: DurationMs = DurationMs(3_600_000);

/// The terms on which an agent's new earnings are held back before they become payable.
#[derive(Clone, Copy)]
pub(crate) struct HoldingTerms {
    pub days: u32,
    /// Whether the agent is quarantined, so that nothing is released.
    pub is_frozen: bool,
}

/// The part of an agent's held earnings that becomes payable at the same time, usually one day's earnings.
#[derive(Clone, Serialize, Deserialize, Debug)]
struct Tranche {
    opened: Elapsed,
    /// How long after `opened` the earnings become payable.
    #[serde(default = "longest_period_of_format_3")]
    held_for: DurationMs,
    /// The last event that added earnings to this group, normally the agent's signature of some results.
    last: EventIndex,
    /// The held earnings, by the project that paid them.
    amounts: BTreeMap<ProjectId, Credits>,
}

fn longest_period_of_format_3() -> DurationMs {
    DurationMs(2 * 86_400_000)
}

impl Tranche {
    fn expiry(&self) -> Elapsed {
        self.opened.after(self.held_for)
    }

    fn total(&self) -> Credits {
        Credits(self.amounts.values().map(|amount| amount.0).sum())
    }
}

/// An agent's held earnings from one project, set aside until an operator decides how much to refund, because the agent
/// has reported far more run time for a task than other agents needed.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Review {
    pub amount: Credits,
    /// The task that caused the review. `ran` is the run time that the agent reported for it, and `verifier_ran` is
    /// that of the fastest other agent with a correct result.
    pub task: ShardId,
    pub ran: DurationMs,
    #[serde(rename = "copy_ran")]
    pub verifier_ran: DurationMs,
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Holdback {
    /// Each agent's held earnings, in groups (tranches) by the time at which they become payable, earliest first. No
    /// list is empty.
    tranches: CowMap<AgentId, Vec<Tranche>>,
    /// The agents, by the time at which their next held earnings become payable. Agents whose earnings are frozen are
    /// left out.
    expiries: CowSet<(Elapsed, AgentId)>,
    /// The earnings that await an operator's review, by agent and project. While a review is open, `tranches` has none
    /// of that agent's earnings from that project.
    #[serde(default)]
    reviews: CowMap<(AgentId, ProjectId), Review>,
}

impl_root!(Holdback { tranches, expiries, reviews });

impl Holdback {
    fn of(&self, agent: AgentId) -> &[Tranche] {
        self.tranches.get(&agent).map_or(&[], Vec::as_slice)
    }

    /// Returns what an agent can still forfeit, by the project that paid it. No amount is zero.
    pub fn held(&self, agent: AgentId) -> BTreeMap<ProjectId, Credits> {
        let mut held: BTreeMap<ProjectId, Credits> = BTreeMap::new();
        for (project, amount) in self.of(agent).iter().flat_map(|tranche| &tranche.amounts).filter(|(_, a)| a.0 > 0) {
            held.entry(*project).or_default().0 += amount.0;
        }
        for (project, review) in self.reviews(agent).filter(|(_, review)| review.amount.0 > 0) {
            // This overwrites nothing, because the tranches have no earnings from a project that is under review.
            held.insert(project, review.amount);
        }
        held
    }

    pub(super) fn reviews(&self, agent: AgentId) -> impl Iterator<Item = (ProjectId, &Review)> {
        self.reviews.of(agent).map(|(project, review)| (*project, review))
    }

    /// Sets an agent's held earnings from a project aside for an operator's review, so that they do not become payable.
    /// Does nothing if they are under review already.
    pub fn open_review(&mut self, agent: AgentId, project: ProjectId, review: Review) {
        if !self.reviews.contains(&(agent, project)) {
            self.take(agent, project, review.amount);
            self.reviews.insert((agent, project), review);
        }
    }

    /// Ends an operator's review. The earnings that remain start a new holding period, as if they had just been earned.
    pub fn close_review(&mut self, agent: AgentId, project: ProjectId, terms: HoldingTerms, now: Now) {
        let review = self.reviews.remove(&(agent, project)).expect("admitted with this review");
        self.add(agent, project, review.amount, terms, now);
    }

    /// Returns when an agent's held earnings become payable, as pairs of a time and an amount, earliest first. Earnings
    /// under review are not included.
    pub(super) fn schedule(&self, agent: AgentId) -> impl Iterator<Item = (Elapsed, Credits)> {
        self.of(agent).iter().map(|tranche| (tranche.expiry(), tranche.total()))
    }

    /// Returns when the last of an agent's earnings from the projects that `is_included` selects are due.
    pub fn last_expiry(&self, agent: AgentId, is_included: impl Fn(ProjectId) -> bool) -> Option<Elapsed> {
        let has_earnings =
            |tranche: &&Tranche| tranche.amounts.iter().any(|(project, amount)| amount.0 > 0 && is_included(*project));
        self.of(agent).iter().rfind(has_earnings).map(Tranche::expiry)
    }

    /// Returns how much of an agent's held earnings has reached the end of its holding period by `at`, or `None` if
    /// nothing has.
    pub fn releasable(&self, agent: AgentId, at: Elapsed) -> Option<Credits> {
        let due = self.schedule(agent).take_while(|(expiry, _)| *expiry <= at);
        due.map(|(_, amount)| amount).reduce(|sum, amount| Credits(sum.0 + amount.0))
    }

    /// Returns the agents that have held earnings whose holding period has ended by `at`, unless those earnings are
    /// frozen.
    pub fn expired(&self, at: Elapsed) -> impl Iterator<Item = AgentId> {
        self.expiries.iter().take_while(move |(expiry, _)| *expiry <= at).map(|(_, agent)| *agent)
    }

    /// Returns when the next holdback period ends.
    pub fn next_expiry(&self) -> Option<Elapsed> {
        self.expiries.first().map(|(expiry, _)| *expiry)
    }

    /// Holds back an amount that an agent has earned from a project.
    pub(super) fn add(&mut self, agent: AgentId, project: ProjectId, amount: Credits, terms: HoldingTerms, now: Now) {
        // While a review is open, new earnings from the project join it instead of a tranche.
        if let Some(review) = self.reviews.get_mut(&(agent, project)) {
            review.amount.0 += amount.0;
            return;
        }
        let due_date = Day(Day::of(now.at).0 + u64::from(terms.days)).start();
        let held_for = DurationMs(due_date.0.saturating_sub(now.at.0));
        let expiry = now.elapsed.after(held_for);

        let is_due_then = |tranche: &Tranche| tranche.expiry().0.abs_diff(expiry.0) <= TOLERANCE.0;
        let position = self.of(agent).iter().rposition(is_due_then).unwrap_or_else(|| {
            let empty = Tranche { opened: now.elapsed, held_for, last: now.index, amounts: BTreeMap::new() };
            self.open(agent, empty, terms.is_frozen)
        });
        let tranche = &mut self.tranches.get_mut(&agent).expect("the agent has a tranche")[position];
        tranche.amounts.entry(project).or_default().0 += amount.0;
        tranche.last = now.index;
    }

    /// Inserts a new group of held earnings into the agent's list, which is sorted by due time, and returns its
    /// position. It is not always the last, because the holding period may have been shortened.
    fn open(&mut self, agent: AgentId, tranche: Tranche, is_frozen: bool) -> usize {
        let mut tranches = self.remove(agent);
        let position = tranches.partition_point(|other| other.expiry() < tranche.expiry());
        tranches.insert(position, tranche);
        self.insert(agent, tranches);
        self.set_frozen(agent, is_frozen);
        position
    }

    /// Stops or resumes the release of an agent's held earnings when their holding period expires.
    pub(super) fn set_frozen(&mut self, agent: AgentId, is_frozen: bool) {
        if let Some(oldest) = self.of(agent).first() {
            self.expiries.set_member((oldest.expiry(), agent), !is_frozen);
        }
    }

    /// Removes an agent's held earnings whose holding period has ended by `at`, and returns the last event that added
    /// to them.
    pub(super) fn release(&mut self, agent: AgentId, at: Elapsed) -> Option<EventIndex> {
        let mut tranches = self.remove(agent);
        let releasable_count = tranches.iter().take_while(|tranche| tranche.expiry() <= at).count();
        let last_event = tranches.drain(..releasable_count).map(|tranche| tranche.last).max();
        self.insert(agent, tranches);
        last_event
    }

    /// Takes `amount` out of the held earnings that an agent has from a project, starting with the newest. If those
    /// earnings are under an operator's review, the review ends once nothing is left.
    ///
    /// # Panics
    /// If less than `amount` is held.
    pub(super) fn take(&mut self, agent: AgentId, project: ProjectId, mut amount: Credits) {
        if let Some(review) = self.reviews.get_mut(&(agent, project)) {
            review.amount.0 = review.amount.0.checked_sub(amount.0).expect("only held earnings can be taken");
            if review.amount.0 == 0 {
                self.reviews.remove(&(agent, project));
            }
            return;
        }
        // Note whether the earnings are frozen, so that they are put back the same way. Frozen ones never expire, so
        // they are missing from the expiry index.
        let is_frozen = self.of(agent).first().is_none_or(|oldest| !self.expiries.contains(&(oldest.expiry(), agent)));
        let mut tranches = self.remove(agent);
        for held in tranches.iter_mut().rev().filter_map(|tranche| tranche.amounts.get_mut(&project)) {
            let part = held.0.min(amount.0);
            held.0 -= part;
            amount.0 -= part;
        }
        assert!(amount.0 == 0, "only held earnings can be taken");
        tranches.retain(|tranche| tranche.amounts.values().any(|held| held.0 > 0));
        self.insert(agent, tranches);
        self.set_frozen(agent, is_frozen);
    }

    /// Stores an agent's list of held earnings, and schedules their release. Earnings that should stay frozen have to
    /// be frozen again afterwards.
    fn insert(&mut self, agent: AgentId, tranches: Vec<Tranche>) {
        if !tranches.is_empty() {
            self.tranches.insert(agent, tranches);
            self.set_frozen(agent, false);
        }
    }

    fn remove(&mut self, agent: AgentId) -> Vec<Tranche> {
        // Freezing takes the agent out of the expiry index.
        self.set_frozen(agent, true);
        self.tranches.remove(&agent).unwrap_or_default()
    }
}
