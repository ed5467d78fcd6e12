//! The group page: the jobs of a group as one table, and its plot.

use super::files::{self, Partial};
use crate::api::{self, with_query};
use crate::components::{Properties, link, page_header, percent_bar};
use crate::forms::Form;
use crate::forms::action::Action;
use crate::forms::input::Input;
use crate::layout::{self, Page};
use crate::result_table::plot::{POINTS_MAX, Sample};
use crate::result_table::{Cell, Columns, PAGE_SIZE, Row, Table, View, state_tabs};
use crate::security::PageResult;
use crate::session::Session;
use axum::body::Body;
use axum::extract::{Path, Query};
use axum::http::{HeaderMap, Method};
use axum::response::{IntoResponse, Redirect};
use forge_api::delivery::{Shortfall, Wanted};
use forge_api::group::{Group, GroupChange, GroupId, GroupRow};
use forge_api::job::{Job, JobState};
use forge_api::readable::{counted, grouped};
use forge_api::requests::ReasonRequest;
use forge_api::table::{self, Column};
use forge_api::{Code, Problem};
use forge_event::{Permission, Reach};
use futures::future::try_join_all;
use maud::{Html, html};
use serde::de::IgnoredAny;
use serde_json::json;
use std::cmp::Ordering;

/// Maximum number of concurrent requests about the jobs of a group.
const REQUESTS_MAX: usize = 16;

/// Returns the URL of the page of a job's group. That page cannot show a past time, so when the user is viewing the
/// past, the URL is that of the job list, filtered by the group.
pub fn url(session: &Session, job: &Job, id: &str) -> String {
    let project = if session.projects.is_empty() { "" } else { job.project.as_str() };
    match session.past {
        Some(_) => with_query("/jobs", [("group", id)]),
        None => with_query(&format!("/groups/{id}"), [("project", project)]),
    }
}

/// Renders a link to the job's group, if it has one.
pub fn link_from(session: &Session, job: &Job) -> Option<Html> {
    job.group.as_ref().map(|group| html! { "Group " (link(&url(session, job, &group.id), &group.name)) })
}

/// Renders a group's page, with its progress, a plot of a sweep's results, and the table of its jobs.
pub async fn show(session: Session, Path(id): Path<String>, Query(mut view): Query<View>) -> PageResult {
    view.path = format!("/groups/{id}");
    let list_url = with_query("/jobs", [("group", &*id)]);
    let group: Group = match session.api.get(format!("/v1/groups/{id}")).await {
        // The group is too large for one table, so show it in the paged job list instead.
        Err(problem) if problem.code == Code::NotSupported => return Ok(Redirect::to(&list_url).into_response()),
        group => group?,
    };
    let count = group.rows.len() as u64;
    let active = group.active_count();
    let in_state = |state: JobState| group.by_state.get(&state).copied().unwrap_or(0);
    let stats = Properties::new()
        .add("Finished", format!("{} of {}", grouped(count - active), grouped(group.size)))
        .add("Succeeded", grouped(in_state(JobState::Succeeded)))
        .add("Failed", grouped(in_state(JobState::Failed)))
        .add_if_some("Credits spent", session.credits(&group.credits_spent));
    let details = html! {
        span class="id" { (group.id) }
        span { "Group of " (counted(count, "job")) @if let Some(owner) = &group.owner { " by " (owner) } }
        @if !group.parameters.is_empty() { span { "Varies " (group.parameters.join(", ")) } }
        (link(&list_url, "View in job list"))
    };
    let title = group.name.clone();
    let columns = Columns::new(table::Table::of_group(&group));
    let main = html! {
        (page_header(&title, Some(details), actions(&session, &group, &view)))
        div #progress class="progress" {
            (stats.stats())
            @if active > 0 { (percent_bar((count - active) * 100 / group.size.max(1))) }
        }
        @if count < group.size {
            p #shortfall class="muted intro" {
                "The group has " (grouped(count)) " of its " (counted(group.size, "job"))
                ". The other jobs have not been submitted yet, or were deleted."
            }
        }
        @if !group.parameters.is_empty() { (plot(&group, &columns, &view)) }
        (table(&group, &columns, &view))
    };
    let command = format!("forge job result {id}");
    // The page updates itself while jobs are active or still to be submitted. A group without parameters is not a sweep
    // of known size, and may get another job at any time.
    let is_live = active > 0 || count < group.size || group.parameters.is_empty();
    Ok(layout::page(&session, Page { title: &title, tab: "/jobs", command: &command, is_live, main }).await)
}

