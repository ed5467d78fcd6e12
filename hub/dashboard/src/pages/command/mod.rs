//! The part of a job's page that is about its tasks: what it runs, how far it is, what has failed, and its tasks.

mod failures;
pub mod logs;
pub mod retry;
pub mod task;
pub mod tasks;

use crate::charts::{Segment, lane};
use crate::components::{Properties, command_line, link, sentence};
use crate::links::id_link;
use crate::result_table::View;
use crate::session::Session;
use forge_api::dependency::JobDependency;
use forge_api::job::{Job, TaskProgress};
use forge_api::readable::{self, about, grouped};
use forge_api::task::{Task, TaskSummary};
use forge_api::{Code, Problem, text};
use forge_event::FailureCode;
use forge_tasks::command::{Axis, Spec, TaskOptions};
use forge_tasks::python;
use maud::{Html, html};
use serde::Deserialize;
use serde_json::json;

/// Maximum length of a command line or setting on the job page. Longer text is cut off with an ellipsis.
const TEXT_BYTES_MAX: usize = 16 << 10;

/// A job that runs the client's own program or Python function.
pub struct Command<'j> {
    job: &'j Job,
    /// The job's command spec. For a Python job, it holds only the settings that Python jobs share with commands.
    spec: Spec,
    python: Option<python::Spec>,
    counts: TaskProgress,
    /// The summary of the tasks, or why it could not be loaded. The page works without it, for example in a historical
    /// view.
    summary: Result<TaskSummary, Problem>,
}

impl<'j> Command<'j> {
    /// Loads the spec and the task summary of a command or Python job. Returns `None` for a job of another kind.
    pub async fn load(session: &Session, job: &'j Job) -> Option<Command<'j>> {
        let job_counts = job.tasks()?;
        let spec = job.request.as_ref()?.get("spec")?;
        let python = python::Spec::deserialize(spec).ok();
        let spec = python.as_ref().map(python::Spec::settings).or_else(|| Spec::deserialize(spec).ok())?;
        let summary: Result<TaskSummary, Problem> = session.api.get(format!("/v1/jobs/{}/tasks/summary", job.id)).await;
        let counts = summary.as_ref().map_or(job_counts, |summary| summary.counts);
        Some(Command { job, spec, python, counts, summary })
    }

    /// Renders the command line and the values of its parameters, or the function and how to get its values.
    pub fn line(&self) -> Html {
        if let Some(python) = &self.python {
            return function(self.job, python);
        }
        html! {
            div #command {
                pre tabindex="0" { (display_text(&command_line(&self.spec.argv))) }
                @if !self.spec.each.is_empty() {
                    ul class="row muted small" aria-label="Parameters" { @for one in &self.spec.each { li { (axis(one)) } } }
                }
            }
        }
    }

