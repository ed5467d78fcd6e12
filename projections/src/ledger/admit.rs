//! Admission of facts about prices, credits and payouts.
//!
//! A *fact* is an event that reports something from outside, and admission checks it before it enters the log. A *price
//! table* has a rate for each kind of job, and the fractions of each charge that go to the provider (`payout`) and to
//! the hub (`fee` and `verification`). A provider's earnings are *held* at first, and later become *payable*. A
//! `Payout` is a provider's request for payable credits, which an operator *settles* by paying or returning it.

use super::{Account, Ledger, Payout, Settlement};
use crate::adapter::Adapters;
use crate::rejection::{Admitted, Rejection, check_name, ensure};
use alloc::format;
use forge_event::limits::NAME_BYTES_MAX;
use forge_event::unit::{CREDITS_MAX, signed};
use forge_event::{CreditRevoked, Credits, Event, PayoutRequested, PricesChanged, Rate, TransferId};

impl Ledger {
    /// Checks a fact about prices, credits or payouts. The caller checks that its project or provider exists.
    pub(crate) fn admit(&self, event: &Event, adapters: &dyn Adapters) -> Admitted {
        match event {
            Event::PricesChanged(e) => self.admit_prices(e, adapters),
            Event::CreditIssued(e) => check_transfer(e.amount, &e.reference),
            Event::CreditRevoked(e) => self.admit_revocation(e),
            Event::PayoutRequested(e) => self.admit_payout(e),
            Event::PayoutConfirmed(e) => {
                check_name("/reference", &e.reference)?;
                self.require_payout(e.payout, |payout| (payout.provider, payout.amount) == (e.provider, e.amount))
            }
            Event::PayoutReturned(e) => {
                check_name("/reason", &e.reason)?;
                self.require_payout(e.payout, |payout| payout.provider == e.provider)
            }
            other => unreachable!("{} is not a fact about the ledger", other.name()),
        }
    }

    /// Checks that a price table is the next version, lists known kinds, and shares out no more than the whole charge.
    fn admit_prices(&self, e: &PricesChanged, adapters: &dyn Adapters) -> Admitted {
        let next_version = self.prices().map_or(1, |table| table.version + 1);
        ensure(e.version == next_version, || {
            Rejection::invalid_transition("set the prices", "another request has just changed them; try again")
        })?;
        let is_valid = |rate: &Rate| rate.den > 0 && rate.num < 1 << 27 && rate.den < 1 << 27;
        let are_known = e.prices.iter().all(|(kind, rate)| adapters.newest(kind).is_some() && is_valid(rate));
        ensure(are_known && e.prices.is_sorted_by(|a, b| a.0 < b.0), || {
            let detail = "must list known kinds of job once each, and each price must have a numerator and denominator \
                below 2^27";
            Rejection::out_of_range("/prices", detail)
        })?;
        let shares = [e.payout, e.fee, e.verification];
        // Add the fractions up as shares of an amount so large that rounding does not matter.
        let whole = 1 << 100;
        ensure(shares.iter().all(is_valid) && shares.iter().map(|share| share.of(whole)).sum::<u128>() <= whole, || {
            Rejection::out_of_range("/payout", "payout, fee and verification must add up to at most 1")
        })
    }

    /// Checks that the project has the credits that an operator wants to take back.
    fn admit_revocation(&self, e: &CreditRevoked) -> Admitted {
        check_transfer(e.amount, &e.reference)?;
        let available = self.available(e.project);
        ensure(e.amount <= available, || {
            let mut detail = format!("project {} has only {available} credits available", e.project);
            if let reserved @ Credits(1..) = self.escrow(e.project) {
                detail += &format!("; another {reserved} are reserved until its active jobs finish or are cancelled");
            }
            Rejection::out_of_range("/amount", detail)
        })
    }

    /// Checks that a provider has the amount that it requests, and no other pending payout.
    fn admit_payout(&self, e: &PayoutRequested) -> Admitted {
        let payable = self.payable(e.provider);
        ensure(e.amount.0 > 0 && e.amount <= payable, || {
            let mut detail = format!("provider {} can request up to {payable} credits", e.provider);
            if let held @ 1.. = self.balance(Account::ProviderHeld(e.provider)) {
                detail += &format!("; another {} are still held back and become payable later", signed(held));
            }
            Rejection::out_of_range("/amount", detail)
        })?;
        let Some((pending, _)) = self.pending_payout(e.provider) else { return Ok(()) };
        let reason =
            format!("payout {pending} of provider {} is still waiting for an operator to pay or return it", e.provider);
        Err(Rejection::invalid_transition("request another payout", reason))
    }

    /// Checks that a payout exists, satisfies `matches` and has not been settled.
    fn require_payout(&self, id: TransferId, matches: impl Fn(&Payout) -> bool) -> Admitted {
        let payout = self.payout(id).filter(|payout| matches(payout)).ok_or_else(|| Rejection::not_found(id))?;
        let reason = match &payout.settled {
            None => return Ok(()),
            Some((_, Settlement::Paid { reference })) => format!("it was already paid, with reference `{reference}`"),
            Some((_, Settlement::Returned { .. })) => "it was already returned".into(),
        };
        Err(Rejection::invalid_transition("settle the payout", reason))
    }
}

fn check_transfer(amount: Credits, reference: &str) -> Admitted {
    ensure(amount.0 > 0 && amount <= CREDITS_MAX, || {
        Rejection::out_of_range("/amount", "must be positive and at most 2^100 micro-credits")
    })?;
    ensure(reference.len() <= NAME_BYTES_MAX, || {
        Rejection::out_of_range("/reference", "must be at most 255 bytes long")
    })
}
