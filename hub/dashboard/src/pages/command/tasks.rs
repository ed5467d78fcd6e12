//! A job's tasks as a table, as a plot and as CSV.

use crate::api::{Api, with_query};
use crate::pages::csv;
use crate::pages::files::{self, Partial};
use crate::result_table::plot::{POINTS_MAX, Sample};
use crate::result_table::{Columns, PAGE_SIZE, Row, Table, View, state_tabs};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::{Path, Query};
use forge_api::delivery::{Shortfall, Wanted};
use forge_api::job::Job;
use forge_api::page::{LIMIT_MAX, Page};
use forge_api::readable::{counted, grouped};
use forge_api::table::{self, Role};
use forge_api::task::{SCAN_TASKS_MAX, Task, TaskSummary};
use forge_api::{Code, Problem};
use maud::{Html, html};
use std::time::Duration;
use tokio::time::timeout;

/// Time limit for loading the tasks of a plot.
const PLOT_TIMEOUT: Duration = Duration::from_secs(4);
const PLOT_PAGES_MAX: usize = 10;

/// Renders the tasks of a command or Python job as a table or a plot, with a column for each parameter and result
/// field.
pub struct Listing<'s> {
    job: &'s str,
    summary: &'s TaskSummary,
    columns: Columns<Task>,
}

impl<'s> Listing<'s> {
    pub fn new(job: &'s str, summary: &'s TaskSummary) -> Listing<'s> {
        Listing { job, summary, columns: Columns::new(table::Table::of_tasks(summary)) }
    }

    pub fn has_numeric_result(&self) -> bool {
        self.columns.all.iter().any(|column| column.role == Role::Result && column.is_numeric)
    }

    fn row(&self, task: &Task) -> Row {
        Row {
            id: task.task.to_string(),
            url: format!("/jobs/{}/tasks/{}", self.job, task.task),
            state: task.status(),
            note: task.detail.clone(),
            cells: self.columns.cells(task),
        }
    }

    /// Renders one page of the tasks that the view selects.
    pub async fn table(&self, session: &Session, job: &Job, view: &View) -> Result<Html, Problem> {
        let limit = PAGE_SIZE.to_string();
        let paging_query =
            [("sort", &*view.sort), ("order", &view.order), ("limit", &limit), ("page_token", &view.page)];
        let page = page(&session.api, self.job, filter(view).into_iter().chain(paging_query).collect()).await?;
        let task_counts = self.summary.counts;
        let counts_by_state = [
            ("queued", task_counts.queued),
            ("running", task_counts.running),
            ("succeeded", task_counts.succeeded),
            ("failed", task_counts.failed),
            ("cancelled", task_counts.cancelled),
        ];
        let failures = self.summary.failures.iter().filter(|group| group.cause.name() == view.cause);
        // The filter is `[state, cause]`. The count for a cause is known only if the summary is complete.
        let total = match filter(view).map(|(_, value)| value) {
            ["", ""] => Some(task_counts.total),
            [state, ""] => counts_by_state.iter().find(|(name, _)| *name == state).map(|(_, count)| *count),
            _ if self.summary.complete => Some(failures.map(|group| group.count).sum()),
            _ => None,
        };
        let rows: Vec<Row> = page.data.iter().map(|task| self.row(task)).collect();
        let table = Table {
            noun: "task",
            columns: &self.columns.all,
            rows: &rows,
            is_sortable: task_counts.total <= SCAN_TASKS_MAX,
            total,
            next_page: page.next_page_token,
        };
        let partial = Partial { partial: Shortfall::of_job(job, wanted(job, view)).is_some() };
        let csv_query = filter(view).into_iter().chain([partial.parameter()]);
        let csv_url = with_query(&format!("/jobs/{}/tasks.csv", self.job), csv_query);
        Ok(html! {
            section #table {
                div class="row between" {
                    h2 { "Tasks" }
                    div class="row" {
                        @if task_counts.total > PAGE_SIZE as u64 {
                            form #find-task class="row" action={ "/jobs/" (self.job) "/tasks" } {
                                input type="number" name="task" min="0" required
                                    aria-label="Task number" placeholder="Task number";
                                button { "Open" }
                            }
                        }
                        (partial.csv_link(&csv_url))
                    }
                }
                (state_tabs(view, &counts_by_state))
                (table.render(view))
                @if !self.summary.complete {
                    p class="muted small" { "Some result fields may have no column. Each task’s page shows all of its fields." }
                }
            }
        })
    }

    /// Plots the tasks that have succeeded, or a sample of them.
    pub async fn plot(&self, session: &Session, view: &View) -> Result<Html, Problem> {
        let total = self.summary.counts.total;
        let succeeded = self.summary.counts.succeeded;
        if succeeded < 2 || self.columns.all.iter().all(|column| column.role != Role::Parameter) {
            return Ok(html! {});
        }
        // If there are too many points, sample at random, because the first tasks of a grid cover only a few parameter
        // values. A job that is too large for the hub to scan falls back on the first tasks to finish.
        let is_random = succeeded > POINTS_MAX as u64 && total <= SCAN_TASKS_MAX;
        let sort = if is_random { "random" } else { "finished" };
        let limit = LIMIT_MAX.to_string();
        let wanted_count = succeeded.min(POINTS_MAX as u64) as usize;
        let load = async {
            let mut rows = Vec::new();
            let mut token = String::new();
            for _ in 0..PLOT_PAGES_MAX {
                let query = vec![("state", "succeeded"), ("sort", sort), ("limit", &limit), ("page_token", &token)];
                let page = page(&session.api, self.job, query).await?;
                rows.extend(page.data.iter().take(wanted_count - rows.len()).map(|task| self.row(task)));
                match page.next_page_token {
                    Some(next) if rows.len() < wanted_count => token = next,
                    _ => break,
                }
            }
            Ok::<_, Problem>(rows)
        };
        let timed_out = |_| Problem::new(Code::Overloaded, "loading the tasks timed out; the CSV file has all of them");
        let rows = timeout(PLOT_TIMEOUT, load).await.map_err(timed_out)??;
        let count = rows.len() as u64;
        let all_succeeded = counted(succeeded, "succeeded task");
        let description = if count == succeeded {
            format!("All {all_succeeded}.")
        } else if is_random {
            format!("A random sample of {} of the {all_succeeded}. The CSV file has all of them.", grouped(count))
        } else {
            format!("The first {} of the {all_succeeded} to finish. The CSV file has all of them.", grouped(count))
        };
        Ok(Sample { noun: "task", columns: &self.columns.all, rows: &rows, description }.section(view))
    }
}

