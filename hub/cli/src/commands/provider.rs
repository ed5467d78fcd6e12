//! `forge provider …`

use super::{CommandResult, Session};
use crate::client::Request;
use crate::ids;
use crate::output::{Column, field, with_symbol};
use clap::Subcommand;
use forge_api::agent::Provider;
use forge_api::ledger::{Payout, SettledPayout};
use forge_api::requests::{ConfirmRequest, PayoutRequest, ProviderRequest, ReasonRequest};

#[derive(Subcommand)]
pub enum Verb {
    /// List providers
    List,
    /// Show a provider and its earnings
    Show {
        /// Provider ID or name
        id: String,
    },
    /// Create a provider
    Create {
        /// Provider name
        name: String,
    },
    /// Request a payout of a provider's earnings
    #[command(after_help = "Examples:\n  forge provider payout v12 25")]
    Payout {
        /// Provider ID or name
        provider: String,
        /// Number of credits
        amount: String,
    },
    /// List pending payouts
    Payouts,
    /// Mark a payout as paid
    #[command(after_help = "Examples:\n  forge provider paid t1900 --reference 'bank transfer 4711'")]
    Paid {
        /// Payout ID, e.g. t1900
        payout: String,
        /// Your reference for the payment
        #[arg(long)]
        reference: String,
    },
    /// Reject a payout and return the credits to the provider
    Reject {
        /// Payout ID, e.g. t1900
        payout: String,
        /// Reason to record in the log
        #[arg(long)]
        reason: String,
    },
}

const PROVIDER: &[Column<Provider>] = &[
    field!("ID", id),
    field!("NAME", name),
    field!("EARNED", earned),
    field!("HELD", held),
    field!("PAYABLE", payable),
    field!("PAID", paid),
    field!("FORFEITED", forfeited),
];
const PAYOUT: &[Column<Payout>] =
    &[field!("ID", id), field!("PROVIDER", provider), field!("AMOUNT", amount), field!("REQUESTED", requested_at)];
const SETTLED: &[Column<SettledPayout>] = &[field!("ID", id), with_symbol(field!("STATE", state))];

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    match verb {
        Verb::List => session.print_list("/v1/providers", usize::MAX, PROVIDER).await,
        Verb::Show { id } => {
            let id = ids::PROVIDER.find(&session.client, &id).await?;
            session.print(Request::get(format!("/v1/providers/{id}")), PROVIDER).await
        }
        Verb::Create { name } => {
            session.print(Request::post("/v1/providers", &ProviderRequest { name }), PROVIDER).await
        }
        Verb::Payout { provider, amount } => {
            let id = ids::PROVIDER.find(&session.client, &provider).await?;
            session.print(Request::post(format!("/v1/providers/{id}/payouts"), &PayoutRequest { amount }), PAYOUT).await
        }
        Verb::Payouts => session.print_list("/v1/payouts", usize::MAX, PAYOUT).await,
        Verb::Paid { payout, reference } => {
            let request = Request::post(format!("/v1/payouts/{payout}/confirm"), &ConfirmRequest { reference });
            session.print(request, SETTLED).await
        }
        Verb::Reject { payout, reason } => {
            let request =
                Request::post(format!("/v1/payouts/{payout}/return"), &ReasonRequest { reason: Some(reason) });
            session.print(request, SETTLED).await
        }
    }
}
