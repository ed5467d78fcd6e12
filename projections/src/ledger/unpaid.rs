//! What the current batch has yet to pay: accepted results, and refunds.

use super::Ledger;
use alloc::vec::Vec;
use forge_event::{AgentId, CreditAccrued, Credits, EventIndex, JobId, PaidResults, ProjectId, Purpose, Rate};

/// Accepted results that have to be paid for.
#[derive(Clone, Debug)]
pub(crate) struct UnpaidResults {
    pub job: JobId,
    pub results: PaidResults,
    pub purpose: Purpose,
    /// The charge per result. Tasks differ in cost, so for them it is the total charge divided by their number.
    pub rate: Rate,
    /// For spot checks and reruns, the agents that were paid for first computing the same shards, with at most one
    /// entry per result. They may have to give up part of their pay to fund this work.
    pub partners: Vec<AgentId>,
    /// The `result.accepted` event.
    pub cause: EventIndex,
}

/// An operator's request to refund an agent's earnings that are still held back to the projects that paid them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Refund {
    pub agent: AgentId,
    /// Limits the refund to this amount for this one project. With `None`, all of the agent's held earnings are
    /// refunded.
    pub only: Option<(ProjectId, Credits)>,
    pub cause: EventIndex,
}

impl Ledger {
    pub(crate) fn request_refund(&mut self, refund: Refund) {
        self.refunds.push(refund);
    }

    /// Returns this batch's requests for refunds, in order.
    pub(crate) fn refunds(&self) -> &[Refund] {
        &self.refunds
    }

    pub(crate) fn clear_pending_work(&mut self) {
        self.unpaid.clear();
        self.refunds.clear();
    }

    pub(crate) fn assert_settled(&self) {
        assert!(self.unpaid.is_empty(), "an accepted result must be paid in the same batch");
    }

    pub(crate) fn bill(&mut self, results: UnpaidResults) {
        self.unpaid.push_back(results);
    }

    /// Returns the accepted results that the current event batch has yet to pay for, oldest first.
    pub(crate) fn unpaid(&self) -> impl Iterator<Item = &UnpaidResults> {
        self.unpaid.iter()
    }

    /// Records that the payment `e` covers the results `paid`, so that they are no longer unpaid. Returns the event
    /// that accepted those results.
    pub(crate) fn mark_paid(&mut self, e: &CreditAccrued, paid: &PaidResults) -> EventIndex {
        let index =
            self.unpaid().position(|unpaid| (unpaid.job, unpaid.purpose, &unpaid.results) == (e.job, e.purpose, paid));
        index.and_then(|index| self.unpaid.remove(index)).expect("only accepted results are paid for").cause
    }
}