fn filter(view: &View) -> [(&'static str, &str); 2] {
    [("state", &view.state), ("cause", &view.cause)]
}

/// Returns how much of a job's results the CSV file of a view asks for.
fn wanted(job: &Job, view: &View) -> Wanted {
    let is_filtered = !view.state.is_empty() || !view.cause.is_empty();
    if is_filtered || job.open { Wanted::Part } else { Wanted::Whole }
}

async fn page(api: &Api, job: &str, query: Vec<(&str, &str)>) -> Result<Page<Task>, Problem> {
    api.get(with_query(&format!("/v1/jobs/{job}/tasks"), query)).await
}

/// Downloads all of a job's tasks that match the filter as a CSV file, in order of task number.
pub async fn csv(
    session: Session,
    Path(id): Path<String>,
    Query(view): Query<View>,
    Query(partial): Query<Partial>,
) -> PageResult {
    let job: Job = session.api.get(format!("/v1/jobs/{id}")).await?;
    if let Some(shortfall) = Shortfall::of_job(&job, partial.wanted(wanted(&job, &view))) {
        return Err(shortfall.problem(&job).into());
    }
    let table = table::Table::of_tasks(&session.api.get(format!("/v1/jobs/{id}/tasks/summary")).await?);
    let query = filter(&view).into_iter().chain([("limit", csv::PAGE_SIZE)]);
    let path = with_query(&format!("/v1/jobs/{id}/tasks"), query);
    let heading = table.csv_heading();
    let body = csv::of_list(session.api, path, heading, move |tasks: Vec<Task>| table.csv_rows(&tasks)).await?;
    Ok(files::csv(&partial.file_name(&id, "csv"), body))
}
