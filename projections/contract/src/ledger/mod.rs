//! The names of the ledger's accounts, and the price of a job kind.

mod price;

pub use price::Price;

use alloc::string::ToString;
use alloc::vec::Vec;
use core::fmt;
use core::str::FromStr;
use forge_event::{JobId, ProjectId, ProviderId};
use serde::{Deserialize, Serialize};

/// An account of the ledger.
///
/// # Examples
/// ```
/// use forge_event::JobId;
/// use forge_contract::ledger::Account;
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
    /// Returns whether the balance may be negative. A project's balance can become negative only while the project is
    /// unlimited.
    pub fn may_be_negative(self) -> bool {
        !matches!(self, Account::JobEscrow(_) | Account::ProviderHeld(_) | Account::ProviderPayable(_))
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
        // Accept only the canonical spelling.
        parse().filter(|account| account.to_string() == text).ok_or("unknown account")
    }
}
