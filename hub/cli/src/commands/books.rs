//! `forge ledger spending` and `forge ledger earnings`.

use crate::arguments::time::time;
use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, Column, Format, column, field};
use clap::{Args, ValueEnum};
use forge_api::agent::Provider;
use forge_api::books::{self, DailyEarnings, HeldEarnings};
use forge_api::job::Job;
use forge_api::text::{read_signed_credits, signed_credits};
use forge_client::{Body, path};
use forge_event::Timestamp;

const DAY_S: u64 = 86_400;
const DAY_MS: u64 = 1000 * DAY_S;
/// Maximum number of held amounts (earnings that are not payable yet) that are shown below a provider's earnings.
const HELD_ROWS_MAX: usize = 50;

#[derive(Args)]
struct Period {
    /// Only from this date or number of days ago (UTC), e.g. 2026-12-01 or 30d; a list of jobs also takes a timestamp
    #[arg(long, value_name = "TIME", value_parser = bound)]
    since: Option<Timestamp>,
    /// Only before this date or number of days ago
    #[arg(long, value_name = "TIME", value_parser = bound)]
    until: Option<Timestamp>,
}

/// Parses a [`time`], except that whole days ago, such as `30d`, mean the start of that day.
fn bound(text: &str) -> Result<Timestamp, String> {
    let Timestamp(ms) = time(text)?;
    // A month or a year is not a whole number of days, but is meant as one.
    let is_days_ago = humantime::parse_duration(text)
        .is_ok_and(|ago| ago.as_secs().is_multiple_of(DAY_S) || ago.as_secs() >= 30 * DAY_S);
    Ok(Timestamp(if is_days_ago { ms - ms % DAY_MS } else { ms }))
}

impl Period {
    /// Returns query parameters with these names for the two bounds.
    fn query(&self, from: &'static str, to: &'static str) -> Vec<(&'static str, Option<String>)> {
        vec![(from, self.since.map(|time| time.to_string())), (to, self.until.map(|time| time.to_string()))]
    }

    /// Returns the query parameters for daily totals, or fails if a bound is within a day.
    fn daily_query(&self) -> Result<Vec<(&'static str, Option<String>)>, Failure> {
        if let Some(time) = self.since.into_iter().chain(self.until).find(|time| !time.0.is_multiple_of(DAY_MS)) {
            let failure = Failure::usage(format!("these totals are for whole days in UTC, but {time} is within a day"));
            return Err(failure.with_fix(
                "give a date; for a time of day, use `forge ledger spending --by job` or `forge ledger statement`",
            ));
        }
        Ok(self.query("from", "to"))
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
    let mut query = period.daily_query()?;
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

    let earnings_path = path(&format!("{provider_path}/earnings"), &period.daily_query()?);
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

#[cfg(test)]
mod tests {
    use super::*;

    fn since(text: &str) -> Period {
        Period { since: Some(bound(text).expect("a valid time")), until: None }
    }

    #[test]
    fn time_of_day_is_kept_or_refused_but_never_cut_off() {
        let period = since("2026-12-01T08:30:00Z");
        let sent = period.query("after", "before")[0].1.clone().expect("the period has a start");
        assert!(sent.starts_with("2026-12-01T08:30:00"), "{sent}");
        assert!(period.daily_query().is_err());
    }

    #[test]
    fn dates_and_days_ago_start_at_midnight() {
        for text in ["2026-12-01", "2026-12-01T00:00:00Z", "yesterday", "30d", "2w", "1month"] {
            assert!(since(text).daily_query().is_ok(), "{text}");
        }
    }
}