    /// Renders the number of tasks in each state, as figures and as a bar. `elapsed` is the job's age or duration.
    pub fn progress(&self, view: &View, elapsed: String) -> Html {
        let TaskProgress { total, queued, running, succeeded, failed, cancelled, reused } = self.counts;
        let is_final = self.job.state.is_final();
        let count_link = |state: &str, class: &str, count: u64| {
            let url = view.url(&[("state", state), ("cause", "")]);
            html! {
                span class={ "key " (class) } {
                    @if count > 0 && total > 1 && self.summary.is_ok() { (link(&url, grouped(count))) } @else { (grouped(count)) }
                }
            }
        };
        let remaining_ms = if is_final { None } else { self.job.progress.remaining_ms };
        let stats = Properties::new()
            .add("Tasks", grouped(total))
            .add("Succeeded", count_link("succeeded", "f-ok", succeeded))
            .add("Failed", count_link("failed", "f-bad", failed))
            .add_if(!is_final, "Running", count_link("running", "f", running))
            .add_if(!is_final, "Queued", count_link("queued", "f-rest", queued))
            .add_if(cancelled > 0, "Cancelled", count_link("cancelled", "f-rest", cancelled))
            .add(if is_final { "Duration" } else { "Elapsed" }, elapsed)
            .add_if_some("ETA", remaining_ms.map(about));
        let stats = stats.add_if_some("Inputs sent", self.job.progress.fetching.map(|fetching| fetching.to_string()));
        let mut segments = Vec::new();
        let mut end = 0.0;
        for (name, class, count) in
            [("succeeded", "f-ok", succeeded), ("failed", "f-bad", failed), ("running", "f", running)]
        {
            let start = end;
            end += count as f64 / total.max(1) as f64;
            if count > 0 {
                segments.push(Segment { name: format!("{} {name}", grouped(count)), class, start, end });
            }
        }
        html! {
            @if let Some(resumed) = &self.job.resumed {
                @if resumed.tasks > 0 {
                    p class="muted small" { "Tasks resumed from the checkpoints of " (id_link(&resumed.job)) ": " (grouped(resumed.tasks.into())) }
                }
                @if let Some(warning) = &resumed.warning { p { (sentence(warning)) } }
            }
            @if total > 1 {
                div #progress class="progress" {
                    (stats.stats())
                    (lane(&segments))
                }
            }
            @if reused > 0 {
                p class="muted small" {
                    @if total > 1 { (grouped(reused)) " of the results were" } @else { "The result was" }
                    " kept from an earlier job."
                    @for line in self.job.after.iter().flat_map(JobDependency::comparison_lines) {
                        br; (sentence(&line))
                    }
                }
            }
            @if !self.job.advice.is_empty() {
                section #advice { h2 { "Reservations" } (super::failure::steps(&self.job.advice)) }
            }
        }
    }

    /// Returns whether the list of failed tasks already explains why the job failed, so that the page need not show the
    /// job's own error too.
    pub fn explains_error(&self) -> bool {
        let is_listed = self.counts.failed > 0 && self.counts.cancelled == 0 && self.summary.is_ok();
        is_listed && self.job.error.as_ref().is_some_and(|error| error.code == FailureCode::TasksFailed.name())
    }

    /// Renders the header's button that runs the unsuccessful tasks again, if there are any.
    pub fn retry_menu(&self, session: &Session) -> Option<Html> {
        let has_unsuccessful = self.counts.failed + self.counts.cancelled > 0;
        has_unsuccessful.then(|| self.retry().menu(session, self.counts))
    }

    fn retry(&self) -> retry::Retry<'j> {
        retry::Retry::new(self.job, &self.spec, self.summary.as_ref().map_or(&[][..], |summary| &summary.failures[..]))
    }

    /// Renders a job's tasks: its failures, a plot and a table. If the job has only one task, that task's details are
    /// shown instead.
    pub async fn tasks(&self, session: &Session, view: &View) -> Html {
        let summary = match &self.summary {
            _ if self.counts.total == 0 => return html! {},
            Ok(summary) => summary,
            Err(problem) => return unavailable("table", "Tasks", problem, view),
        };
        if self.counts.total == 1 && self.job.recheck_of.is_none() {
            return match session.api.get::<Task>(format!("/v1/jobs/{}/tasks/0", self.job.id)).await {
                Ok(only) => task::details(session, self.job, &only).await,
                Err(problem) => unavailable("table", "Task", &problem, view),
            };
        }
        let listing = tasks::Listing::new(&self.job.id, summary);
        let table = listing.table(session, self.job, view).await;
        let table = table.unwrap_or_else(|problem| unavailable("table", "Tasks", &problem, view));
        let plot = listing.plot(session, view).await;
        let plot = plot.unwrap_or_else(|problem| unavailable("plot", "Plot", &problem, view));
        html! {
            @if let Some(discarded) = &summary.discarded {
                section #discarded {
                    h2 { "Discarded files" }
                    p { (sentence(&discarded.detail)) }
                    div class="muted" { (crate::pages::failure::steps(&discarded.suggestions)) }
                }
            }
            (failures::section(session, self.job, summary, &self.retry(), view).await)
            (failures::agent_sections(session, &self.job.id, summary).await)
            // The plot comes first only if there is a numeric result to show in it.
            @if listing.has_numeric_result() { (plot) (table) } @else { (table) (plot) }
        }
    }

    /// Adds a row to `rows` for each of the job's settings that its command line does not show, such as outputs and
    /// environment variables.
    pub fn add_settings(&self, rows: Properties) -> Properties {
        let spec = &self.spec;
        let lines = |lines: Vec<String>| {
            if lines.is_empty() {
                return None;
            }
            let text = display_text(&lines.join("\n"));
            Some(html! { @for line in text.lines() { code { (line) } br; } })
        };
        let packages = self.python.as_ref().map_or(&spec.packages, |python| &python.packages);
        let options = json!(spec.options);
        let mut rows = rows.add_if_some("packages", packages.clone().and_then(lines));
        for field in TaskOptions::fields().iter() {
            let value = &options[field.name];
            if !value.is_null() {
                // Of an object, only the name or the folder is shown.
                rows = rows.add(
                    field.name,
                    readable::field(field, value.get("name").or(value.get("folder")).unwrap_or(value)),
                );
            }
        }
        rows.add_if(spec.workdir, "workdir", readable::value(&true.into()))
            .add_if_some("outputs", lines(spec.outputs.clone()))
            .add_if_some("optional_outputs", lines(spec.optional_outputs.clone()))
            .add_if_some("checkpoint", lines(spec.checkpoint.clone()))
            .add_if_some("stdout", spec.stdout.as_deref())
            .add_if_some("env", lines(spec.env.iter().map(|(name, value)| format!("{name}={value}")).collect()))
            .add_if(self.python.is_none(), "speculate", readable::value(&spec.speculate.into()))
            .add_if(spec.unnumbered, "unnumbered", readable::value(&true.into()))
            .add("seed", spec.seed)
    }
}

