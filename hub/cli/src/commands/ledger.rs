//! `forge ledger …`

use super::export::export;
use super::journal::Journal;
use crate::session::{Session, ids};
use crate::terminal::fail::CommandResult;
use crate::terminal::output::{self, Column, Format, column, field};
use clap::Subcommand;
use forge_api::cluster::Pruning;
use forge_api::ledger::{AccountBalance, LedgerEntry, Statement, TrialBalance};
use forge_api::prices::{KindPrice, Prices, PricesRequest};
use forge_client::{Body, Request, path};
use std::path::PathBuf;

#[derive(Subcommand)]
pub enum Verb {
    /// Show account balances
    Balance {
        /// Include the accounts of all projects and providers
        #[arg(long)]
        all: bool,
    },
    /// Show an account's transactions with a running balance
    #[command(after_help = "Examples:
  forge ledger statement --from 2026-12-01 --to 2027-01-01
  forge ledger statement j1842
  forge ledger statement --csv > december.csv")]
    Statement {
        /// Project ID or name, job or provider ID, or an account from `forge ledger balance` (default: your own)
        account: Option<String>,
        /// Start date or time (inclusive), e.g. 2026-12-01
        #[arg(long, value_name = "TIME")]
        from: Option<String>,
        /// End date or time (exclusive)
        #[arg(long, value_name = "TIME")]
        to: Option<String>,
        /// Print CSV (same as `-o csv`)
        #[arg(long)]
        csv: bool,
    },
    /// Export all transactions as an hledger journal
    #[command(after_help = "Examples:
  forge ledger journal books.journal
  forge ledger journal - | hledger -f - balance")]
    Journal {
        /// Destination path, or `-` for stdout
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Show or set the prices for new jobs; a job keeps the prices of its submission
    #[command(after_help = "Examples:
  forge ledger prices
  forge ledger prices --set 20
  forge ledger prices --set 50 --kind command,python")]
    Prices {
        /// Set the price, in credits per CPU-hour
        #[arg(long, value_name = "CREDITS")]
        set: Option<String>,
        /// Set it only for these kinds (comma-separated)
        #[arg(long, requires = "set", value_delimiter = ',')]
        kind: Option<Vec<String>>,
    },
    /// Show the sum of all accounts, which should always be zero
    TrialBalance,
}

const ENTRIES: &[Column<LedgerEntry>] = &[
    field!("INDEX", index),
    field!("TIME", at),
    field!("TYPE", r#type),
    column("REFERENCE", |entry| entry.job.clone().or(entry.reference.clone()).unwrap_or_default()),
    field!("AMOUNT", amount),
    field!("BALANCE", balance),
];

const PRICES: &[Column<KindPrice>] = &[field!("KIND", kind), field!("CREDITS PER CPU-HOUR", credits_per_cpu_hour)];

const TOTALS: &[Column<Statement>] =
    &[field!("account", account), field!("opening balance", opening), field!("closing balance", closing)];

/// Expands a project, job or provider ID to its main account. Anything else is passed through.
fn main_account(text: &str) -> String {
    let id = |letter| text.strip_prefix(letter).is_some_and(|number: &str| number.parse::<u64>().is_ok());
    match () {
        () if id('p') => format!("project:{text}:available"),
        () if id('j') => format!("job:{text}:escrow"),
        () if id('v') => format!("provider:{text}:payable"),
        () => text.into(),
    }
}

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    let client = &session.client;
    let format = session.global.output;
    match verb {
        Verb::Balance { all } => {
            let path = path("/v1/ledger/accounts", &[("all", all.then(|| "true".into()))]);
            let columns: &[Column<AccountBalance>] = &[field!("ACCOUNT", account), field!("BALANCE", balance)];
            session.print_list(&path, usize::MAX, columns).await?;
        }
        Verb::Statement { account, from, to, csv } => {
            let account = match account {
                Some(name) if name.contains(':') => Some(name),
                owner => ids::subject(client, owner).await?.as_deref().map(main_account),
            };
            let csv = csv || format == Format::Csv;
            let kind = csv.then(|| "csv".to_string());
            let path =
                path("/v1/ledger/statements", &[("account", account), ("from", from), ("to", to), ("format", kind)]);
            if csv {
                output::raw(&client.send(Request::get(path)).await?.bytes);
                return Ok(0);
            }
            let statement: Body<Statement> = client.json(Request::get(path)).await?;
            output::list(format, &statement, &statement.entries, ENTRIES);
            if format.is_table() {
                output::object(format, &statement, TOTALS);
            }
        }
        Verb::Journal { file } => {
            let pruned = client.json::<Body<Pruning>>(Request::get("/v1/log/pruning")).await?.pruned_index;
            let mut journal = Journal::default();
            if pruned > 0 {
                let balances = format!("/v1/ledger/accounts?all=true&at={pruned}");
                let balances = client.list::<AccountBalance>(&balances, usize::MAX).await?.data;
                journal = Journal::opening_with(balances.iter().map(|balance| &**balance));
            }
            export(session, &file, (Some(pruned + 1), None), "ndjson", |chunk| journal.convert(chunk)).await?;
        }
        Verb::Prices { set, kind: kinds } => {
            let request = match set {
                Some(credits_per_cpu_hour) => {
                    Request::patch("/v1/prices", &PricesRequest { credits_per_cpu_hour, kinds })
                }
                None => Request::get("/v1/prices"),
            };
            let prices: Body<Prices> = client.json(request).await?;
            output::list(format, &prices, &prices.kinds, PRICES);
        }
        Verb::TrialBalance => {
            let request = Request::get("/v1/ledger/trial-balance");
            session.print::<TrialBalance>(request, &[field!("sum", sum), field!("accounts", accounts)]).await?;
        }
    }
    Ok(0)
}
