//! The entries of transfers between accounts.
//!
//! A *transfer* is a list of entries that sum to zero. The *charge* is what a job pays for results. It is split into
//! the provider's *payout*, which goes to the provider's held account at first, and the hub's share: a fee, a share for
//! verification, and whatever rounding leaves over.

use alloc::vec::Vec;
use forge_event::{CreditReturned, Credits, PricesChanged, ProviderId, Rate};

pub use forge_contract::ledger::Account;

/// One entry of a transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    pub account: Account,
    /// The change of the balance, in micro-credits.
    pub amount: i128,
}

pub(super) fn transfer(from: Account, to: Account, amount: Credits) -> Vec<Entry> {
    nonzero([(from, -signed(amount.0)), (to, signed(amount.0))])
}

pub(super) fn refund(e: &CreditReturned) -> Vec<Entry> {
    nonzero([
        (Account::ProviderHeld(e.provider), -signed(e.amount.0)),
        (Account::HubVerification, -signed(e.hub_share.0)),
        (Account::ProjectAvailable(e.project), signed(e.amount.0 + e.hub_share.0)),
    ])
}

fn nonzero(amounts: impl IntoIterator<Item = (Account, i128)>) -> Vec<Entry> {
    amounts.into_iter().filter(|(_, amount)| *amount != 0).map(|(account, amount)| Entry { account, amount }).collect()
}

pub(super) fn signed(amount: u128) -> i128 {
    i128::try_from(amount).expect("admission bounds all amounts")
}

/// The charge for some results, and how it is divided. All amounts are in micro-credits.
#[derive(Clone, Copy, Default)]
pub(super) struct Split {
    pub charge: u128,
    pub payout: u128,
    fee: u128,
    verification: u128,
}

impl Split {
    /// Divides the charge for `count` results according to a price table.
    pub fn new(prices: &PricesChanged, rate: Rate, count: u64) -> Split {
        let charge = rate.of(u128::from(count));
        let [payout, fee, verification] =
            [prices.payout, prices.fee, prices.verification].map(|share| share.of(charge));
        Split { charge, payout, fee, verification }
    }

    /// Returns the part of the charge that the hub keeps, which is everything except the provider's payout.
    pub fn hub_share(&self) -> u128 {
        self.charge - self.payout
    }

    fn rounding(&self) -> u128 {
        self.hub_share() - self.fee - self.verification
    }

    /// Returns the ledger entries that change a payment by `payer` from the amounts in `self` to those in `after`.
    ///
    /// If the payer is [`Account::HubVerification`], from which the hub pays for its own spot checks and reruns, only
    /// the provider's payout is transferred.
    pub fn entries_to(self, after: Split, payer: Account, provider: ProviderId) -> Vec<Entry> {
        let change = |part: fn(&Split) -> u128| signed(part(&after)) - signed(part(&self));
        let payout = change(|split| split.payout);
        if payer == Account::HubVerification {
            return nonzero([(payer, -payout), (Account::ProviderHeld(provider), payout)]);
        }
        nonzero([
            (payer, -change(|split| split.charge)),
            (Account::ProviderHeld(provider), payout),
            (Account::HubFee, change(|split| split.fee)),
            (Account::HubVerification, change(|split| split.verification)),
            (Account::HubRounding, change(Split::rounding)),
        ])
    }
}
