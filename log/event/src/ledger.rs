//! Ledger events: prices, escrow, earnings and payouts.

use crate::id::*;
use crate::named;
use crate::runs::Runs;
use crate::unit::{Credits, Rate};
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// New prices. Running jobs keep the old ones.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct PricesChanged {
    /// Counts these events from 1. Not the version of the decision rules.
    pub version: u32,
    /// Sorted. An entry `blas/core-second` is a price in micro-credits per core-second. Logs from before 2026-12-18 have `blas`,
    /// a price per result.
    pub prices: Vec<(String, Rate)>,
    /// How a charge is split; at most 1 in sum. What is lost by rounding down goes to the account `hub:rounding`.
    pub payout: Rate,
    pub fee: Rate,
    pub verification: Rate,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditsIssued {
    pub project: ProjectId,
    pub amount: Credits,
    pub reference: String,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditHeld {
    pub job: JobId,
    pub amount: Credits,
}

named! {
    /// The work that a provider is paid for.
    pub enum Purpose {
        Result = "result",
        SpotCheck = "spot_check",
        Rerun = "rerun",
    }
}

/// Results of one agent that are paid, or whose pay is taken back.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct PaidResults {
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    pub shards: Runs,
}

/// Pay for results. One event for each job, provider, rate and purpose in a turn.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditAccrued {
    pub job: JobId,
    pub provider: ProviderId,
    pub purpose: Purpose,
    pub results: Vec<PaidResults>,
    pub count: u64,
    pub rate: Rate,
    /// Version of the `prices.changed` with the prices.
    pub prices: u32,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditVoided {
    pub job: JobId,
    pub of: TransferId,
    pub results: Vec<PaidResults>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditReleased {
    pub job: JobId,
    pub of: TransferId,
    pub amount: Credits,
}

/// The hub gives a project back what a job paid for discarded stages. Their agents keep their pay.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditRefunded {
    pub job: JobId,
    pub amount: Credits,
}

named! {
    /// Why an agent's earnings are safe.
    pub enum PostReason {
        /// Others confirmed two later results of the agent.
        Verified = "verified",
        /// Nobody contradicted it for a day or two.
        Expired = "expired",
    }
}

/// The provider can no longer lose these earnings of an agent.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditPosted {
    pub agent: AgentId,
    pub amount: Credits,
    pub reason: PostReason,
}

/// A convicted or refuted agent loses what was not posted yet.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditForfeited {
    pub agent: AgentId,
    pub amount: Credits,
}

/// Credits that a provider wants to be paid, from those that it can no longer lose.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct PayoutRequested {
    pub provider: ProviderId,
    pub amount: Credits,
}

/// An operator paid a provider, outside of the hub.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct PayoutConfirmed {
    /// Named after the `payout.requested`, with the same provider and amount.
    pub payout: TransferId,
    pub provider: ProviderId,
    pub amount: Credits,
    /// The operator's own name for the payment, such as a bank's number.
    pub reference: String,
}

/// An operator does not pay. The credits stay with the provider.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct PayoutReturned {
    pub payout: TransferId,
    pub provider: ProviderId,
    pub reason: String,
}
