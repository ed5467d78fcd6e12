//! Human-readable views of jobs: the detail view, the list and the progress line.

use super::{command_output, verification};
use crate::arguments::time::now;
use crate::arguments::{flags, spec_arguments};
use crate::session::Session;
use crate::terminal::output::{self, Column, Format, NONE, column, field, join, text, wide, wide_if, with_symbol};
use forge_api::csv;
use forge_api::job::{Job, JobResult, JobState};
use forge_api::page::Page;
use forge_api::readable::{about, ago, counted, credits, grouped, span};
use forge_api::submit::limit_fields;
use forge_api::text::time;
use forge_client::Body;
use forge_event::Timestamp;
use serde::{Serialize, Serializer};
use serde_json::Value;

/// Line width at which parameters are wrapped.
const WIDTH: usize = 100;

/// Extra details for the view of a job, such as why its tasks failed, as lines of text. They need further requests to
/// the hub.
#[derive(Default)]
pub struct Diagnosis {
    /// The warning that a retry could not resume from some checkpoints.
    pub warning: Option<String>,
    /// The files that tasks wrote and the job has not kept.
    pub discarded: Option<String>,
    /// When the first few tasks last saved their state.
    pub checkpoints: Vec<String>,
    /// The failed tasks, by cause.
    pub failures: Vec<String>,
    /// Whether `failures` already explains why the job failed, so that the job's own error is not shown.
    pub replaces_error: bool,
    /// The first few running tasks, and what they are using.
    pub running: Vec<String>,
    /// What to do next.
    pub help: Vec<String>,
}

/// A job as of a point in time. Serializes as the job alone.
#[derive(Serialize)]
#[serde(transparent)]
struct View {
    job: Body<Job>,
    #[serde(skip)]
    now: Timestamp,
    /// Omits the summary and digest, because the full result is printed next.
    #[serde(skip)]
    hide_result: bool,
    #[serde(skip)]
    diagnosis: Diagnosis,
}

impl View {
    fn new(session: &Session, job: &Body<Job>) -> View {
        View { job: job.clone(), now: session.as_of(), hide_result: false, diagnosis: Diagnosis::default() }
    }

    fn result(&self) -> Option<&JobResult> {
        if self.hide_result { None } else { self.job.result.as_ref() }
    }
}

const DETAILS: &[Column<View>] = &[
    field!("job", job.id),
    column("name", |view| view.job.name.clone().unwrap_or_default()),
    column("owner", |view| view.job.owner.clone().unwrap_or_default()),
    column("group", |view| join(&view.job.group, "", |group| format!("{} ({})", group.name, group.id))),
    column("labels", labels),
    field!("kind", job.kind),
    column("command", |view| join(command_output::spec(&view.job), "", |spec| command_output::command(&spec))),
    column("function", |view| join(command_output::python_spec(&view.job), "", |spec| command_output::function(&spec))),
    column("packages", |view| wrapped(&command_output::packages(&view.job).unwrap_or_default())),
    column("parameters", parameters),
    column("limits", |view| {
        let limits = view.job.request.as_ref().and_then(|request| request.get("limits"));
        join(limits, "", |limits| wrapped(&flags::show(&limit_fields(), limits)))
    }),
    column("inputs", inputs),
    column("recheck of", |view| view.job.recheck_of.clone().unwrap_or_default()),
    column("after", |view| dependencies(view, false)),
    column("after any", |view| dependencies(view, true)),
    column("reuses", |view| {
        join(view.job.after.iter().find(|dependency| dependency.reuse), "", |reused| {
            [vec![reused.job.clone()], reused.comparison_lines()].concat().join("\n")
        })
    }),
    column("resumes", |view| {
        let resumed = view.job.resumed.as_ref().filter(|resumed| resumed.tasks > 0);
        join(resumed, "", |resumed| format!("{} of {}", counted(resumed.tasks.into(), "task"), resumed.job))
    }),
    with_symbol(field!("state", job.state)),
    column("waiting", |view| join(&view.job.waiting_reason, "", |reason| reason.text.clone())),
    column("inputs sent", |view| join(view.job.progress.fetching, "", |fetching| fetching.to_string())),
    column("result", |view| join(view.result(), "", |result| result.summary.clone().unwrap_or_default())),
    column("error", |view| if view.diagnosis.replaces_error { String::new() } else { error(&view.job) }),
    column("failures", |view| view.diagnosis.failures.join("\n")),
    column("checkpoints", |view| view.diagnosis.checkpoints.join("\n")),
    column("warning", |view| view.diagnosis.warning.clone().unwrap_or_default()),
    column("discarded", |view| view.diagnosis.discarded.clone().unwrap_or_default()),
    column("help", |view| view.diagnosis.help.join("\n")),
    column("progress", |view| if view.job.state.is_final() { String::new() } else { percent(view) }),
    column("shards", |view| shards(&view.job)),
    column("tasks", |view| {
        join(view.job.tasks().filter(|tasks| tasks.total > 0), "", |tasks| command_output::counts(&tasks))
    }),
    column("running", |view| view.diagnosis.running.join("\n")),
    column("per shard", |view| resources(&view.job, false)),
    column("per task", |view| resources(&view.job, true)),
    column("elapsed", |view| elapsed(&view.job, view.now)),
    wide_if(column("cost", |view| cost(&view.job)), |view| view.job.credits.unlimited),
    column("verification", |view| verification::describe(&view.job).join("\n")),
    column("digest", |view| join(view.result(), "", |result| result.digest.clone())),
    column("digest of", |view| match view.result().and(view.job.tasks()) {
        Some(_) if view.job.kind == forge_tasks::python::KIND => "output files and return values".into(),
        Some(_) if view.job.verification.is_some() => "output files, and stdout if it is compared".into(),
        Some(_) => "output files and stdout".into(),
        None => String::new(),
    }),
    field!("submitted", job.created_at),
    wide(column("metadata", metadata)),
    wide(field!("priority", job.priority)),
    column("project", project),
    wide(field!("plan", job.plan_digest)),
    wide(field!("last event", job.updated_index)),
];