/// Renders the buttons that retry, cancel or delete the group, if the user may do so.
fn actions(session: &Session, group: &Group, view: &View) -> Html {
    let action = |verb: &str| Action::new(with_query(&format!("{}/{verb}", view.path), [("project", &*view.project)]));
    let active = group.active_count();
    let retryable_count = group.rows.iter().filter(|row| row.can_be_retried()).count() as u64;
    let is_own = group.id.parse().is_ok_and(|id: GroupId| session.key.user == Some(id.owner.to_string()));
    let may_change_any_job = session.key.credential().reach(Permission::ChangeJobs) == Reach::Everything;
    html! {
        @if session.may_change(Permission::ChangeJobs) && (is_own || may_change_any_job) {
            // Only the group's owner can retry here: anyone else's retries would not join this group.
            @if retryable_count > 0 && is_own {
                (action("retry").form(session, &format!("Retry {}", counted(retryable_count, "unsuccessful job")), "primary"))
            }
            @if active > 0 {
                (action("cancel")
                    .note(format!("This cancels {}. The results of finished jobs are kept.", counted(active, "active job")))
                    .input(Input::text("reason", "Reason (optional)"), "")
                    .menu(session, "Cancel", "Cancel group", "danger"))
            } @else {
                @let jobs = counted(group.rows.len() as u64, "job");
                (action("delete")
                    .note(format!("This deletes {jobs} with their results and output files, and cannot be undone."))
                    .menu(session, "Delete", "Delete group", "danger"))
            }
        }
    }
}

/// Cancels all active jobs of a group. If that fails halfway, submitting the form again cancels the rest.
pub async fn cancel(session: Session, Path(id): Path<String>, Query(view): Query<View>, form: Form) -> PageResult {
    let request = ReasonRequest { reason: form.non_empty("reason") };
    // One request may cancel only some of the jobs.
    while !session.api.post::<GroupChange>(format!("/v1/groups/{id}/cancel"), &request, None).await?.complete {}
    back_to(&id, &view)
}

/// Deletes the group's jobs, repeating the request until the API reports that none is left.
pub async fn delete(session: Session, Path(id): Path<String>) -> PageResult {
    loop {
        let response =
            session.api.send(Method::DELETE, &format!("/v1/groups/{id}"), HeaderMap::new(), Body::empty()).await?;
        if api::json::<GroupChange>(response).await?.complete {
            return Ok(Redirect::to("/jobs").into_response());
        }
    }
}

/// Resubmits the unsuccessful jobs. If that fails halfway, sending the form again resubmits the rest.
pub async fn retry(session: Session, Path(id): Path<String>, Query(view): Query<View>, form: Form) -> PageResult {
    let group: Group = session.api.get(format!("/v1/groups/{id}")).await?;
    let retries = group.retries(&json!({})).into_iter().map(|(job, body)| (format!("/v1/jobs/{job}/retry"), body));
    for some in Vec::from_iter(retries).chunks(REQUESTS_MAX) {
        try_join_all(some.iter().map(|(path, body)| session.post_once::<IgnoredAny>(path, body, &form))).await?;
    }
    back_to(&id, &view)
}

fn back_to(id: &str, view: &View) -> PageResult {
    Ok(Redirect::to(&with_query(&format!("/groups/{id}"), [("project", &*view.project)])).into_response())
}

