//! The ledger page: the project's balance, and its spending by day, user and job.

use super::{csv, files, providers};
use crate::api::{Api, with_query};
use crate::charts;
use crate::components::{Properties, empty_state, link, name_of, page_header, pagination, table};
use crate::layout::{self, Page};
use crate::links::{event_link, id_link};
use crate::security::PageResult;
use crate::session::Session;
use axum::body::Body;
use axum::extract::Query;
use forge_api::books::Spending;
use forge_api::csv::{JOB_HEADING, job_row};
use forge_api::job::Job;
use forge_api::ledger::{Account, AccountBalance, LedgerEntry, Statement};
use forge_api::project::Project;
use forge_api::readable::credits;
use forge_api::{Code, Problem, page};
use forge_event::Permission;
use futures::{StreamExt, TryStreamExt, stream};
use maud::{Html, html};
use serde::Deserialize;
use std::io;

const PAGE_SIZE: &str = "50";
const JOB_COLUMNS: [(&str, &str); 5] =
    [("Job", ""), ("Kind", "hide-sm"), ("User", ""), ("Submitted", "hide-sm"), ("Charged", "num")];
const ENTRY_COLUMNS: [(&str, &str); 5] =
    [("Event", ""), ("Time", "hide-sm"), ("Type", ""), ("Reference", ""), ("Amount", "num")];

/// How the ledger page's table is broken down: one row per day, user, job or raw ledger entry.
#[derive(Clone, Copy, PartialEq, Deserialize, Default)]
#[serde(rename_all = "snake_case")]
enum By {
    #[default]
    Day,
    User,
    Job,
    Entry,
}

impl By {
    const ALL: [By; 4] = [By::Day, By::User, By::Job, By::Entry];

    fn name(self) -> &'static str {
        match self {
            By::Day => "day",
            By::User => "user",
            By::Job => "job",
            By::Entry => "entry",
        }
    }

    fn tab(self) -> String {
        if self == By::Entry { "Raw entries".into() } else { format!("By {}", self.name()) }
    }
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    by: By,
    page: String,
}

impl Params {
    fn next_url(&self, token: Option<&str>) -> Option<String> {
        token.map(|token| with_query("/ledger", [("by", self.by.name()), ("page", token)]))
    }
}

/// Shows the selected project's balances, a chart of its spending, and one page of the chosen table.
pub async fn show(session: Session, Query(params): Query<Params>) -> PageResult {
    let project = session.require_project()?;
    let from = first_day(&session.api).await?;
    let recent_path = with_query("/v1/ledger/spending", [("from", &*from), ("limit", &charts::DAYS.to_string())]);
    let recent_days = session.api.get::<page::Page<Spending>>(recent_path).await?.data;
    let spent_by_day = recent_days.iter().map(|row| (row.label(), row.spent.as_str()));
    let rows = match params.by {
        By::Day | By::User => totals(&session, &params, &from).await?,
        By::Job => jobs(&session, &params).await?,
        By::Entry => entries(&session, &params).await?,
    };

    // The credits reserved for a job are in an account of its own.
    let reserved_for = |(account, balance): (Account, String)| match account {
        Account::JobEscrow(id) => Some(html! { dt { (id_link(&id.to_string())) } dd { (credits(&balance)) } }),
        _ => None,
    };
    let reserved = Vec::from_iter(accounts(&session, "").await?.into_iter().filter_map(reserved_for));

    let stats = Properties::new()
        .add("Available credits", credits(&project.available))
        .add("Reserved credits", credits(&project.escrow));
    let download = html! { a class="btn" href={ "/ledger.csv?by=" (params.by.name()) } download { "Download CSV" } };
    let main = html! {
        (page_header("Ledger", None, download))
        (stats.stats())
        div class="with-sidebar" {
            section #spending {
                (charts::daily_credits("Spending", &session.clock, spent_by_day))
                @if !from.is_empty() {
                    p class="muted" { "The totals by day and by user start on " (from) ". Earlier events have been pruned." }
                }
                nav class="tabs" aria-label="Tables" {
                    @for by in By::ALL.into_iter().filter(|by| *by != By::Job || session.may(Permission::ReadJobs)) {
                        a href={ "/ledger?by=" (by.name()) } aria-current=[(by == params.by).then_some("true")] { (by.tab()) }
                    }
                }
                (rows)
            }
            div {
                @if !reserved.is_empty() {
                    section #reserved { h2 { "Reserved by job" } dl class="properties" { @for row in reserved { (row) } } }
                }
                @if session.may(Permission::ObserveCluster) { (all_accounts(&session).await?) }
            }
        }
    };
    let command = match params.by {
        By::Entry => "forge ledger statement".into(),
        by if by == By::Job || from.is_empty() => format!("forge ledger spending --by {}", by.name()),
        by => format!("forge ledger spending --by {} --since {from}", by.name()),
    };
    let is_live = params.page.is_empty();
    Ok(layout::page(&session, Page { title: "Ledger", tab: "/ledger", command: &command, is_live, main }).await)
}