/// A line of a list, which stands for a job or for its whole group. Serializes as the job alone.
struct Row {
    view: View,
    id: String,
    name: Option<String>,
    kind: String,
    state: JobState,
    percent: u64,
    outcome: String,
    credits_spent: String,
    created_at: String,
    labels: String,
    shards: String,
}

impl Serialize for Row {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.view.serialize(serializer)
    }
}

impl Row {
    /// Builds a row of the job list, for a single job or for the group that the job stands for.
    fn of(view: View) -> Row {
        let job = &view.job;
        match job.collapsed() {
            Some((group, summary)) => Row {
                id: group.id.clone(),
                name: Some(group.name.clone()),
                kind: "group".into(),
                state: summary.state(),
                percent: summary.percent(),
                outcome: summary.to_string(),
                credits_spent: credits(&summary.credits_spent),
                created_at: summary.created_at.clone(),
                labels: String::new(),
                shards: NONE.into(),
                view,
            },
            None => Row {
                id: job.id.clone(),
                name: job.name.clone(),
                kind: job.kind.clone(),
                state: job.state,
                percent: job.progress.percent,
                outcome: outcome(job),
                credits_spent: credits(&job.credits.spent),
                created_at: job.created_at.clone(),
                labels: labels(&view),
                shards: format!("{}/{}", job.progress.succeeded, job.progress.total),
                view,
            },
        }
    }
}

const LIST: &[Column<Row>] = &[
    field!("ID", id),
    field!("NAME", name),
    field!("OWNER", view.job.owner),
    field!("KIND", kind),
    with_symbol(field!("STATE", state)),
    column("PROGRESS", |row| format!("{}%", row.percent)),
    field!("RESULT", outcome),
    wide_if(field!("CREDITS", credits_spent), |row| row.view.job.credits.unlimited),
    column("AGE", |row| ago(ms_since(&row.created_at, row.view.now))),
    wide(field!("LABELS", labels)),
    wide(field!("SHARDS", shards)),
    wide(field!("SUBMITTED", created_at)),
    wide(column("PROJECT", |row| project(&row.view))),
];

pub fn print(session: &Session, job: &Body<Job>) {
    print_with(session, job, Diagnosis::default());
}

pub fn print_with(session: &Session, job: &Body<Job>, diagnosis: Diagnosis) {
    match session.global.format {
        Format::Csv => output::out(&format!("{}{}", csv::JOB_HEADING, csv::job_row(job))),
        format => output::object(format, &View { diagnosis, ..View::new(session, job) }, DETAILS),
    }
}

/// Prints the detail view without the result's summary and digest.
pub fn print_without_result(session: &Session, job: &Body<Job>) {
    output::object(session.global.format, &View { hide_result: true, ..View::new(session, job) }, DETAILS);
}

