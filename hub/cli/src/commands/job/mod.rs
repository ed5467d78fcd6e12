//! `forge submit`, `jobs`, `watch`, `logs` and `cancel`, and the verbs of `forge job …`

pub mod cancel;
mod change;
mod events;
mod filters;
pub mod logs;
mod plan;
mod plot;
pub mod reproduce;
mod trace;

pub use crate::submission::submit::Submit;

use crate::jobs::{delivery, diagnosis, group, job_output, results, save, tasks, wait_all, watch};
use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure, exit_of_state};
use crate::terminal::output::{self, Column, Format, column, field, join, text, wide, wide_if, with_symbol};
use clap::{Args, Subcommand};
use filters::Filters;
use forge_api::delivery::Wanted;
use forge_api::job::{Job, JobSummary};
use forge_api::readable::credits;
use forge_api::requests::ReasonRequest;
use forge_api::shard::Shard;
use forge_api::task::TaskScope;
use forge_client::{Body, Request, path};
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Subcommand)]
pub enum Verb {
    /// Show a job or a group
    Show(IdArgument),
    /// Wait for jobs to finish (exit code: 0 all succeeded, 3 any failed, 4 any cancelled, 9 any recalled, 124
    /// timed out)
    #[command(after_help = "Examples:
  forge job wait last --timeout 90s
  forge job wait j47 j52 j60
  forge job wait g7-4b1d90aa41                a group, as one table
  forge job wait --label run=7 -o csv > results.csv")]
    Wait {
        /// Job or group IDs, names, or `last`
        #[arg(required_unless_present = "Filters")]
        ids: Vec<String>,
        #[command(flatten)]
        filters: Filters,
        /// Give up after this duration, e.g. 90s; the jobs keep running
        #[arg(long, value_name = "DURATION", value_parser = crate::arguments::time::duration)]
        timeout: Option<Duration>,
    },
    /// Show a job's result, or the table of its tasks so far; `-o json` prints the exact values
    #[command(after_help = "Examples:
  forge job result j1842 --save out    writes out/j1842.json and the output files, e.g. out/eofs.npy
  forge job result last -o csv         one row for each task
  forge job result last --failed       only the tasks that have failed
  forge job result last --partial      whatever exists, with exit code 0

Without --partial, the exit code is 3 if a task has failed, 4 if the job was cancelled, 7 if it has
not finished, and 9 if its results have been recalled.")]
    Result {
        /// Job or group ID, name, or `last`
        id: String,
        /// Save the result document and the output files to this directory; for a command, the outputs of the tasks that succeeded
        #[arg(long, value_name = "DIR")]
        save: Option<PathBuf>,
        /// Show, and save the outputs of, only the tasks that have failed
        #[arg(long)]
        failed: bool,
        /// Exit with 0 even if the results are incomplete or have been recalled
        #[arg(long)]
        partial: bool,
        /// Save the last checkpoint of each task instead of its outputs
        #[arg(long, requires = "save", conflicts_with = "failed")]
        checkpoints: bool,
        /// Save the unverified files and stdout of each attempt at this task, to compare them
        ///
        /// Use it to find out why the machines that ran a task of a verified job disagree.
        #[arg(long, value_name = "TASK", requires = "save", conflicts_with_all = ["failed", "checkpoints", "plot"])]
        copies: Option<u32>,
        /// Draw a built-in kind's result in this SVG file: a histogram, loss curve, map or heatmap
        #[arg(long, value_name = "FILE", conflicts_with_all = ["save", "failed", "checkpoints"])]
        plot: Option<PathBuf>,
    },
    /// Save a finished job's signed receipt, which anyone can check with `forge audit receipt`
    Receipt {
        /// Job ID, name, or `last`
        id: String,
        /// Destination path, or `-` for stdout (default: ID.receipt.json)
        file: Option<PathBuf>,
    },
    /// List a job's events, or export them as an OpenTelemetry trace
    Events(events::Events),
    /// List a job's shards
    Shards {
        /// Job ID, name, or `last`
        id: String,
        /// Filter by state
        #[arg(long)]
        state: Option<String>,
        /// Maximum number of shards to show
        #[arg(long, default_value_t = 50)]
        limit: usize,
    },
    /// Stop adding tasks to a job that was submitted with `--open`, so that it can finish
    Close(IdArgument),
    /// Change the name or labels of any job, or the priority or limits of an active one
    #[command(after_help = "Examples:
  forge job set last --priority 9
  forge job set j1842 --deadline 4h --label team=ocean
  forge job set j1842 --time-limit 12h      also for the tasks that are running
  forge job set j1842 --max-credits none    removes the limit")]
    Set {
        /// Job ID, name, or `last`
        id: String,
        #[command(flatten)]
        changes: change::Changes,
    },
    /// Pause a job; shards that are already running will finish
    Pause {
        /// Job or group ID, name, or `last`
        id: String,
        /// Reason to record in the log
        #[arg(long)]
        reason: Option<String>,
    },
    /// Resume a paused job
    Resume {
        /// Job or group ID, name, or `last`
        id: String,
    },
    /// Resubmit a job that failed or was cancelled, or whose results were recalled
    ///
    /// Results are recalled when an agent that computed them is later found to be wrong.
    Retry(change::Retry),
    /// Download a task's inputs, command, seed and software to a folder, to run it locally
    Reproduce(reproduce::Reproduce),
    /// Delete finished jobs with their results and output files
    #[command(after_help = "Examples:
  forge job delete j1842
  forge jobs --state failed --until 30d --all -o id | xargs -r forge job delete")]
    Delete {
        /// Job or group IDs, names, or `last`
        #[arg(required = true)]
        ids: Vec<String>,
    },
}

