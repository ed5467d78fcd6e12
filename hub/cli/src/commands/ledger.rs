//! `forge ledger …`

use super::books;
use super::export::export;
use super::journal::Journal;
use crate::arguments::time::time;
use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, Column, Format, column, field};
use clap::Subcommand;
use forge_api::cluster::Pruning;
use forge_api::event::LogEntry;
use forge_api::ledger::{AccountBalance, LedgerEntry, Statement};
use forge_api::page::{LIMIT_MAX, Page};
use forge_api::prices::{KindPrice, Prices, PricesRequest};
use forge_api::readable::counted;
use forge_api::text::read_signed_credits;
use forge_client::{Body, Client, Request, path};
use forge_event::Timestamp;
use std::collections::BTreeMap;
use std::path::PathBuf;

#[derive(Subcommand)]
pub enum Verb {
    /// Show account balances
    Balance {
        /// Include the accounts of all projects and providers
        #[arg(long)]
        all: bool,
    },
    /// Show a project's spending by day, user or job
    Spending(books::Spending),
    /// Show a provider's earnings by day and agent, and when recent earnings become payable
    Earnings(books::Earnings),
    /// Show an account's transactions with a running balance, or export all transactions for hledger
    #[command(after_help = "Examples:
  forge ledger statement --since 2026-12-01 --until 2027-01-01
  forge ledger statement j1842
  forge ledger statement -o csv > december.csv
  forge ledger statement --journal - | hledger -f - balance")]
    Statement {
        /// Project ID or name, job or provider ID, or an account from `forge ledger balance` (default: your own)
        account: Option<String>,
        /// Only transactions from this timestamp, date or duration ago, e.g. 2026-12-01 or 30d
        #[arg(long, value_name = "TIME", value_parser = time)]
        since: Option<Timestamp>,
        /// Only transactions before this timestamp, date or duration ago
        #[arg(long, value_name = "TIME", value_parser = time)]
        until: Option<Timestamp>,
        /// Write the transactions of all accounts to this hledger journal, or `-` for stdout
        #[arg(long, value_name = "FILE", conflicts_with_all = ["account", "since", "until"])]
        journal: Option<PathBuf>,
    },
    /// Show or set the prices for new jobs; a job keeps the prices from when it was submitted
    #[command(after_help = "Examples:
  forge ledger prices
  forge ledger prices --set 20
  forge ledger prices --set 50 --kind command,python")]
    Prices {
        /// Set the price, in credits per CPU-hour
        #[arg(long, value_name = "CREDITS")]
        set: Option<String>,
        /// Set the price only for these kinds of job (comma-separated)
        #[arg(long, requires = "set", value_delimiter = ',')]
        kind: Option<Vec<String>>,
        /// Make a task pay as much for one GPU as for this many CPUs
        #[arg(long, value_name = "CPUS")]
        gpu_weight: Option<u16>,
    },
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
    let is_id = |letter| text.strip_prefix(letter).is_some_and(|number: &str| number.parse::<u64>().is_ok());
    if is_id('p') {
        format!("project:{text}:available")
    } else if is_id('j') {
        format!("job:{text}:escrow")
    } else if is_id('v') {
        format!("provider:{text}:payable")
    } else {
        text.into()
    }
}