pub fn print_list(session: &Session, page: &Page<Body<Job>>) {
    if session.global.format == Format::Csv {
        return output::out(&format!("{}{}", csv::JOB_HEADING, join(&page.data, "", |job| csv::job_row(job))));
    }
    let rows: Vec<Row> = page.data.iter().map(|job| Row::of(View::new(session, job))).collect();
    output::list(session.global.format, page, &rows, LIST);
}

/// Formats the progress of an active job for a narrow terminal: `44/71 shards, elapsed 12 s, ETA 9 s`.
pub fn progress_line(job: &Job) -> String {
    // Whole seconds only, since tenths would flicker.
    let elapsed = span(ms_since(&job.created_at, now()) / 1000 * 1000).replace(".0 s", " s");
    let eta = join(eta(job), "", |eta| format!(", {eta}"));
    if let Some(tasks) = job.tasks()
        && tasks.total > 0
    {
        let provisional = join(&job.provisional_failures, "", |failures| {
            format!("; {} ({})", counted(failures.count, "provisional failure"), failures.detail)
        });
        let fetching = join(job.progress.fetching, "", |fetching| format!("; sent {fetching}"));
        return format!("{}{provisional}{fetching}, elapsed {elapsed}{eta}", command_output::counts(&tasks));
    }
    if job.progress.total == 0 {
        return format!("not started, elapsed {elapsed}");
    }
    format!("{}/{} shards, elapsed {elapsed}{eta}", grouped(job.progress.succeeded), grouped(job.progress.total))
}

fn project(view: &View) -> String {
    view.job.project_name.clone().unwrap_or_default()
}

fn percent(view: &View) -> String {
    format!("{}%", view.job.progress.percent)
}

fn ms_since(at: &str, now: Timestamp) -> u64 {
    time(at).map_or(0, |at| now.since(at).0)
}

fn eta(job: &Job) -> Option<String> {
    if job.state.is_final() {
        return None;
    }
    Some(format!("ETA {}", about(job.progress.remaining_ms?)))
}

/// Formats the time from a job's submission to its end or `now`, or nothing if it has no shards yet.
fn elapsed(job: &Job, now: Timestamp) -> String {
    if job.progress.total == 0 {
        return String::new();
    }
    let end = job.ended_at.as_ref().and_then(|at| time(at).ok()).unwrap_or(now);
    format!("{}{}", span(ms_since(&job.created_at, end)), join(eta(job), "", |eta| format!(" ({eta})")))
}

/// Formats the counts of a job's shards, or nothing if it has none yet or shows tasks instead.
fn shards(job: &Job) -> String {
    let progress = &job.progress;
    if progress.total == 0 || job.tasks().is_some() {
        return String::new();
    }
    let mut text = format!("{}/{} done", grouped(progress.succeeded), grouped(progress.total));
    if !job.state.is_final() && progress.running > 0 {
        text += &format!(", {} running", grouped(progress.running));
    }
    if progress.failed_attempts > 0 {
        text += &format!(", {}", counted(progress.failed_attempts, "failed attempt"));
    }
    match job.result.as_ref().and_then(|result| result.providers) {
        Some(1) => text += ", within one provider",
        Some(providers @ 2..) => text += &format!(", across {providers} providers"),
        _ => {}
    }
    text
}

/// Formats the resources that each shard reserves. `has_tasks` is `true` for the `per task` row and `false` for the
/// `per shard` row. The row that does not apply to the job is empty.
fn resources(job: &Job, has_tasks: bool) -> String {
    match job.shard_resources {
        Some(resources) if job.tasks().is_some() == has_tasks => resources.to_string(),
        _ => String::new(),
    }
}

/// Formats the credits that a job has spent and reserved, or nothing if both are zero.
fn cost(job: &Job) -> String {
    match (&*credits(&job.credits.spent), &*credits(&job.credits.escrow)) {
        ("0", "0") => String::new(),
        (spent, _) if job.state.is_final() => format!("{spent} credits"),
        (spent, "0") => format!("{spent} credits so far"),
        (spent, escrow) => format!("{spent} credits so far, {escrow} reserved"),
    }
}

fn labels(view: &View) -> String {
    join(&view.job.labels, " ", |(name, value)| format!("{name}={value}"))
}

/// Formats the spec as arguments for `forge submit` or `forge run`, omitting defaults.
fn parameters(view: &View) -> String {
    if let Some(spec) = command_output::settings(&view.job) {
        return wrapped(&command_output::options(&view.job, &spec));
    }
    let spec = view.job.request.as_ref().and_then(|request| request.get("spec")).and_then(Value::as_object);
    join(spec, "", |spec| wrapped(&spec_arguments::pairs(&view.job.kind, spec)))
}

