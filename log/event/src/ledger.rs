//! Ledger events: prices, escrow, earnings and payouts.

use crate::id::{AgentId, AttemptNumber, JobId, ProjectId, ProviderId, TransferId};
use crate::named;
use crate::resources::Resources;
use crate::runs::Runs;
use crate::unit::{Credits, Rate};
use alloc::string::String;
use alloc::vec::Vec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A new price table. Jobs keep the prices that applied when they were submitted.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct PricesChanged {
    /// The price table's version, starting at 1.
    pub version: u32,
    /// The price of each kind in micro-credits per CPU-second, sorted by kind.
    pub prices: Vec<(String, Rate)>,
    /// The provider's share of a charge. The three shares sum to at most 1, and the remainder after rounding down
    /// goes to `hub:rounding`.
    pub payout: Rate,
    /// The hub's share of a charge.
    pub fee: Rate,
    /// The share of a charge that goes to the project's verification budget.
    pub verification: Rate,
    /// The number of CPUs that a task pays for in return for one GPU.
    #[serde(default)]
    pub gpu_weight: u16,
}

impl PricesChanged {
    /// Returns the number of CPUs that a task with these resources pays for. A share of a GPU is rounded up.
    pub fn billed_cpus(&self, resources: Resources) -> u32 {
        let for_gpus = resources.gpu_permille.saturating_mul(self.gpu_weight.into()).div_ceil(1000);
        resources.cpus.saturating_add(for_gpus)
    }
}

/// An operator added credits to a project's balance.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CreditIssued {
    pub project: ProjectId,
    pub amount: Credits,
    /// The operator's own reference, such as the number of an invoice.
    pub reference: String,
}

/// An operator takes back some of a project's available credits. This reverses [`CreditIssued`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CreditRevoked {
    pub project: ProjectId,
    pub amount: Credits,
    /// The operator's own reference, such as the number of an invoice.
    pub reference: String,
}

/// Credits moved from a project's balance into a job's escrow.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CreditReserved {
    pub job: JobId,
    // Every event that can change a project's balance names the project, so that statements outlive deleted jobs.
    pub project: ProjectId,
    pub amount: Credits,
}

named! {
    /// What a provider is being paid for.
    pub enum Purpose {
        /// A result or a spot check that the job's price includes.
        Result = "result",
        /// Any other spot check. The project's verification budget pays for it.
        SpotCheck = "spot_check",
        /// A result that replaces one for which the job has already paid. The verification budget pays for it.
        Rerun = "rerun",
        /// The time of an attempt that has no result to sign: it was stopped, lost a race, or only built its software.
        Stopped = "stopped",
    }
}

impl Purpose {
    /// Whether the job pays, as opposed to the verification budget.
    pub fn is_charged(self) -> bool {
        matches!(self, Purpose::Result | Purpose::Stopped)
    }
}

/// One agent's results that a payment or its reversal covers.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct PaidResults {
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    pub shards: Runs,
}

/// A provider has earned credits for results. A batch has at most one such event per job, provider, rate and purpose.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CreditAccrued {
    pub job: JobId,
    pub provider: ProviderId,
    /// The job pays for a `result`, and for the time of an attempt that was `stopped`. The hub pays for a `spot_check`
    /// or a `rerun`.
    pub purpose: Purpose,
    /// The attempts that are paid for.
    pub results: Vec<PaidResults>,
    /// The number of results.
    pub count: u64,
    /// The charge per result in micro-credits, as a fraction. It is below the price if the verification budget cannot
    /// afford more. Tasks differ in price, and share one event at their mean.
    pub rate: Rate,
    /// Version of the price table that applies.
    pub prices: u32,
}

/// Reverses the payment `of` for results that their agent did not sign in time.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CreditVoided {
    pub job: JobId,
    pub project: ProjectId,
    /// The transfer of the `credit.accrued` event that is reversed.
    pub of: TransferId,
    /// The attempts whose payment is reversed.
    pub results: Vec<PaidResults>,
}

/// Unused credits moved from a job's escrow back to its project.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CreditReleased {
    pub job: JobId,
    pub project: ProjectId,
    /// The transfer of the job's first `credit.reserved` event.
    pub of: TransferId,
    pub amount: Credits,
}

/// The project's verification budget refunds as much as it can of what a job paid for discarded stages.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CreditRefunded {
    pub job: JobId,
    pub project: ProjectId,
    pub amount: Credits,
}

named! {
    /// Why earnings were released from holdback.
    pub enum PostReason {
        /// The holding period has ended.
        Expired = "expired",
        /// The agent is being forgotten, so no verdict against it can follow.
        Forgotten = "forgotten",
    }
}

/// An agent's earnings leave holdback and can no longer be forfeited.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CreditPosted {
    pub agent: AgentId,
    pub provider: ProviderId,
    pub amount: Credits,
    /// Why the earnings are no longer held.
    pub reason: PostReason,
}

/// An agent that was proven wrong or refuted loses the earnings still in holdback. They go to the verification budget
/// of the project that paid them, so there is one event per project.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CreditForfeited {
    pub agent: AgentId,
    pub provider: ProviderId,
    pub project: ProjectId,
    pub amount: Credits,
}

/// An operator ends the review of what an agent has earned from a project.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ReviewSettled {
    pub agent: AgentId,
    pub project: ProjectId,
    /// The credits that the project gets back. The rest is released like any held earnings.
    pub refund: Credits,
}

/// At an operator's request, held earnings go back to the balance of the project that paid them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CreditReturned {
    pub agent: AgentId,
    pub provider: ProviderId,
    pub project: ProjectId,
    pub amount: Credits,
    /// What the hub adds from the project's verification budget, if the agent was removed as dishonest.
    pub hub_share: Credits,
}

/// An agent shares its payment with the agent that recomputed its result, because the project's verification budget
/// cannot pay in full. The amount moves from its holdback into that budget, which pays the accrual that follows.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CreditShared {
    pub job: JobId,
    pub agent: AgentId,
    pub provider: ProviderId,
    pub amount: Credits,
}

/// A provider requests a payout from its posted earnings.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct PayoutRequested {
    pub provider: ProviderId,
    pub amount: Credits,
}

/// An operator paid the provider outside the hub.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct PayoutConfirmed {
    /// The ID of the `payout.requested` event, whose provider and amount must match.
    pub payout: TransferId,
    pub provider: ProviderId,
    pub amount: Credits,
    /// The operator's payment reference, such as a bank transaction number.
    pub reference: String,
}

/// An operator declined the payout. The provider keeps the credits.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct PayoutReturned {
    /// The ID of the `payout.requested` event.
    pub payout: TransferId,
    pub provider: ProviderId,
    /// The operator's reason, which the provider can read.
    pub reason: String,
}
