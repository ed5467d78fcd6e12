//! A provider's earnings and a project's spending, as daily totals. All amounts are credits.

use crate::csv;
use crate::readable::credits;
use forge_event::named;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// What happened to the earnings of one agent on one day.
///
/// Summed over all rows, `earned` − `forfeited` − `released` is the amount that is still held, not counting the pay for
/// results that their agents have yet to sign. `released` − `paid` is the amount that is payable or has been requested
/// as a payout.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DailyEarnings {
    /// The date, in UTC.
    #[schema(example = "2026-11-23")]
    pub day: String,
    /// The agent's ID. Null in a row for payouts, and in a row that sums several agents.
    pub agent: Option<String>,
    /// The agent's host name. Null if the hub has dropped its record of the agent.
    pub host: Option<String>,
    /// How many shards and tasks were paid for on this day, including checks of other agents' results.
    pub results: u64,
    /// The credits earned for the shards and tasks in `results`.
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

/// An amount that a provider has forfeited, or by which its pay was reduced, with the reason.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Deduction {
    pub reason: DeductionReason,
    pub amount: String,
}

named! {
    /// Why a provider received less than the full price of some work. Amounts with the reasons `wrong_result` and
    /// `refunded` add up to `forfeited`. Amounts with `shared` and `not_signed` were never included in `earned`.
    #[derive(ToSchema)]
    pub enum DeductionReason {
        /// A result was found to be wrong, or an operator removed the agent as dishonest.
        WrongResult = "wrong_result",
        /// An operator returned the earnings to the client.
        Refunded = "refunded",
        /// A second agent computed the shard to check it. The hub's fee did not cover that, so the two agents split one
        /// payment.
        Shared = "shared",
        /// The agent did not sign its results in time.
        NotSigned = "not_signed",
        ..
    }
}

impl DeductionReason {
    /// Returns the phrase that follows the amount in a statement, such as "forfeited for a wrong result".
    fn words(self) -> &'static str {
        match self {
            DeductionReason::WrongResult => "forfeited for a wrong result",
            DeductionReason::Refunded => "refunded to a client by the operator",
            DeductionReason::Shared => "less earned, to pay for checks of the agent's results",
            DeductionReason::NotSigned => "less earned, as results were not signed in time",
            DeductionReason::Unknown => "deducted",
        }
    }
}

/// An amount of a provider's earnings that cannot be paid out yet, with the reason. These amounts add up to the
/// provider's `held` credits.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct HeldEarnings {
    /// The agent that earned the amount. Null for the pay for results that have not been signed yet, which is summed
    /// over all agents.
    pub agent: Option<String>,
    pub host: Option<String>,
    pub amount: String,
    pub reason: HoldReason,
    /// When the holding period ends and the amount becomes payable. Null if that period has not begun, because the
    /// results have not been signed yet or the earnings are under review.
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
            HoldReason::UnderReview => "one holding period after the operator has ended the review".into(),
            HoldReason::Unsigned => "one holding period after the agents have signed their results".into(),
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
    /// The date, in UTC. Null if the rows are by user.
    #[schema(example = "2026-11-23")]
    pub day: Option<String>,
    /// The ID of the user who submitted the jobs. Null if the rows are by day, and for refunds and keys without a user.
    pub user: Option<String>,
    pub user_name: Option<String>,
    /// What jobs were charged.
    pub charged: String,
    /// The credits that an operator refunded to the project, out of the earnings of faulty agents.
    pub refunded: String,
    /// `charged` less `refunded`.
    pub spent: String,
}

impl Spending {
    /// Returns the day or the user's name.
    pub fn label(&self) -> &str {
        self.day.as_deref().or(self.user_name.as_deref()).unwrap_or(crate::usage::NO_USER)
    }

    /// Returns the header row for [`Spending::csv_row`]. `by` is the name of its first column: `day` or `user`.
    pub fn csv_heading(by: &str) -> String {
        csv::line([by, "charged", "refunded", "spent"])
    }

    /// Formats the row as a line of CSV.
    pub fn csv_row(&self) -> String {
        csv::line([self.label(), &self.charged, &self.refunded, &self.spent])
    }
}