/// Fetches and joins the pages of a statement, which go back in time.
async fn whole_statement(client: &Client, statement_path: &str) -> Result<Statement, Failure> {
    let fetch = |token: Option<String>| {
        let query = [("limit", Some(LIMIT_MAX.to_string())), ("page_token", token)];
        client.json::<Statement>(Request::get(path(statement_path, &query)))
    };
    let mut whole = fetch(None).await?;
    while whole.next_page_token.is_some() {
        let earlier = fetch(whole.next_page_token).await?;
        whole.opening = earlier.opening;
        whole.entries.extend(earlier.entries);
        whole.next_page_token = earlier.next_page_token;
    }
    whole.entries.sort_by_key(|entry| entry.index);
    Ok(whole)
}

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    let client = &session.client;
    let format = session.global.format;
    match verb {
        Verb::Balance { all } => {
            let path = path("/v1/ledger/accounts", &[("all", all.then(|| "true".into()))]);
            let columns: &[Column<AccountBalance>] = &[field!("ACCOUNT", account), field!("BALANCE", balance)];
            session.print_list(&path, usize::MAX, columns).await?;
        }
        Verb::Spending(options) => return books::spending(session, options).await,
        Verb::Earnings(options) => return books::earnings(session, options).await,
        Verb::Statement { account, since, until, journal: None } => {
            let from = since.map(|time| time.to_string());
            let to = until.map(|time| time.to_string());
            let account = match account {
                Some(name) if name.contains(':') => Some(name),
                owner => ids::subject(client, owner).await?.as_deref().map(main_account),
            };
            let path = path("/v1/ledger/statements", &[("account", account), ("from", from), ("to", to)]);
            let statement = whole_statement(client, &path).await?;
            if format == Format::Csv {
                output::raw(statement.csv().as_bytes());
                return Ok(0);
            }
            output::list(format, &statement, &statement.entries, ENTRIES);
            if format.is_table() {
                output::object(format, &statement, TOTALS);
            }
            if statement.account.ends_with(":payable") {
                output::hint(
                    format,
                    "this account has only the earnings that have become payable; `forge ledger earnings` shows all \
                     earnings",
                );
            }
        }
        Verb::Statement { journal: Some(file), .. } => {
            let pruning: Body<Pruning> = client.json(Request::get("/v1/log/pruning")).await?;
            let mut journal = Journal::opening_with(&balances_after_pruning(client, &pruning).await?);
            let events = (Some(pruning.pruned_index + 1), None);
            export(session, &file, events, "ndjson", |chunk| journal.convert(chunk)).await?;
        }
        Verb::Prices { set, kind: kinds, gpu_weight } => {
            let request = if set.is_some() || gpu_weight.is_some() {
                Request::patch("/v1/prices", &PricesRequest { credits_per_cpu_hour: set, kinds, gpu_weight })
            } else {
                Request::get("/v1/prices")
            };
            let prices: Body<Prices> = client.json(request).await?;
            output::list(format, &prices, &prices.kinds, PRICES);
            if format.is_table() {
                output::out(&format!("\nA GPU costs as much as {} CPUs.\n", prices.gpu_weight));
                if let Some(days) = prices.holding_days {
                    let held_for = counted(days.into(), "day");
                    output::out(&format!(
                        "Providers earn {}%, which is held for {held_for} before it can be paid out.\n",
                        prices.provider_percent
                    ));
                    output::out(&format!(
                        "The rest pays for spot checks of {}% of the results. A new agent is checked more often, \
                         until {} checks in a row have passed.\nIf a project's checks cost more than that rest, the \
                         checked agent and the checking agent each pay half of the shortfall from their earnings.\n",
                        prices.spot_check_percent, prices.trusted_after
                    ));
                }
            }
        }
    }
    Ok(0)
}

/// Returns the balances that the pruned events have left behind, by account.
async fn balances_after_pruning(client: &Client, pruning: &Pruning) -> Result<BTreeMap<String, i128>, Failure> {
    let Pruning { pruned_index, unreadable_index, .. } = *pruning;
    let mut balances: BTreeMap<String, i128> = BTreeMap::new();
    if pruned_index == 0 {
        return Ok(balances);
    }
    let mut add = |account: &str, amount: &str, sign: i128| {
        *balances.entry(account.into()).or_default() += sign * read_signed_credits(amount).unwrap_or_default();
    };
    let accounts = format!("/v1/ledger/accounts?all=true&at={unreadable_index}");
    for account in client.list::<AccountBalance>(&accounts, usize::MAX).await?.data {
        add(&account.account, &account.balance, 1);
    }
    // There is no state from before an upgrade, so the entries up to that are taken back.
    let events = format!("/v1/log?from={}&to={unreadable_index}&limit={LIMIT_MAX}", pruned_index + 1);
    let mut next_page = (pruned_index < unreadable_index).then(|| events.clone());
    while let Some(url) = next_page {
        let page: Page<LogEntry> = client.get(&url).await?;
        for entry in page.data.iter().filter_map(|event| event.data["entries"].as_array()).flatten() {
            add(entry["account"].as_str().unwrap_or_default(), entry["amount"].as_str().unwrap_or_default(), -1);
        }
        next_page = page.next_page_token.map(|token| path(&events, &[("page_token", Some(token))]));
    }
    Ok(balances)
}
