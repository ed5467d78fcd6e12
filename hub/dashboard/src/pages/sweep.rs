//! The sweep page: the jobs of a sweep as one table, and its plot.

use super::files;
use crate::api::with_query;
use crate::components::{Properties, confirmation, link, page_header, percent_bar};
use crate::form::Form;
use crate::layout::{self, Page};
use crate::result_table::plot::{POINTS_MAX, Sample};
use crate::result_table::{Cell, Columns, PAGE_SIZE, Row, Table, View, state_tabs};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::{Path, Query};
use axum::response::{IntoResponse, Redirect};
use forge_api::job::{Job, JobState};
use forge_api::readable::{counted, credits, grouped};
use forge_api::requests::ReasonRequest;
use forge_api::sweep::{self, Sweep, SweepRow};
use forge_api::table::{self, Column};
use forge_api::{Code, Problem};
use forge_event::Permission;
use futures::future::try_join_all;
use maud::{Markup, html};
use serde::de::IgnoredAny;
use serde_json::json;
use std::cmp::Ordering;

/// Maximum number of concurrent requests about the jobs of a sweep.
const REQUESTS_MAX: usize = 16;

/// Renders a link to the job's sweep, if it has one. Sweeps have no history.
pub fn link_from(session: &Session, job: &Job) -> Option<Markup> {
    // A client can give the label any value.
    let is_id = |id: &&String| id.starts_with('s') && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let id = job.labels.get(sweep::LABEL).filter(is_id).filter(|_| session.past.is_none())?;
    let project = if session.projects.is_empty() { "" } else { job.project.as_str() };
    Some(html! { "Sweep " a class="id" href=(with_query(&format!("/sweeps/{id}"), [("project", project)])) { (id) } })
}

pub async fn show(session: Session, Path(id): Path<String>, Query(mut view): Query<View>) -> PageResult {
    view.path = format!("/sweeps/{id}");
    let sweep: Sweep = session.api.get(format!("/v1/sweeps/{id}")).await?;
    let count = sweep.rows.len() as u64;
    let active = sweep.active_count();
    let in_state = |state: JobState| sweep.by_state.get(&state).copied().unwrap_or(0);
    let stats = Properties::new()
        .add("Finished", format!("{} of {}", grouped(count - active), grouped(sweep.size)))
        .add("Succeeded", grouped(in_state(JobState::Succeeded)))
        .add("Failed", grouped(in_state(JobState::Failed)))
        .add("Credits spent", credits(&sweep.credits_spent));
    let details = html! {
        span { (counted(count, &format!("{} job", sweep.kind))) }
        span { "Varies " (sweep.parameters.join(", ")) }
        (link(&with_query("/jobs", [("search", &*format!("{}={id}", sweep::LABEL))]), "View in job list"))
    };
    let title = format!("Sweep {id}");
    let columns = Columns::new(table::Table::of_sweep(&sweep));
    let main = html! {
        (page_header(&title, Some(details), actions(&session, &sweep, &view)))
        div #progress class="progress" {
            (stats.stats())
            @if active > 0 { (percent_bar((count - active) * 100 / sweep.size.max(1))) }
        }
        @if count < sweep.size {
            p #shortfall class="muted intro" {
                "The sweep has " (grouped(count)) " of its " (counted(sweep.size, "job"))
                ". The others have not been submitted yet, or were deleted."
            }
        }
        (plot(&sweep, &columns, &view))
        (table(&sweep, &columns, &view))
    };
    let command = format!("forge job result {id}");
    let is_live = active > 0 || count < sweep.size;
    Ok(layout::page(&session, Page { title: &title, tab: "/jobs", command: &command, is_live, main }))
}

fn actions(session: &Session, sweep: &Sweep, view: &View) -> Markup {
    let url = |verb: &str| with_query(&format!("{}/{verb}", view.path), [("project", &*view.project)]);
    let active = sweep.active_count();
    let due = sweep.rows.iter().filter(|row| row.can_be_retried()).count() as u64;
    html! {
        @if session.may_change(Permission::SubmitJobs) {
            @if due > 0 {
                form method="post" action=(url("retry")) {
                    button class="primary" { "Retry " (counted(due, "unsuccessful job")) }
                }
            }
            @if active > 0 {
                (confirmation("Cancel", "danger", &url("cancel"), html! {
                    p { "This cancels " (counted(active, "active job")) ". The results of finished jobs are kept." }
                    label { "Reason (optional)" input name="reason"; }
                    button class="danger" { "Cancel sweep" }
                }))
            }
        }
    }
}

/// Cancels the active jobs. If that fails halfway, sending the form again cancels the rest.
pub async fn cancel(session: Session, Path(id): Path<String>, Query(view): Query<View>, form: Form) -> PageResult {
    let sweep: Sweep = session.api.get(format!("/v1/sweeps/{id}")).await?;
    let request = ReasonRequest { reason: form.non_empty("reason") };
    let active: Vec<&SweepRow> = sweep.rows.iter().filter(|row| !row.state.is_final()).collect();
    for rows in active.chunks(REQUESTS_MAX) {
        try_join_all(rows.iter().map(|row| cancel_job(&session, &row.job, &request))).await?;
    }
    back_to(&id, &view)
}

async fn cancel_job(session: &Session, id: &str, request: &ReasonRequest) -> Result<(), Problem> {
    match session.api.post::<IgnoredAny>(format!("/v1/jobs/{id}/cancel"), request, None).await {
        // The job has finished in the meantime.
        Err(problem) if problem.code == Code::InvalidTransition => Ok(()),
        done => done.map(drop),
    }
}

