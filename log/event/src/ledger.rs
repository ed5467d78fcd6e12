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
    /// The provider's share of a charge. `payout`, `fee` and `verification` sum to at most 1, and the remainder after
    /// rounding down goes to the account `hub:rounding`.
    pub payout: Rate,
    /// The hub's share of a charge.
    pub fee: Rate,
    /// The share of a charge that goes to the project's verification budget, which pays for spot checks.
    pub verification: Rate,
    /// The price of a GPU, as a number of CPUs: a task pays for this many CPUs for each GPU that it reserves.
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
        /// A spot check that the job's price does not include. The project's verification budget pays for it.
        SpotCheck = "spot_check",
        /// A result that replaces one for which the job has already paid. The verification budget pays for it.
        Rerun = "rerun",
        /// The running time of an attempt that produced no result: it was stopped, another attempt finished first, or
        /// it only built its software.
        Stopped = "stopped",
    }
}

impl Purpose {
    /// Returns whether the job pays for this work. Otherwise, the project's budget for verification pays.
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
    /// What the payment is for. The job pays for a `result`, and for the time of an attempt that was `stopped`. The
    /// project's verification budget pays for a `spot_check` or a `rerun`.
    pub purpose: Purpose,
    /// The attempts that are paid for.
    pub results: Vec<PaidResults>,
    /// The number of results.
    pub count: u64,
    /// The charge per result in micro-credits, as a fraction. It is below the price if the verification budget cannot
    /// afford more. Tasks have different prices, so an event that covers several tasks has their mean price.
    pub rate: Rate,
    /// Version of the price table that applies.
    pub prices: u32,
}

/// Reverses the payment for results that their agent did not sign in time.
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

/// Stages that a job had paid for were discarded, because they were planned from wrong results. The project's
/// verification budget refunds as much of that payment as it can.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CreditRefunded {
    pub job: JobId,
    pub project: ProjectId,
    pub amount: Credits,
}

named! {
    /// Why an agent's earnings were released from holdback, the period in which they can still be forfeited.
    pub enum PostReason {
        /// The holding period has ended.
        Expired = "expired",
        /// The agent is being deleted after a long absence, so it can no longer be proven wrong.
        Forgotten = "forgotten",
        /// The agent's later results have been confirmed. Only cluster formats 1 to 3 have this reason.
        Verified = "verified",
    }
}

/// An agent's earnings are no longer held back. They can be paid out, and can no longer be forfeited.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CreditPosted {
    pub agent: AgentId,
    pub provider: ProviderId,
    pub amount: Credits,
    /// Why the earnings are no longer held.
    pub reason: PostReason,
}

/// An agent that was proven wrong, or contradicted by a trust anchor, loses the earnings that are still held back. They
/// go to the verification budget of the project that paid them, so there is one event per project.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CreditForfeited {
    pub agent: AgentId,
    pub provider: ProviderId,
    pub project: ProjectId,
    pub amount: Credits,
}

/// An operator decides on an agent's earnings from a project, which were held for review because the agent may have
/// overcharged.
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
/// cannot pay for the spot check in full. The amount moves from the first agent's held earnings into that budget, which
/// then pays the `credit.accrued` that follows.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CreditShared {
    pub job: JobId,
    pub agent: AgentId,
    pub provider: ProviderId,
    pub amount: Credits,
}

/// A provider requests a payout from its earnings that are no longer held back.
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