#[derive(Args)]
#[command(after_help = "Examples:
  forge jobs --state running
  forge jobs --since yesterday --until today
  forge jobs --owner anna --command bwa --file sample7.fq
  forge jobs --label team=ocean --since 2d
  forge jobs --name strike --all -o csv > results.csv")]
pub struct List {
    #[command(flatten)]
    filters: Filters,
    /// Maximum number of jobs to show
    #[arg(long, default_value_t = 50)]
    limit: usize,
    /// Show all matching jobs
    #[arg(long)]
    all: bool,
    /// List each job of a group, instead of one row for the group
    ///
    /// Searches, and output formats other than tables, always list each job.
    #[arg(long)]
    expand: bool,
    /// Show only the number of matching jobs by state and kind, and their total cost
    #[arg(long, conflicts_with_all = ["limit", "expand"])]
    summary: bool,
}

#[derive(Args)]
pub struct IdArgument {
    /// ID (e.g. j1842), name, or `last`
    pub id: String,
}

const SUMMARY: &[Column<JobSummary>] = &[
    field!("total", total),
    column("by state", |jobs| join(&jobs.by_state, ", ", |(state, count)| format!("{count} {state}"))),
    column("by kind", |jobs| join(&jobs.by_kind, ", ", |(kind, count)| format!("{count} {kind}"))),
    wide_if(column("cost", |jobs| format!("{} credits", credits(&jobs.credits_spent))), |jobs| jobs.unlimited),
    column("covers", |jobs| match &jobs.complete_after {
        Some(time) => format!("jobs created after {time}; use --until for earlier ones"),
        None => "all matching jobs".into(),
    }),
];

const SHARDS: &[Column<Shard>] = &[
    field!("ID", id),
    with_symbol(field!("STATE", state)),
    column("PROGRESS", |shard| text(&shard.percent.map(|percent| format!("{percent}%")))),
    field!("AGENT", agent),
    field!("HOST", host),
    column("ATTEMPTS", |shard| shard.attempts.len().to_string()),
    field!("FAILED", failed_attempts),
    wide(column("STARTED", |shard| text(&shard.own_attempt().map(|attempt| &attempt.started_at)))),
    wide(column("CHECKED BY", |shard| {
        text(&shard.checks().map(|check| check.agent.clone()).reduce(|a, b| a + " " + &b))
    })),
];