/// Renders a section that could not be loaded.
fn unavailable(id: &str, heading: &str, problem: &Problem, view: &View) -> Html {
    html! {
        section id=(id) {
            h2 { (heading) }
            p class="muted" {
                @if problem.code == Code::PointInTimeUnsupported {
                    "Individual tasks cannot be shown as of a past time. They are listed only in the live view."
                } @else {
                    (sentence(&problem.detail)) " " (link(&view.path, "Reset the view"))
                }
            }
        }
    }
}

/// Makes a user's text safe to display, and cuts it off with an ellipsis if it is too long.
fn display_text(written: &str) -> String {
    text::clean(written, TEXT_BYTES_MAX) + if written.len() > TEXT_BYTES_MAX { "…" } else { "" }
}

/// Renders a Python job's function, and the code that fetches its values.
fn function(job: &Job, spec: &python::Spec) -> Html {
    html! {
        div #command {
            pre tabindex="0" { (display_text(spec.name.as_deref().unwrap_or("unnamed function"))) }
            ul class="row muted small" aria-label="Function" {
                li { "Python " (spec.python) }
                @if spec.batch_size > 1 { li { "Up to " (grouped(spec.batch_size.into())) " calls per batch" } }
                li { "Values: " code { "forge_hub.Client().job(\"" (job.id) "\").result()" } }
            }
        }
    }
}

/// Renders a parameter with the values that it takes.
fn axis(axis: &Axis) -> Html {
    html! {
        @match axis {
            Axis::Values { name, values } => { code { (name) } " = " (display_text(&readable::value(&json!(values)))) }
            Axis::Range { name, from, to, step } => {
                code { (name) } " = " (from) " to " (to) @if *step > 1 { " in steps of " (step) }
            }
            Axis::Table { .. } => { "the rows of a table" }
        }
    }
}
