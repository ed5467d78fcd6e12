//! The holdback: earnings that an agent has been paid, but can still forfeit.
//!
//! A result is paid for when it is accepted, but spot checks come later and cover only a sample. If earnings were
//! payable at once, a dishonest agent could cash out before it was caught. Waiting until each result has been checked
//! does not work either, because most results never are. Earnings are therefore *held* until two further spot checks
//! have confirmed the agent's work, or until they have gone unchallenged for one to two days.
//!
//! Only *independent* confirmations count: those by an anchor or, in a cluster without anchors, by an agent of another
//! provider. Otherwise two agents of one provider could release each other's earnings.
//!
//! When an agent signs results, their pay is added to a [`Tranche`], a group of earnings that are released together. A
//! tranche has a *baseline*: the agent's number of independent confirmations, plus its results that were already being
//! checked, when the tranche opened. Checks that were under way concern earlier work, and must not release this pay.
//! New pay joins the newest tranche, unless that tranche is 24 hours old or has a lower baseline than a new one would.
//! A tranche is released when the confirmations reach its baseline plus 2, or 48 hours after it opened. Tranches are
//! released oldest first, so a tranche also waits for those before it.
//!
//! # Example
//!
//! Agent A has 5 independent confirmations, and one of its results is being checked.
//!
//! 1. At hour 0, A signs results that earn 3 credits. They open the first tranche, with a baseline of 5 + 1 = 6.
//! 2. The check confirms A's result. At hour 1, A earns 2 credits, which join the first tranche, because 6 + 0 = 6.
//! 3. Another check starts. At hour 2, A earns 4 credits, which open a second tranche with a baseline of 6 + 1 = 7.
//! 4. A's eighth confirmation releases the first tranche, so 5 credits become payable to A's provider.
//! 5. The second tranche is released by A's ninth confirmation, or at hour 50. If A is proven wrong before then, A
//!    forfeits these 4 credits, and its provider keeps the 5.
//!
//! # Exceptions
//!
//! * While an agent is quarantined, its holdback is *frozen*: neither confirmations nor time release anything. The
//!   tranches keep ageing, so overdue ones are released as soon as the quarantine ends.
//! * If an agent reports far more time for a task than other agents needed, all of its held earnings from that project
//!   move into a [`Review`], and so does whatever it earns there later. An operator decides how much to refund. The
//!   rest is held again as if it had just been earned. Earnings under review can still be forfeited.
//! * When only part of an agent's earnings from a project is taken away, the newest tranches lose theirs first.
//! * When the hub forgets an agent that has long been offline, all of the agent's tranches are released.
//!
//! # Invariants
//!
//! * Every held amount is recorded with the project that paid it, so that a forfeit or a refund goes to that project's
//!   verification budget or balance.
//! * While a review is open, the agent's tranches contain no earnings from that project.
//! * The expiry index lists exactly the agents that have tranches and are not frozen, each by its oldest tranche.

use crate::cluster::Now;
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use forge_event::{AgentId, Credits, DurationMs, Elapsed, EventIndex, ProjectId, ShardId};
use serde::{Deserialize, Serialize};

/// Independent confirmations of later results that release a tranche.
const CONFIRMATIONS_MIN: u64 = 2;
/// A tranche collects earnings for at most this long, and is released at the latest this long after it closes.
const TRANCHE_TIME: DurationMs = DurationMs(86_400_000);

/// What an agent earned between two independent confirmations, within one day.
#[derive(Clone, Serialize, Deserialize, Debug)]
struct Tranche {
    /// The baseline for releasing these earnings: how many of the agent's results had been independently confirmed, or
    /// were being checked, when the tranche opened. Only confirmations beyond this number count.
    confirmations: u64,
    opened: Elapsed,
    /// The event that signed the tranche's last result.
    last: EventIndex,
    /// The held earnings, by the project that paid them.
    amounts: BTreeMap<ProjectId, Credits>,
}

impl Tranche {
    /// Returns when the tranche is released at the latest: it is open for one period, and held for another.
    fn expiry(&self) -> Elapsed {
        self.opened.after(TRANCHE_TIME).after(TRANCHE_TIME)
    }

    fn is_releasable(&self, confirmations: u64, at: Elapsed) -> bool {
        confirmations >= self.confirmations + CONFIRMATIONS_MIN || at >= self.expiry()
    }
}

