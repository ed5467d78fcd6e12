//! Accounts, and the entries of transfers between them.

use alloc::string::ToString;
use alloc::vec::Vec;
use core::fmt;
use core::str::FromStr;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// An account of the ledger.
///
/// # Examples
/// ```
/// use forge_event::JobId;
/// use forge_projections::ledger::Account;
///
/// assert_eq!("job:j7:escrow".parse(), Ok(Account::JobEscrow(JobId(7))));
/// assert_eq!(Account::HubFee.to_string(), "hub:fee");
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub enum Account {
    ProjectAvailable(ProjectId),
    JobEscrow(JobId),
    ProviderHeld(ProviderId),
    ProviderPayable(ProviderId),
    HubFee,
    HubRounding,
    HubVerification,
    EquityIssued,
}

impl Account {
    /// Returns whether the balance may be negative, which only the hub's own accounts and equity may.
    pub fn may_be_negative(self) -> bool {
        matches!(self, Account::HubFee | Account::HubRounding | Account::HubVerification | Account::EquityIssued)
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Account::ProjectAvailable(id) => write!(f, "project:{id}:available"),
            Account::JobEscrow(id) => write!(f, "job:{id}:escrow"),
            Account::ProviderHeld(id) => write!(f, "provider:{id}:held"),
            Account::ProviderPayable(id) => write!(f, "provider:{id}:payable"),
            Account::HubFee => f.write_str("hub:fee"),
            Account::HubRounding => f.write_str("hub:rounding"),
            Account::HubVerification => f.write_str("hub:verification"),
            Account::EquityIssued => f.write_str("equity:issued"),
        }
    }
}

impl FromStr for Account {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Account, &'static str> {
        let parse = || {
            Some(match text.split(':').collect::<Vec<_>>()[..] {
                ["project", id, "available"] => Account::ProjectAvailable(id.parse().ok()?),
                ["job", id, "escrow"] => Account::JobEscrow(id.parse().ok()?),
                ["provider", id, "held"] => Account::ProviderHeld(id.parse().ok()?),
                ["provider", id, "payable"] => Account::ProviderPayable(id.parse().ok()?),
                ["hub", "fee"] => Account::HubFee,
                ["hub", "rounding"] => Account::HubRounding,
                ["hub", "verification"] => Account::HubVerification,
                ["equity", "issued"] => Account::EquityIssued,
                _ => return None,
            })
        };
        parse().filter(|account| account.to_string() == text).ok_or("unknown account")
    }
}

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

fn nonzero(amounts: impl IntoIterator<Item = (Account, i128)>) -> Vec<Entry> {
    amounts.into_iter().filter(|(_, amount)| *amount != 0).map(|(account, amount)| Entry { account, amount }).collect()
}

fn signed(amount: u128) -> i128 {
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
    pub fn new(prices: &PricesChanged, rate: Rate, count: u64) -> Split {
        let charge = rate.of(u128::from(count));
        let [payout, fee, verification] =
            [prices.payout, prices.fee, prices.verification].map(|share| share.of(charge));
        Split { charge, payout, fee, verification }
    }

    /// Returns the part of the charge that the hub keeps.
    pub fn hub_share(&self) -> u128 {
        self.charge - self.payout
    }

    fn rounding(&self) -> u128 {
        self.hub_share() - self.fee - self.verification
    }

    /// Returns the entries that change what `payer` has paid from `self` to `after`.
    ///
    /// The hub pays for its own spot checks and reruns from [`Account::HubVerification`], and then only the payout moves.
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