/// Downloads a group's table of jobs, with their parameters and results, as a CSV file.
pub async fn csv(session: Session, Path(id): Path<String>, Query(partial): Query<Partial>) -> PageResult {
    let group: Group = session.api.get(format!("/v1/groups/{id}")).await?;
    if let Some(shortfall) = shortfall(&group, partial.wanted(Wanted::Whole)) {
        let problem = Problem::new(shortfall.code(), format!("the results of group {id} are incomplete or recalled"));
        return Err(problem.with_fix("reload the group's page, and download the partial table").into());
    }
    Ok(files::csv(&partial.file_name(&id, "csv"), group.to_csv().into()))
}

/// Returns a reason why a group's table is less than is `wanted`, if there is one.
fn shortfall(group: &Group, wanted: Wanted) -> Option<Shortfall> {
    if wanted == Wanted::Whole && (group.rows.len() as u64) < group.size {
        return Some(Shortfall::Unfinished);
    }
    group.rows.iter().find_map(|row| Shortfall::of(row.state, row.recalled, wanted))
}

fn row(columns: &Columns<GroupRow>, job: &GroupRow) -> Row {
    Row {
        id: job.job.clone(),
        url: format!("/jobs/{}", job.job),
        state: if job.recalled { "recalled" } else { job.state.name() },
        note: job.error.as_ref().map(|error| error.detail.clone()).filter(|detail| !detail.is_empty()),
        cells: columns.cells(job),
    }
}

/// Plots the results of a group's first [`POINTS_MAX`] successful jobs. Jobs whose results were recalled, because an
/// agent turned out to be wrong, are left out.
fn plot(group: &Group, columns: &Columns<GroupRow>, view: &View) -> Html {
    let succeeded = || group.rows.iter().filter(|job| job.state == JobState::Succeeded && !job.recalled);
    let rows: Vec<Row> = succeeded().take(POINTS_MAX).map(|job| row(columns, job)).collect();
    let all = counted(succeeded().count() as u64, "succeeded job");
    let description = if succeeded().count() > POINTS_MAX {
        format!("The first {} of {all}.", grouped(POINTS_MAX as u64))
    } else {
        format!("All {all}.")
    };
    Sample { noun: "job", columns: &columns.all, rows: &rows, description }.section(view)
}

/// Renders the group's table of jobs. The API returns all rows, so they are filtered, sorted and paged here. The `page`
/// parameter is the index of the first row to show.
fn table(group: &Group, columns: &Columns<GroupRow>, view: &View) -> Html {
    let matching = group.rows.iter().filter(|job| view.state.is_empty() || job.state.name() == view.state);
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
        next_page: if end < rows.len() { Some(end.to_string()) } else { None },
    };
    let partial = Partial { partial: shortfall(group, Wanted::Whole).is_some() };
    let csv = with_query(&format!("{}/jobs.csv", view.path), [("project", &*view.project), partial.parameter()]);
    let counts: Vec<(&str, u64)> = group.by_state.iter().map(|(state, count)| (state.name(), *count)).collect();
    html! {
        section #table {
            div class="row between" { h2 { "Jobs" } (partial.csv_link(&csv)) }
            (state_tabs(view, &counts))
            (table.render(view))
        }
    }
}

/// Sorts as the API sorts tasks: numbers before text, and missing values last in either direction.
fn sort(rows: &mut [Row], columns: &[Column], view: &View) {
    let directed = |order: Ordering| if view.is_descending() { order.reverse() } else { order };
    // Text counts as infinity, which puts it after all numbers.
    let number = |cell: &Cell| cell.number.unwrap_or(f64::INFINITY);
    match columns.iter().position(|column| column.key == view.sort) {
        Some(index) => rows.sort_by(|a, b| {
            let a = &a.cells[index];
            let b = &b.cells[index];
            let by_value = number(a).total_cmp(&number(b)).then_with(|| a.text.cmp(&b.text));
            let missing_last = a.text.is_empty().cmp(&b.text.is_empty());
            missing_last.then(directed(by_value))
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