fn inputs(view: &View) -> String {
    let size = |bytes: Option<u64>| bytes.map_or_else(|| "deleted".into(), forge_api::readable::bytes);
    let lines =
        view.job.inputs.iter().map(|file| format!("{}: {} ({})", file.field, file.display_name(), size(file.bytes)));
    crate::jobs::results::file_list(lines)
}

/// Formats the dependencies as values of `--after` or of `--after-any`.
fn dependencies(view: &View, accepts_failure: bool) -> String {
    let dependencies = view.job.after.iter().filter(|dependency| dependency.accepts_failure == accepts_failure);
    // Leave out a job whose results are reused but whose files are not needed. It is shown in a separate row.
    let dependencies = dependencies.filter(|dependency| !dependency.reuse || dependency.folder.is_some());
    let dependencies = dependencies.map(|dependency| match &dependency.folder {
        Some(folder) if *folder != dependency.job => format!("{}={folder}", dependency.job),
        _ => dependency.job.clone(),
    });
    wrapped(&dependencies.collect::<Vec<_>>())
}

/// Joins `words` into lines of at most [`WIDTH`] characters.
fn wrapped(words: &[String]) -> String {
    let mut lines = String::new();
    let mut line_chars = 0;
    for word in words {
        let chars_with_space = word.chars().count() + 1;
        if line_chars > 0 && line_chars + chars_with_space > WIDTH {
            lines.push('\n');
            line_chars = 0;
        } else if line_chars > 0 {
            lines.push(' ');
        }
        lines += word;
        line_chars += chars_with_space;
    }
    lines
}

fn metadata(view: &View) -> String {
    // The grid is only useful for drawing maps.
    let fields = view.job.metadata.iter().flatten().filter(|(name, _)| *name != "grid");
    join(fields, " ", |(name, value)| format!("{name}={}", text(value)))
}

fn error(job: &Job) -> String {
    let Some(error) = &job.error else { return String::new() };
    if !error.detail.is_empty() {
        return format!("{}: {}", error.code, error.detail);
    }
    // A cancelled job's error code would only repeat its state.
    if job.state == JobState::Cancelled { String::new() } else { error.code.clone() }
}

/// Returns the result's summary or, failing that, why there is none.
fn outcome(job: &Job) -> String {
    if let Some(result) = &job.result {
        if result.recalled_index.is_some() {
            return "recalled".into();
        }
        if let Some(summary) = &result.summary {
            return summary.clone();
        }
    }
    if let Some(tasks) = job.tasks()
        && tasks.failed > 0
    {
        return format!("{} of {} failed", grouped(tasks.failed), counted(tasks.total, "task"));
    }
    if let Some(error) = &job.error
        && job.state != JobState::Cancelled
    {
        return error.code.clone();
    }
    if let Some(reason) = &job.waiting_reason {
        return reason.code.to_string();
    }
    eta(job).unwrap_or_else(|| NONE.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_api::job::Progress;
    use forge_event::{JobId, JobSubmitted};

    #[test]
    fn active_job_shows_an_eta_and_finished_job_stops_the_clock() {
        let at = |text| time(text).expect("valid timestamp");
        let mut job = Job::at_submission(JobId(5), &JobSubmitted::default(), at("2026-12-20T12:00:00Z"));
        job.state = JobState::Running;
        job.progress = Progress { total: 71, succeeded: 44, running: 4, remaining_ms: Some(8300), ..job.progress };
        let now = at("2026-12-20T12:00:12Z");
        assert_eq!(shards(&job), "44/71 done, 4 running");
        assert_eq!((elapsed(&job, now), outcome(&job)), ("12 s (ETA 9 s)".into(), "ETA 9 s".into()));
        job.state = JobState::Succeeded;
        job.ended_at = Some("2026-12-20T12:00:05Z".into());
        assert_eq!(elapsed(&job, now), "5.0 s");
    }

    #[test]
    fn long_parameters_are_wrapped() {
        let words: Vec<String> = (0..30).map(|n| format!("parameter={n}")).collect();
        let lines = wrapped(&words);
        assert!(lines.lines().count() > 1 && lines.lines().all(|line| line.len() <= WIDTH), "{lines}");
        assert_eq!(lines.split_whitespace().count(), 30);
    }
}
