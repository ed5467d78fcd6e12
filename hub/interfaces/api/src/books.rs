//! A provider's earnings and a project's spending, as daily totals. All amounts are credits.

use crate::csv;
use crate::readable::credits;
use forge_event::named;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// What happened to the earnings of one agent on one day.
///
/// Over all rows, `earned` less `forfeited` and `released` is what is still held, apart from the pay for results that
/// have yet to be signed. `released` less `paid` is what is payable or has been requested.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DailyEarnings {
    /// In UTC.
    #[schema(example = "2026-11-23")]
    pub day: String,
    /// Null for payouts, and for sums over several agents.
    pub agent: Option<String>,
    /// The agent's host name, unless the hub has forgotten the agent.
    pub host: Option<String>,
    /// How many shards and tasks were paid for on this day, including checks of other agents' results.
    pub results: u64,
    /// The pay for those results.
    pub earned: String,
    /// Held earnings that were lost on this day.
    pub forfeited: String,
    /// Held earnings that became payable on this day.
    pub released: String,
    /// Payouts that were confirmed on this day.
    pub paid: String,
    /// Why earnings were forfeited, or were lower than the price of the work.
    pub deductions: Vec<Deduction>,
}

impl DailyEarnings {
    /// The header row for [`DailyEarnings::csv_row`].
    pub const CSV_HEADING: &str = "day,agent,host,results,earned,forfeited,released,paid,notes\n";

    /// Formats the row as a line of CSV.
    pub fn csv_row(&self) -> String {
        let agent = self.agent.as_deref().unwrap_or_default();
        let host = self.host.as_deref().unwrap_or_default();
        let results = self.results.to_string();
        csv::line([
            &self.day,
            agent,
            host,
            &results,
            &self.earned,
            &self.forfeited,
            &self.released,
            &self.paid,
            &self.notes(),
        ])
    }

    /// Explains the deductions in words. It is empty if there are none.
    pub fn notes(&self) -> String {
        let notes = self.deductions.iter().map(|item| format!("{} {}", credits(&item.amount), item.reason.words()));
        Vec::from_iter(notes).join("; ")
    }
}

/// An amount that a provider has lost or missed.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Deduction {
    pub reason: DeductionReason,
    pub amount: String,
}

named! {
    /// Why a provider has lost or missed some pay. `wrong_result` and `refunded` make up `forfeited`, whereas `shared`
    /// and `not_signed` have already been left out of `earned`.
    #[derive(ToSchema)]
    pub enum DeductionReason {
        /// A result was found to be wrong, or an operator removed the agent as dishonest.
        WrongResult = "wrong_result",
        /// An operator returned the earnings to the client.
        Refunded = "refunded",
        /// The hub's fee did not cover a second computation, so the two agents split one payment.
        Shared = "shared",
        /// The agent did not sign its results in time.
        NotSigned = "not_signed",
        ..
    }
}

impl DeductionReason {
    /// Returns words that follow the amount.
    fn words(self) -> &'static str {
        match self {
            DeductionReason::WrongResult => "forfeited for a wrong result",
            DeductionReason::Refunded => "refunded to a client by the operator",
            DeductionReason::Shared => "less earned, to pay for checks of its results",
            DeductionReason::NotSigned => "less earned, as results were not signed in time",
            DeductionReason::Unknown => "deducted",
        }
    }
}

/// Earnings that cannot be paid out yet. All of a provider's add up to its `held` credits.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct HeldEarnings {
    /// Null for the pay that waits for signatures, which is summed over all agents.
    pub agent: Option<String>,
    pub host: Option<String>,
    pub amount: String,
    pub reason: HoldReason,
    /// When the holding period ends. Null if it has not begun, because the amount is unsigned or under review.
    pub payable_at: Option<String>,
}

impl HeldEarnings {
    /// The header row for [`HeldEarnings::csv_row`].
    pub const CSV_HEADING: &str = "agent,host,amount,reason,payable_at\n";

    /// Formats the row as a line of CSV.
    pub fn csv_row(&self) -> String {
        let agent = self.agent.as_deref().unwrap_or_default();
        let host = self.host.as_deref().unwrap_or_default();
        csv::line([agent, host, &self.amount, self.reason.name(), self.payable_at.as_deref().unwrap_or_default()])
    }

    /// Says when the amount becomes payable, in words.
    pub fn payable_when(&self) -> String {
        // A timestamp's first 16 characters are its date and its minute.
        let minute = self.payable_at.as_deref().and_then(|at| at.get(..16)).unwrap_or_default().replace('T', " ");
        match self.reason {
            HoldReason::Quarantined => format!("{minute} UTC, but not while the agent is quarantined"),
            HoldReason::UnderReview => "a holding period after the operator has ended the review".into(),
            HoldReason::Unsigned => "a holding period after its results have been signed".into(),
            HoldReason::HoldingPeriod | HoldReason::Unknown => format!("{minute} UTC"),
        }
    }
}

named! {
    /// What held earnings are waiting for.
    #[derive(ToSchema)]
    pub enum HoldReason {
        HoldingPeriod = "holding_period",
        Quarantined = "quarantined",
        UnderReview = "under_review",
        Unsigned = "unsigned",
        ..
    }
}

/// What a project spent on one day, or what one of its users spent.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Spending {
    /// In UTC. Null if the rows are by user.
    #[schema(example = "2026-11-23")]
    pub day: Option<String>,
    /// The ID of the user who submitted the jobs. Null if the rows are by day, and for refunds and keys without a user.
    pub user: Option<String>,
    pub user_name: Option<String>,
    /// What jobs were charged.
    pub charged: String,
    /// What an operator returned from the earnings of faulty agents.
    pub refunded: String,
    /// `charged` less `refunded`.
    pub spent: String,
}

impl Spending {
    /// Returns the day or the user's name.
    pub fn label(&self) -> &str {
        self.day.as_deref().or(self.user_name.as_deref()).unwrap_or(crate::usage::NO_USER)
    }

    /// Returns the header row for [`Spending::csv_row`], if the rows are `by` day or user.
    pub fn csv_heading(by: &str) -> String {
        csv::line([by, "charged", "refunded", "spent"])
    }

    /// Formats the row as a line of CSV.
    pub fn csv_row(&self) -> String {
        csv::line([self.label(), &self.charged, &self.refunded, &self.spent])
    }
}