/// Returns the first day with a complete total if pruning has removed earlier spending, and otherwise an empty string.
async fn first_day(api: &Api) -> Result<String, Problem> {
    match api.get::<page::Page<Spending>>("/v1/ledger/spending?limit=1").await {
        Ok(_) => Ok(String::new()),
        Err(problem) => match problem.more.get("first_day").and_then(|day| day.as_str()) {
            Some(day) if problem.code == Code::HistoryPruned => Ok(day.into()),
            _ => Err(problem),
        },
    }
}

/// Renders a page of the spending by day or by user, starting on the day `from`.
async fn totals(session: &Session, params: &Params, from: &str) -> Result<Html, Problem> {
    let query = [("by", params.by.name()), ("from", from), ("limit", PAGE_SIZE), ("page_token", &params.page)];
    let page: page::Page<Spending> = session.api.get(with_query("/v1/ledger/spending", query)).await?;
    if page.data.is_empty() {
        let heading = if from.is_empty() { "Nothing spent yet".into() } else { format!("Nothing spent since {from}") };
        return Ok(empty_state(&heading, html! { p { "Jobs are charged as their results arrive." } }));
    }
    let first_heading = if params.by == By::Day { "Day (UTC)" } else { "User" };
    let columns = [(first_heading, ""), ("Charged", "num"), ("Refunded", "num"), ("Spent", "num")];
    let rows = page.data.iter().map(|row| {
        html! {
            tr {
                th scope="row" { (row.label()) }
                @for amount in [&row.charged, &row.refunded, &row.spent] { td class="num" { (credits(amount)) } }
            }
        }
    });
    let next_url = params.next_url(page.next_page_token.as_deref());
    Ok(html! { (table(&columns, rows)) (pagination(page.data.len(), None, params.by.name(), next_url)) })
}

/// Renders a page of jobs with their charges.
async fn jobs(session: &Session, params: &Params) -> Result<Html, Problem> {
    let query = [("limit", PAGE_SIZE), ("page_token", &params.page)];
    let page: page::Page<Job> = session.api.get(with_query("/v1/jobs", query)).await?;
    let rows = page.data.iter().map(|job| {
        html! {
            tr #(job.id) {
                th scope="row" { (link(&format!("/jobs/{}", job.id), name_of(job))) }
                td class="hide-sm" { (job.kind) }
                td { (job.owner.as_deref().unwrap_or_default()) }
                td class="hide-sm nowrap" { (session.clock.minutes(&job.created_at)) }
                td class="num" { (credits(&job.credits.spent)) }
            }
        }
    });
    Ok(html! {
        (table(&JOB_COLUMNS, rows))
        (pagination(page.data.len(), None, "job", params.next_url(page.next_page_token.as_deref())))
        p class="muted" { "Refunds and deleted jobs are not in this table. They count only in the totals by day and by \
            user." }
    })
}

/// Renders one page of the raw ledger entries for the project's account of available credits.
async fn entries(session: &Session, params: &Params) -> Result<Html, Problem> {
    let query = [("limit", PAGE_SIZE), ("page_token", &params.page)];
    let statement: Statement = session.api.get(with_query("/v1/ledger/statements", query)).await?;
    let next_url = params.next_url(statement.next_page_token.as_deref());
    Ok(html! {
        (entry_table(session, &statement, next_url))
        p class="muted" { "A job reserves credits when it starts, and releases what it did not spend." }
    })
}

/// Renders one page of an account's entries, newest first.
pub fn entry_table(session: &Session, statement: &Statement, next_url: Option<String>) -> Html {
    html! {
        (table(&ENTRY_COLUMNS, statement.entries.iter().rev().map(|entry| entry_row(session, entry))))
        (pagination(statement.entries.len(), None, "transaction", next_url))
    }
}

