//! `forge payout …`

use crate::session::{Session, ids};
use crate::terminal::fail::CommandResult;
use crate::terminal::output::{Column, field, wide, with_symbol};
use clap::Subcommand;
use forge_api::ledger::Payout;
use forge_api::requests::{ConfirmRequest, PayoutRequest, ReasonRequest};
use forge_client::{Request, path};

#[derive(Subcommand)]
pub enum Verb {
    /// Request a payout of a provider's earnings
    #[command(allow_missing_positional = true)]
    #[command(
        after_help = "Examples:\n  forge payout request acme 25\n  forge payout request 25    with a provider key"
    )]
    Request {
        /// Provider ID or name; a provider key can omit it
        provider: Option<String>,
        /// Number of credits
        amount: String,
    },
    /// List payouts and their payment references, newest first
    #[command(after_help = "Examples:\n  forge payout list --state pending\n  forge payout list acme -o csv")]
    List {
        /// Only the payouts of this provider, given by ID or name
        provider: Option<String>,
        /// Filter by state: pending, paid or returned
        #[arg(long)]
        state: Option<String>,
    },
    /// Mark a payout as paid
    #[command(after_help = "Examples:\n  forge payout confirm t1900 --reference 'bank transfer 4711'")]
    Confirm {
        /// Payout ID, e.g. t1900
        payout: String,
        /// Your reference for the payment
        #[arg(long)]
        reference: String,
    },
    /// Reject a payout and return the credits to the provider
    Return {
        /// Payout ID, e.g. t1900
        payout: String,
        /// Reason to record in the log
        #[arg(long)]
        reason: String,
    },
}

const PAYOUT: &[Column<Payout>] = &[
    field!("ID", id),
    field!("PROVIDER", provider),
    field!("AMOUNT", amount),
    with_symbol(field!("STATE", state)),
    field!("REQUESTED", requested_at),
    wide(field!("SETTLED", settled_at)),
    field!("REFERENCE", reference),
    field!("REASON", reason),
];

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    match verb {
        Verb::Request { provider, amount } => {
            let id = ids::provider(&session.client, provider.as_deref()).await?;
            session.print(Request::post(format!("/v1/providers/{id}/payouts"), &PayoutRequest { amount }), PAYOUT).await
        }
        Verb::List { mut provider, state } => {
            if let Some(provider) = &mut provider {
                *provider = ids::PROVIDER.find(&session.client, provider).await?;
            }
            let path = path("/v1/payouts", &[("provider", provider), ("state", state)]);
            session.print_list(&path, usize::MAX, PAYOUT).await
        }
        Verb::Confirm { payout, reference } => {
            let request = Request::post(format!("/v1/payouts/{payout}/confirm"), &ConfirmRequest { reference });
            session.print(request, PAYOUT).await
        }
        Verb::Return { payout, reason } => {
            let request =
                Request::post(format!("/v1/payouts/{payout}/return"), &ReasonRequest { reason: Some(reason) });
            session.print(request, PAYOUT).await
        }
    }
}
