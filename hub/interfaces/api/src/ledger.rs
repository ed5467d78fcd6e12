//! Account balances, statements and payouts.

use crate::csv;
use forge_event::named;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use forge_contract::ledger::Account;

/// The balance of one account.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct AccountBalance {
    #[schema(example = "project:p3:available")]
    pub account: String,
    #[schema(example = "979.000000")]
    pub balance: String,
}

/// The effect of one event on an account.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct LedgerEntry {
    /// Log index of the event.
    pub index: u64,
    pub at: String,
    #[schema(example = "credit.reserved")]
    pub r#type: String,
    /// Negative if credits left the account.
    #[schema(example = "-12.500000")]
    pub amount: String,
    /// Balance after the entry.
    pub balance: String,
    pub job: Option<String>,
    /// The reference that the operator supplied when issuing, revoking or paying out credits.
    pub reference: Option<String>,
}

impl LedgerEntry {
    /// The header row for [`LedgerEntry::csv_row`].
    pub const CSV_HEADING: &str = "time,index,type,job,reference,amount,balance\n";

    /// Formats the entry as a line of CSV.
    pub fn csv_row(&self) -> String {
        let job = self.job.as_deref().unwrap_or_default();
        let reference = self.reference.as_deref().unwrap_or_default();
        csv::line([&self.at, &self.index.to_string(), &self.r#type, job, reference, &self.amount, &self.balance])
    }
}

/// An account statement. The opening balance plus all entries equals the closing balance.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Statement {
    #[schema(example = "project:p3:available")]
    pub account: String,
    pub opening: String,
    pub closing: String,
    /// The account's entries, oldest first.
    pub entries: Vec<LedgerEntry>,
    /// The token for the next page, which has the entries before these. That page's closing balance is this page's
    /// opening balance. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
    /// Index of the last event that this data reflects.
    pub as_of_index: u64,
}

impl Statement {
    /// Formats the entries as CSV with a header row.
    pub fn csv(&self) -> String {
        LedgerEntry::CSV_HEADING.to_owned() + &String::from_iter(self.entries.iter().map(LedgerEntry::csv_row))
    }
}

/// Credits issued to a project, or revoked from it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Transfer {
    #[schema(example = "t9")]
    pub transfer: String,
    pub project: String,
    pub amount: String,
    pub reference: String,
}

/// A payout requested by a provider.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Payout {
    #[schema(example = "t1900")]
    pub id: String,
    pub provider: String,
    pub amount: String,
    pub state: PayoutState,
    pub requested_at: String,
    /// When the operator paid or declined the payout. Null while it is pending.
    pub settled_at: Option<String>,
    /// The operator's reference for the payment. Null unless the payout was paid.
    pub reference: Option<String>,
    /// Why the operator declined the payout. Null unless it was returned.
    pub reason: Option<String>,
}

named! {
    /// Whether and how a payout was settled.
    #[derive(ToSchema)]
    pub enum PayoutState {
        Pending = "pending",
        Paid = "paid",
        Returned = "returned",
        ..
    }
}