pub async fn run(session: &Session, mut verb: Verb) -> CommandResult {
    if let Verb::Wait { .. } | Verb::Result { save: Some(_), .. } = verb {
        session.stay_with_job();
    }
    // These verbs accept a job or a group. Replace their names with IDs first, so that the match below can tell which.
    let jobs_or_groups = match &mut verb {
        Verb::Show(IdArgument { id }) | Verb::Result { id, .. } | Verb::Pause { id, .. } | Verb::Resume { id } => {
            std::slice::from_mut(id)
        }
        Verb::Delete { ids } => ids,
        _ => &mut [],
    };
    for name in jobs_or_groups {
        *name = ids::job_or_group(&session.client, name).await?;
    }
    match verb {
        Verb::Show(IdArgument { id }) if ids::is_group(&id) => group::show(session, &id).await,
        Verb::Result { id, plot: Some(file), partial, .. } => {
            let job = get(session, &id).await?;
            plot::run(session, &job, &file).await?;
            conclude_document(&job, Wanted::Whole.or_anything_if(partial))
        }
        Verb::Result { id, save: Some(folder), checkpoints: true, .. } => {
            tasks::checkpoints::save(session, &*get(session, &id).await?, &folder).await
        }
        Verb::Result { id, save: Some(folder), copies: Some(task), .. } => {
            save::copies::save(session, &id, task, &folder).await
        }
        Verb::Result { id, save, failed: false, partial, .. } if ids::is_group(&id) => {
            group::result(session, &id, save.as_deref(), Wanted::Whole.or_anything_if(partial)).await
        }
        Verb::Pause { id, reason } if ids::is_group(&id) => group::transition(session, &id, "pause", reason).await,
        Verb::Resume { id } if ids::is_group(&id) => group::transition(session, &id, "resume", None).await,

        Verb::Show(argument) => show(session, &argument.id).await,
        Verb::Wait { ids, filters, timeout } => {
            session.client.set_timeout(timeout);
            wait(session, &ids, &filters).await
        }
        Verb::Result { id, save, failed, partial, .. } => {
            let wanted = Wanted::Whole.or_anything_if(partial || failed);
            result(session, &id, save.as_deref(), TaskScope::failed_only_if(failed), wanted).await
        }
        Verb::Receipt { id, file } => {
            super::receipt::save(session, "jobs", &ids::JOB.find(&session.client, &id).await?, file).await
        }
        Verb::Events(options) => events::run(session, options).await,
        Verb::Shards { id, state, limit } => {
            let id = ids::JOB.find(&session.client, &id).await?;
            session.print_list(&path(&format!("/v1/jobs/{id}/shards"), &[("state", state)]), limit, SHARDS).await
        }
        Verb::Close(argument) => transition(session, &argument.id, "close", None).await,
        Verb::Set { id, changes } => change::set(session, &id, &changes).await,
        Verb::Pause { id, reason } => transition(session, &id, "pause", reason).await,
        Verb::Resume { id } => transition(session, &id, "resume", None).await,
        Verb::Retry(options) => change::retry(session, &options).await,
        Verb::Reproduce(options) => reproduce::write(session, &options).await,
        Verb::Delete { ids } => super::deletion::jobs(session, &ids).await,
    }
}