fn entry_row(session: &Session, entry: &LedgerEntry) -> Html {
    html! {
        tr id={ "e" (entry.index) } {
            td class="nowrap" { (event_link(entry.index)) }
            td class="hide-sm" { (session.clock.seconds(&entry.at)) }
            td class="id wrap" { (entry.r#type) }
            td {
                @if let Some(job) = &entry.job { (id_link(job)) }
                @if let Some(reference) = &entry.reference { (reference) }
            }
            td class="num" { (credits(&entry.amount)) }
        }
    }
}

/// Fetches up to 500 ledger accounts with their balances. If `order` is empty, they are the selected project's
/// accounts. If it is `asc` or `desc`, they are the whole cluster's, in that order.
async fn accounts(session: &Session, order: &str) -> Result<Vec<(Account, String)>, Problem> {
    let whole_cluster = if order.is_empty() { "" } else { "true" };
    let query = [("all", whole_cluster), ("order", order), ("limit", "500")];
    let page: page::Page<AccountBalance> = session.api.get(with_query("/v1/ledger/accounts", query)).await?;
    Ok(page.data.into_iter().filter_map(|row| Some((row.account.parse().ok()?, row.balance))).collect())
}

/// Renders every account of the cluster by its owner's name, except those of jobs, which can be very many.
async fn all_accounts(session: &Session) -> Result<Html, Problem> {
    let projects: Vec<Project> = session.api.all("/v1/projects").await?;
    let providers = providers::by_id(session).await?;
    let project_name = |id: String| projects.iter().find(|project| project.id == id).map_or(id, |it| it.name.clone());
    let provider_name = |id: String| providers.get(&id).map_or(id, |provider| provider.name.clone());

    // Projects sort before jobs, and providers and the hub after them, so one page from each end is enough.
    let is_project = |(account, _): &(Account, String)| matches!(account, Account::ProjectAvailable(_));
    let of_projects = accounts(session, "asc").await?.into_iter().filter(is_project);
    let others = accounts(session, "desc").await?.into_iter().rev().filter(|row| !is_project(row));
    let mut rows = Properties::new();
    for (account, balance) in of_projects.chain(others) {
        let name = match account {
            Account::JobEscrow(_) => continue,
            Account::ProjectAvailable(id) => format!("Project {}", project_name(id.to_string())),
            Account::ProviderHeld(id) => format!("Held for {}", provider_name(id.to_string())),
            Account::ProviderPayable(id) => format!("Payable to {}", provider_name(id.to_string())),
            Account::HubFee => "Hub's fees".into(),
            Account::HubRounding => "Hub's rounding".into(),
            Account::HubVerification => "Hub's verification".into(),
            Account::EquityIssued => "Issued".into(),
        };
        rows = rows.add(name, html! { span title=(account) { (credits(&balance)) } });
    }
    Ok(rows.section("accounts", "All accounts"))
}

/// Exports all rows of the chosen table, newest first and without rounding.
pub async fn download(session: Session, Query(Params { by, .. }): Query<Params>) -> PageResult {
    let mut name = format!("ledger-by-{}", by.name());
    let body = match by {
        By::Day | By::User => {
            let from = first_day(&session.api).await?;
            if !from.is_empty() {
                name = format!("{name}-from-{from}");
            }
            let query = [("by", by.name()), ("from", &from), ("limit", csv::PAGE_SIZE)];
            let path = with_query("/v1/ledger/spending", query);
            let rows = |rows: Vec<Spending>| rows.iter().map(Spending::csv_row).collect();
            csv::of_list(session.api, path, Spending::csv_heading(by.name()), rows).await?
        }
        By::Job => {
            let path = with_query("/v1/jobs", [("limit", csv::PAGE_SIZE)]);
            let rows = |jobs: Vec<Job>| jobs.iter().map(job_row).collect();
            csv::of_list(session.api, path, JOB_HEADING.into(), rows).await?
        }
        By::Entry => all_entries(session.api).await?,
    };
    Ok(files::csv(&format!("{name}.csv"), body))
}

/// Streams the entries of the project's available credits as CSV. A failure on the way aborts the download.
async fn all_entries(api: Api) -> Result<Body, Problem> {
    let path = |token: &str| with_query("/v1/ledger/statements", [("limit", csv::PAGE_SIZE), ("page_token", token)]);
    let lines = |statement: &Statement| String::from_iter(statement.entries.iter().rev().map(LedgerEntry::csv_row));
    let first: Statement = api.get(path("")).await?;
    let start = LedgerEntry::CSV_HEADING.to_owned() + &lines(&first);
    let rest = stream::try_unfold((api, first.next_page_token), move |(mut api, token)| async move {
        let Some(token) = token else { return Ok(None) };
        api.renew_deadline();
        let earlier: Statement = api.get(path(&token)).await?;
        Ok::<_, Problem>(Some((lines(&earlier), (api, earlier.next_page_token))))
    });
    let text = stream::iter([Ok(start)]).chain(rest);
    Ok(Body::from_stream(text.map_err(|problem: Problem| io::Error::other(problem.detail))))
}
