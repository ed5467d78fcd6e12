//! `forge ledger spending` and `forge ledger earnings`.

use crate::arguments::time::time;
use crate::session::{Session, ids};
use crate::terminal::fail::CommandResult;
use crate::terminal::output::{self, Column, Format, column, field};
use clap::{Args, ValueEnum};
use forge_api::agent::Provider;
use forge_api::books::{self, DailyEarnings, HeldEarnings};
use forge_api::job::Job;
use forge_api::text::{read_signed_credits, signed_credits};
use forge_client::{Body, path};
use forge_event::Timestamp;

const DAY_MS: u64 = 86_400_000;
/// Maximum number of held amounts (earnings that are not payable yet) that are shown below a provider's earnings.
const HELD_ROWS_MAX: usize = 50;

#[derive(Args)]
struct Period {
    /// Only the days from this timestamp, date or duration ago, e.g. 2026-12-01 or 30d
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Only the days before this timestamp, date or duration ago
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<Timestamp>,
}

impl Period {
    /// Returns query parameters with these names for the two bounds. The totals are daily, so each is a midnight.
    fn query(&self, from: &'static str, to: &'static str) -> Vec<(&'static str, Option<String>)> {
        let midnight = |time: Timestamp| Timestamp(time.0 - time.0 % DAY_MS).to_string();
        vec![(from, self.since.map(midnight)), (to, self.until.map(midnight))]
    }
}

#[derive(Args)]
#[command(after_help = "Examples:
  forge ledger spending
  forge ledger spending --by user --since 2026-12-01 --until 2027-01-01
  forge ledger spending --by job -o csv > jobs.csv")]
pub struct Spending {
    /// Show one row for each day, user or job
    #[arg(long, value_enum, default_value = "day")]
    by: Grouping,
    #[command(flatten)]
    period: Period,
}

#[derive(Clone, Copy, ValueEnum)]
enum Grouping {
    Day,
    User,
    Job,
}

#[derive(Args)]
#[command(after_help = "Examples:
  forge ledger earnings                  with a provider key
  forge ledger earnings acme --since 2026-12-01 -o csv
  forge ledger earnings --held")]
pub struct Earnings {
    /// Provider ID or name; a provider key can omit it
    provider: Option<String>,
    /// List only the earnings that are still held back, and when they become payable
    #[arg(long, conflicts_with_all = ["since", "until"])]
    held: bool,
    #[command(flatten)]
    period: Period,
}

const JOBS: &[Column<Job>] = &[
    field!("JOB", id),
    field!("NAME", name),
    field!("KIND", kind),
    field!("USER", owner),
    field!("SUBMITTED", created_at),
    field!("CHARGED", credits.spent),
];

const EARNINGS: &[Column<DailyEarnings>] = &[
    field!("DAY", day),
    field!("AGENT", agent),
    field!("HOST", host),
    field!("RESULTS", results),
    field!("EARNED", earned),
    field!("FORFEITED", forfeited),
    field!("RELEASED", released),
    field!("PAID", paid),
    column("NOTES", DailyEarnings::notes),
];

const HELD: &[Column<HeldEarnings>] = &[
    field!("AGENT", agent),
    field!("HOST", host),
    field!("HELD", amount),
    column("BECOMES PAYABLE", HeldEarnings::payable_when),
];

const TOTALS: &[Column<Provider>] = &[
    field!("earned in all", earned),
    field!("forfeited", forfeited),
    field!("held", held),
    field!("paid", paid),
    field!("payable now", payable),
];

pub async fn spending(session: &Session, Spending { by, period }: Spending) -> CommandResult {
    let format = session.global.format;
    let (by, heading) = match by {
        Grouping::Day => ("day", "DAY"),
        Grouping::User => ("user", "USER"),
        Grouping::Job => return spending_by_job(session, &period).await,
    };
    let mut query = period.query("from", "to");
    query.push(("by", Some(by.into())));
    let page = session.client.list::<books::Spending>(&path("/v1/ledger/spending", &query), usize::MAX).await?;
    let columns: &[Column<books::Spending>] = &[
        column(heading, |row| row.label().into()),
        field!("CHARGED", charged),
        field!("REFUNDED", refunded),
        field!("SPENT", spent),
    ];
    output::list(format, &page, &page.data, columns);
    print_total(format, page.data.iter().map(|row| &row.spent));
    Ok(0)
}

async fn spending_by_job(session: &Session, period: &Period) -> CommandResult {
    let format = session.global.format;
    let query = period.query("created_after", "created_before");
    let page = session.client.list::<Job>(&path("/v1/jobs", &query), usize::MAX).await?;
    output::list(format, &page, &page.data, JOBS);
    print_total(format, page.data.iter().map(|job| &job.credits.spent));
    output::hint(format, "this list leaves out refunds and deleted jobs; `--by day` and `--by user` include them");
    Ok(0)
}

fn print_total<'a>(format: Format, amounts: impl Iterator<Item = &'a String>) {
    if format.is_table() {
        let total = amounts.filter_map(|amount| read_signed_credits(amount)).sum();
        output::out(&format!("\ntotal  {}\n", signed_credits(total)));
    }
}

pub async fn earnings(session: &Session, Earnings { provider, held, period }: Earnings) -> CommandResult {
    let client = &session.client;
    let format = session.global.format;
    let provider_path = format!("/v1/providers/{}", ids::provider(client, provider.as_deref()).await?);
    let held_path = format!("{provider_path}/held");
    if held {
        let page = client.list::<HeldEarnings>(&held_path, usize::MAX).await?;
        if format == Format::Csv {
            output::out(&(HeldEarnings::CSV_HEADING.to_owned() + &output::join(&page.data, "", |row| row.csv_row())));
        } else {
            output::list(format, &page, &page.data, HELD);
        }
        return Ok(0);
    }

    let earnings_path = path(&format!("{provider_path}/earnings"), &period.query("from", "to"));
    session.print_list(&earnings_path, usize::MAX, EARNINGS).await?;
    if !format.is_table() {
        return Ok(0);
    }
    let held = client.list::<HeldEarnings>(&held_path, HELD_ROWS_MAX).await?;
    if !held.data.is_empty() {
        output::out("\n");
        output::list(format, &held, &held.data, HELD);
    }
    if held.next_page_token.is_some() {
        output::hint(format, &format!("showing the first {HELD_ROWS_MAX} held amounts; use --held to see all"));
    }
    output::out("\n");
    output::object(format, &client.get::<Body<Provider>>(&provider_path).await?, TOTALS);
    Ok(0)
}