pub async fn submit(session: &Session, request: Submit) -> CommandResult {
    if request.dry_run {
        return plan::run(session, request).await;
    }
    let format = session.global.format;
    session.client.set_timeout(request.timeout);
    if !request.each.is_empty() {
        return crate::submission::sweep::submit(session, &request).await;
    }
    let body = request.upload(session).await?;
    if request.should_wait() {
        session.stay_with_job();
    }
    let job = session.client.json(Request::post("/v1/jobs", &body)).await;
    let job: Body<Job> = job.map_err(|failure| request.with_fixes(failure.into(), format))?;
    let id = &job.id;
    // An open job accepts more tasks until somebody closes it, so waiting for it could block for ever. The command does
    // so only if `--save` asks for the results.
    if !request.should_wait() || (job.open && request.save.is_none()) {
        job_output::print(session, &job);
        output::hint(format, &format!("follow its progress with `forge watch {id}`"));
        return Ok(0);
    }
    output::hint(format, &format!("submitted {id}"));
    let job = watch::until_finished(session, id).await?;
    let exit_code = exit_of_state(job.state);
    if exit_code == Some(0) && request.save.is_some() {
        return result(session, id, request.save.as_deref(), TaskScope::All, Wanted::Whole).await;
    }
    if exit_code == Some(0) && format.is_table() {
        job_output::print_without_result(session, &job);
        output::out("\n");
        print_result(session, &job).await?;
    } else {
        diagnosis::print(session, &job).await;
    }
    delivery::outcome(&job).unwrap_or_else(|| Err(watch::timed_out(id)))
}

pub async fn list(session: &Session, List { filters, limit, all, expand, summary }: List) -> CommandResult {
    if summary {
        return session.print(Request::get(filters.apply("/v1/jobs/summary")?), SUMMARY).await;
    }
    let limit = if all { usize::MAX } else { limit };
    // Only tables show a group as one row. Other formats feed scripts, and one that deletes the failed jobs must get
    // those jobs rather than their whole groups.
    let collapses = session.global.format.is_table() && !expand && !filters.is_search();
    let url = filters.apply(if collapses { "/v1/jobs?collapse=true" } else { "/v1/jobs" })?;
    let page = session.client.list::<Job>(&url, limit).await?;
    job_output::print_list(session, &page);
    if page.data.is_empty()
        && let Some(name) = filters.own_group_name()
    {
        output::note(
            session.global.format,
            &format!(
                "`{name}` means your own group with that name; for a colleague's group, add --owner NAME or use its ID"
            ),
        );
    }
    if let Some((group, _)) = page.data.iter().find_map(|job| job.collapsed()) {
        output::hint(session.global.format, &format!("list a group's jobs with `forge jobs --group {}`", group.id));
    }
    if page.next_page_token.is_some() {
        output::hint(session.global.format, &format!("showing the {limit} most recent jobs; use --all to see more"));
    }
    Ok(0)
}

/// Waits for the named jobs and for those that match the filters.
async fn wait(session: &Session, names: &[String], filters: &Filters) -> CommandResult {
    let has_filters = *filters != Filters::default();
    let mut named = Vec::new();
    for name in names {
        named.push(ids::job_or_group(&session.client, name).await?);
    }
    if let [id] = &named[..]
        && !has_filters
    {
        return if ids::is_group(id) { group::wait(session, id, None).await } else { watch::wait(session, id).await };
    }
    let mut jobs = Vec::new();
    for name in &group::expand(&session.client, &named).await? {
        jobs.push(get(session, name).await?);
    }
    if has_filters {
        let mut matching =
            session.client.list::<Job>(&filters.clone().or_own().apply("/v1/jobs")?, usize::MAX).await?.data;
        matching.retain(|job| jobs.iter().all(|named| named.id != job.id));
        // The hub lists the newest job first, so reversing gives the order of submission.
        jobs.extend(matching.into_iter().rev());
    }
    if jobs.is_empty() {
        return Err(Failure::not_found("no jobs match these filters"));
    }
    wait_all::wait(session, jobs).await
}

async fn get(session: &Session, id: &str) -> Result<Body<Job>, Failure> {
    let id = ids::JOB.find(&session.client, id).await?;
    Ok(session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?)
}