/// Resubmits the unsuccessful jobs. If that fails halfway, sending the form again resubmits the rest.
pub async fn retry(session: Session, Path(id): Path<String>, Query(view): Query<View>) -> PageResult {
    let sweep: Sweep = session.api.get(format!("/v1/sweeps/{id}")).await?;
    let due: Vec<&SweepRow> = sweep.rows.iter().filter(|row| row.can_be_retried()).collect();
    for rows in due.chunks(REQUESTS_MAX) {
        try_join_all(rows.iter().map(|row| retry_job(&session, &row.job))).await?;
    }
    back_to(&id, &view)
}

/// The idempotency key makes a double click harmless.
async fn retry_job(session: &Session, id: &str) -> Result<IgnoredAny, Problem> {
    session.api.post(format!("/v1/jobs/{id}/retry"), &json!({}), Some(&format!("retry-{id}"))).await
}

fn back_to(id: &str, view: &View) -> PageResult {
    Ok(Redirect::to(&with_query(&format!("/sweeps/{id}"), [("project", &*view.project)])).into_response())
}

/// Downloads the whole table.
pub async fn csv(session: Session, Path(id): Path<String>) -> PageResult {
    let sweep: Sweep = session.api.get(format!("/v1/sweeps/{id}")).await?;
    Ok(files::csv(&format!("{id}.csv"), sweep.to_csv().into()))
}

fn row(columns: &Columns<SweepRow>, job: &SweepRow) -> Row {
    Row {
        id: job.job.clone(),
        url: format!("/jobs/{}", job.job),
        state: if job.recalled { "recalled" } else { job.state.name() },
        note: job.error.as_ref().map(|error| error.detail.clone()).filter(|detail| !detail.is_empty()),
        cells: columns.cells(job),
    }
}

fn plot(sweep: &Sweep, columns: &Columns<SweepRow>, view: &View) -> Markup {
    let succeeded = || sweep.rows.iter().filter(|job| job.state == JobState::Succeeded && !job.recalled);
    let rows: Vec<Row> = succeeded().take(POINTS_MAX).map(|job| row(columns, job)).collect();
    let all = counted(succeeded().count() as u64, "succeeded job");
    let description = match succeeded().count() > POINTS_MAX {
        true => format!("The first {} of {all}.", grouped(POINTS_MAX as u64)),
        false => format!("All {all}."),
    };
    Sample { noun: "job", columns: &columns.all, rows: &rows, description }.section(view)
}

/// The API returns a sweep whole, so it is filtered, sorted and paged here. A page is named by its first row.
fn table(sweep: &Sweep, columns: &Columns<SweepRow>, view: &View) -> Markup {
    let matching = sweep.rows.iter().filter(|job| view.state.is_empty() || job.state.name() == view.state);
    let mut rows: Vec<Row> = matching.map(|job| row(columns, job)).collect();
    sort(&mut rows, &columns.all, view);
    let first = view.page.parse::<usize>().unwrap_or(0).min(rows.len());
    let end = (first + PAGE_SIZE).min(rows.len());
    let table = Table {
        noun: "job",
        columns: &columns.all,
        rows: &rows[first..end],
        is_sortable: true,
        total: Some(rows.len() as u64),
        next_page: (end < rows.len()).then(|| end.to_string()),
    };
    let csv = with_query(&format!("{}/jobs.csv", view.path), [("project", &*view.project)]);
    let counts: Vec<(&str, u64)> = sweep.by_state.iter().map(|(state, count)| (state.name(), *count)).collect();
    html! {
        section #table {
            div class="row between" { h2 { "Jobs" } a href=(csv) download { "Download CSV" } }
            (state_tabs(view, &counts))
            (table.render(view))
        }
    }
}

/// Sorts as the API sorts tasks: numbers before text, and missing values last in either direction.
fn sort(rows: &mut [Row], columns: &[Column], view: &View) {
    let directed = |order: Ordering| if view.is_descending() { order.reverse() } else { order };
    let number = |cell: &Cell| cell.number.unwrap_or(f64::INFINITY);
    match columns.iter().position(|column| column.key == view.sort) {
        Some(at) => rows.sort_by(|a, b| {
            let a = &a.cells[at];
            let b = &b.cells[at];
            let by_value = number(a).total_cmp(&number(b)).then_with(|| a.text.cmp(&b.text));
            a.text.is_empty().cmp(&b.text.is_empty()).then(directed(by_value))
        }),
        None if view.sort == "state" => rows.sort_by(|a, b| directed(a.state.cmp(b.state))),
        None if view.is_descending() => rows.reverse(),
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_sorted_by_value_and_missing_values_come_last() {
        let columns = [Column::new(table::Role::Parameter, "params.n".into(), "n", false)];
        let sorted = |order: &str| {
            let mut rows = ["", "10", "many", "9"].map(|text| Row { cells: vec![Cell::text(text)], ..Row::default() });
            let view = serde_json::from_value(serde_json::json!({"sort": "params.n", "order": order}));
            sort(&mut rows, &columns, &view.expect("valid view"));
            rows.map(|row| row.cells[0].text.clone())
        };
        assert_eq!(sorted(""), ["9", "10", "many", ""]);
        assert_eq!(sorted("desc"), ["many", "10", "9", ""]);
    }
}