/// All that is held of an agent's earnings from one project, after it has reported far too much time for a task.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Review {
    pub amount: Credits,
    /// The task that opened the review, the agent's time for it, and that of the fastest correct copy.
    pub task: ShardId,
    pub ran: DurationMs,
    #[serde(rename = "copy_ran")]
    pub verifier_ran: DurationMs,
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Holdback {
    /// Each agent's tranches of held earnings, oldest first. No list is empty.
    tranches: CowMap<AgentId, Vec<Tranche>>,
    /// Agents by the expiry of their oldest tranche, except frozen ones.
    expiries: CowSet<(Elapsed, AgentId)>,
    /// While a review is open, the agent's tranches have nothing from that project.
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

    /// Moves an agent's earnings from a project out of its tranches, unless they are under review already.
    pub fn open_review(&mut self, agent: AgentId, project: ProjectId, review: Review) {
        if !self.reviews.contains(&(agent, project)) {
            self.take(agent, project, review.amount);
            self.reviews.insert((agent, project), review);
        }
    }

    /// Holds the earnings of a review as if they had just been made.
    pub fn close_review(&mut self, agent: AgentId, project: ProjectId, confirmations: u64, is_frozen: bool, now: Now) {
        let review = self.reviews.remove(&(agent, project)).expect("admitted with this review");
        self.add(agent, project, review.amount, confirmations, is_frozen, now);
    }

    /// Returns the amount that can be released now, or `None` if no tranche can.
    pub fn releasable(&self, agent: AgentId, confirmations: u64, at: Elapsed) -> Option<Credits> {
        let releasable = self.of(agent).iter().take_while(|tranche| tranche.is_releasable(confirmations, at));
        releasable.flat_map(|tranche| tranche.amounts.values().copied()).reduce(|sum, amount| Credits(sum.0 + amount.0))
    }

    /// Returns the agents whose oldest tranche has expired.
    pub fn expired(&self, at: Elapsed) -> impl Iterator<Item = AgentId> {
        self.expiries.iter().take_while(move |(expiry, _)| *expiry <= at).map(|(_, agent)| *agent)
    }

    /// Returns when the next holdback period ends.
    pub fn next_expiry(&self) -> Option<Elapsed> {
        self.expiries.first().map(|(expiry, _)| *expiry)
    }

    /// Holds back an amount that an agent has earned from a project. Amounts that are released together form a tranche.
    ///
    /// `confirmations` is the baseline that a new tranche would get; see [`Tranche::confirmations`]. `is_frozen` says
    /// whether the agent's holdback is frozen.
    pub(super) fn add(
        &mut self,
        agent: AgentId,
        project: ProjectId,
        amount: Credits,
        confirmations: u64,
        is_frozen: bool,
        now: Now,
    ) {
        // While a review is open, new earnings from the project join it instead of a tranche.
        if let Some(review) = self.reviews.get_mut(&(agent, project)) {
            review.amount.0 += amount.0;
            return;
        }
        let tranches = self.tranches.get_or_default(agent);
        let is_first_tranche = tranches.is_empty();
        // Add to the newest tranche unless it is too old or `confirmations` has risen since it opened. That number can
        // also fall, when a spot check ends unconfirmed. A fall opens no tranche, which keeps the list short.
        let is_open =
            |last: &Tranche| last.confirmations >= confirmations && now.elapsed < last.opened.after(TRANCHE_TIME);
        if !tranches.last().is_some_and(is_open) {
            tranches.push(Tranche { confirmations, opened: now.elapsed, last: now.index, amounts: BTreeMap::new() });
        }
        let tranche = tranches.last_mut().expect("a tranche is open");
        tranche.amounts.entry(project).or_default().0 += amount.0;
        tranche.last = now.index;
        // The expiry index lists an agent by its oldest tranche, so only a first tranche needs an entry. `set_frozen`
        // adds that entry unless the holdback is frozen.
        if is_first_tranche {
            self.set_frozen(agent, is_frozen);
        }
    }

    /// Stops or resumes the release of an agent's held earnings when their holding period expires.
    pub(super) fn set_frozen(&mut self, agent: AgentId, is_frozen: bool) {
        if let Some(oldest) = self.of(agent).first() {
            self.expiries.set_member((oldest.expiry(), agent), !is_frozen);
        }
    }

    /// Removes the releasable tranches, and returns the last event that added to them.
    pub(super) fn release(&mut self, agent: AgentId, confirmations: u64, at: Elapsed) -> Option<EventIndex> {
        let mut tranches = self.remove(agent);
        let releasable_count = tranches.iter().take_while(|tranche| tranche.is_releasable(confirmations, at)).count();
        let last_event = tranches.drain(..releasable_count).map(|tranche| tranche.last).max();
        self.insert(agent, tranches);
        last_event
    }

    /// Takes away some of what an agent has earned from a project, newest first. A review ends if nothing is left.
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

    /// Stores an agent's tranches, which are not frozen.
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