async fn show(session: &Session, id: &str) -> CommandResult {
    diagnosis::print(session, &get(session, id).await?).await;
    Ok(0)
}

pub async fn watch(session: &Session, id: &str) -> CommandResult {
    session.stay_with_job();
    let id = ids::job_or_group(&session.client, id).await?;
    if ids::is_group(&id) {
        return group::wait(session, &id, None).await;
    }
    if session.global.format.is_json() { watch::watch(session, &id).await } else { watch::finish(session, &id).await }
}

/// Prints a job's result in the session's format, or downloads it to the folder `save`. Then fails if that was less
/// than is `wanted`.
async fn result(session: &Session, id: &str, save: Option<&Path>, scope: TaskScope, wanted: Wanted) -> CommandResult {
    let job = get(session, id).await?;
    let id = job.id.clone();
    if job.tasks().is_some() {
        tasks::result(session, &job, scope, save).await?;
        // The client of an open job reads the table so far, to choose the tasks that it adds next.
        let is_open_table = job.open && save.is_none();
        return delivery::check(&job, if is_open_table && wanted == Wanted::Whole { Wanted::Part } else { wanted });
    } else if scope == TaskScope::FailedOnly {
        return Err(Failure::usage(format!("`--failed` needs a job with tasks, but {id} is a `{}` job", job.kind)));
    }
    if let Some(folder) = save {
        results::print_warnings(&session.client, &job).await?;
        for file in save::results::job(session, &job, folder).await? {
            output::out(&format!("{}\n", file.display()));
        }
        return conclude_document(&job, wanted);
    }
    // These formats print the raw result document, which lacks the warnings that are derived from the job's record.
    if session.global.format.is_json() {
        for warning in forge_api::report::job_warnings(&job) {
            output::warn(&warning);
        }
    }
    let document = || delivery::document_request(&id, job.recall.is_some());
    match session.global.format {
        Format::Json | Format::Ndjson => {
            let response = session.client.send(document()).await?;
            output::raw(&response.bytes);
            output::raw(b"\n");
        }
        Format::Id => {
            let response = session.client.send(document()).await?;
            output::out(&format!("{}\n", response.header("forge-result-digest").unwrap_or_default()));
        }
        // The job's CSV row has the result's value and standard error.
        Format::Csv => diagnosis::print(session, &job).await,
        Format::Table | Format::Wide => print_result(session, &job).await?,
    }
    conclude_document(&job, wanted)
}

/// Ends a command that has delivered the result of a built-in kind. A recall is an error or, if such a result is
/// `wanted`, a warning.
fn conclude_document(job: &Job, wanted: Wanted) -> CommandResult {
    delivery::check(job, wanted)?;
    results::warn_if_recalled(job);
    Ok(0)
}

/// Prints a result, one field per line.
async fn print_result(session: &Session, job: &Job) -> Result<(), Failure> {
    let id = &job.id;
    let response = session.client.send(delivery::document_request(id, job.recall.is_some())).await?;
    let (report, inputs) = results::report(&session.client, id, &response.bytes).await?;
    let mut lines = results::describe(&report, &inputs);
    lines.push(("digest".into(), response.header("forge-result-digest").unwrap_or_default().into()));
    output::lines(&lines);
    if !report.files.is_empty() {
        output::hint(
            session.global.format,
            &format!("download the output files with `forge job result {id} --save DIR`"),
        );
    }
    Ok(())
}

/// Applies `action`, which is `close`, `pause` or `resume`.
async fn transition(session: &Session, id: &str, action: &str, reason: Option<String>) -> CommandResult {
    let id = ids::JOB.find(&session.client, id).await?;
    let request = Request::post(format!("/v1/jobs/{id}/{action}"), &ReasonRequest { reason });
    job_output::print(session, &session.client.json(request).await?);
    Ok(0)
}
