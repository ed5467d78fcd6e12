//! `forge provider …`

use super::{CommandResult, Session};
use crate::client::Request;
use crate::ids;
use crate::output::{self, column, fields, text};
use clap::Subcommand;
use serde_json::json;

#[derive(Subcommand)]
pub enum Verb {
    /// List providers
    List,
    /// Show a provider and its earnings
    Show { id: String },
    /// Create a provider
    Create { name: String },
    /// Ask for a provider's earnings, to be paid by an operator
    #[command(after_help = "Example:\n  forge provider payout v12 25")]
    Payout { provider: String, amount: String },
    /// List payouts that wait for an operator
    Payouts,
    /// Note that you paid a provider
    #[command(after_help = "Example:\n  forge provider paid t1900 --reference 'bank transfer 4711'")]
    Paid {
        payout: String,
        /// Your own name for the payment
        #[arg(long)]
        reference: String,
    },
    /// Refuse a payout: the provider keeps the credits
    Refuse {
        payout: String,
        #[arg(long)]
        reason: String,
    },
}

const FIELDS: &[output::Column] =
    &[fields("ID NAME EARNED HELD PAYABLE PAID"), column("CLAWED BACK", |p| text(&p["clawed_back"]))];
const PAYOUT: &[output::Column] = &[fields("ID PROVIDER AMOUNT"), column("REQUESTED", |p| text(&p["requested_at"]))];
const PAYOUT_END: &[output::Column] = &[fields("ID STATE")];

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    let (client, format) = (&session.client, session.global.output);
    match verb {
        Verb::List => output::list(format, &client.all("/v1/providers").await?, FIELDS),
        Verb::Show { id } => {
            let id = ids::PROVIDER.find(client, &id).await?;
            output::object(format, &client.json(Request::get(format!("/v1/providers/{id}"))).await?, FIELDS)
        }
        Verb::Payout { provider, amount } => {
            let id = ids::PROVIDER.find(client, &provider).await?;
            let request = Request::post(format!("/v1/providers/{id}/payouts"), json!({"amount": amount}));
            output::object(format, &client.json(request).await?, PAYOUT);
        }
        Verb::Payouts => output::list(format, &client.all("/v1/payouts").await?, PAYOUT),
        Verb::Paid { payout, reference } => {
            let request = Request::post(format!("/v1/payouts/{payout}/confirm"), json!({"reference": reference}));
            output::object(format, &client.json(request).await?, PAYOUT_END);
        }
        Verb::Refuse { payout, reason } => {
            let request = Request::post(format!("/v1/payouts/{payout}/return"), json!({"reason": reason}));
            output::object(format, &client.json(request).await?, PAYOUT_END);
        }
        Verb::Create { name } => {
            output::object(format, &client.json(Request::post("/v1/providers", json!({"name": name}))).await?, FIELDS);
        }
    }
    Ok(0)
}
