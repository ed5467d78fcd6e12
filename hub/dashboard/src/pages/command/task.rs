//! The task page: its outcome, parameters, results, logs and files.

use super::logs;
use crate::api::with_query;
use crate::charts::bar;
use crate::components::{Properties, label, link, name_of, page_header, sentence, status};
use crate::layout::{self, Page};
use crate::links::{id_link, may_open};
use crate::pages::job::HISTORY_TIMEOUT;
use crate::pages::{explanation, failure, files, shard};
use crate::security::PageResult;
use crate::session::Session;
use axum::body::Body;
use axum::extract::{Path, Query};
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::response::{IntoResponse, Redirect};
use forge_api::explain::Explanation;
use forge_api::job::Job;
use forge_api::live::LiveUsage;
use forge_api::readable::{about, binary_bytes, counted, span};
use forge_api::shard::Shard;
use forge_api::task::{Cause, Task, TaskState};
use forge_api::task_log::LogStream;
use forge_api::task_verification::Assurance;
use forge_api::tree::FileEntry;
use forge_api::{Problem, text};
use maud::{Html, html};
use serde::Deserialize;
use serde_json::{Map, Value};
use tokio::time::timeout;

/// Maximum number and size of the output files that are shown as images.
const IMAGES_MAX: usize = 6;
const IMAGE_BYTES_MAX: u64 = 16 << 20;
/// File extensions and media types of the images. SVG is missing on purpose: it can contain scripts.
const IMAGE_TYPES: [(&str, &str); 5] =
    [("png", "image/png"), ("jpg", "image/jpeg"), ("jpeg", "image/jpeg"), ("gif", "image/gif"), ("webp", "image/webp")];

pub fn cause_label(job: &Job, cause: Cause) -> String {
    match cause {
        // A Python worker that exits during a call has failed even if its exit code is 0.
        Cause::Exit if job.kind == forge_tasks::python::KIND => "Worker exited".into(),
        Cause::Exit => "Non-zero exit".into(),
        _ => label(cause.name()),
    }
}

pub async fn show(session: Session, Path((id, number)): Path<(String, String)>) -> PageResult {
    let job: Job = session.api.get(format!("/v1/jobs/{id}")).await?;
    let number: u32 = number.parse().map_err(|_| Problem::not_found(format!("task {number:.40} of job {id}")))?;
    let task: Task = session.api.get(format!("/v1/jobs/{id}/tasks/{number}")).await?;
    let explanation: Option<Explanation> = match task.state {
        TaskState::Queued => session.api.get_if_allowed(format!("/v1/shards/{id}.{number}/explain")).await?,
        _ => None,
    };
    let summary = html! {
        (status(task.status()))
        span { "Job " (link(&format!("/jobs/{id}#table"), name_of(&job))) }
        @if let Some(at) = &task.finished_at { span { "Finished " (session.clock.seconds(at)) } }
    };
    let next = Some(number + 1).filter(|next| job.tasks().is_some_and(|tasks| u64::from(*next) < tasks.total));
    let neighbours = html! {
        @for (name, neighbour) in [("Previous task", number.checked_sub(1)), ("Next task", next)] {
            // A job that rechecks another job runs only a sample of its tasks, so the neighbouring task numbers may not
            // exist. Such a job gets no links to them.
            @if job.recheck_of.is_none() && let Some(neighbour) = neighbour {
                a class="btn" href={ "/jobs/" (id) "/tasks/" (neighbour) } { (name) }
            }
        }
    };
    let main = html! {
        (page_header(&format!("Task {number}"), Some(summary), neighbours))
        (details(&session, &job, &task).await)
        @if let Some(explanation) = &explanation { (explanation::section(&session, explanation)) }
    };
    let is_live = matches!(task.state, TaskState::Queued | TaskState::Running);
    let title = format!("Task {number} of {}", name_of(&job));
    let command = format!("forge logs {id} --task {number}{}", if is_live { " --follow" } else { "" });
    Ok(layout::page(&session, Page { title: &title, tab: "/jobs", command: &command, is_live, main }).await)
}

/// Renders everything about a task but its heading.
pub async fn details(session: &Session, job: &Job, task: &Task) -> Html {
    let log = |stream| logs::section(session, &job.id, task, stream);
    let (stdout, stderr) = tokio::join!(log(LogStream::Stdout), log(LogStream::Stderr));
    // If the history is slow or unreadable, the page does without it, and only links to it.
    let history = session.api.get::<Shard>(format!("/v1/shards/{}.{}", job.id, task.task));
    let history =
        if task.has_history() { timeout(HISTORY_TIMEOUT, history).await.ok().and_then(Result::ok) } else { None };
    let stats = measurements(job, task);
    let url = |path: &str| with_query(&format!("/jobs/{}/tasks/{}/file", job.id, task.task), [("path", path)]);
    let outputs = || task.outputs.iter().map(|output| &output.entry);
    let is_image =
        |output: &&FileEntry| image_type(&output.path).is_some() && (1..=IMAGE_BYTES_MAX).contains(&output.bytes);
    let images_max = if may_open(session, &url("")) { IMAGES_MAX } else { 0 };
    let images: Vec<&FileEntry> = outputs().filter(is_image).take(images_max).collect();
    let has_sidebar =
        !(task.params.is_empty() && task.fields.is_empty() && task.outputs.is_empty()) || task.checkpoint.is_some();
    let checkpoint = checkpoint(session, job, task).await;
    html! {
        @if !stats.is_empty() { div #measurements { (stats.stats()) } }
        (problems(job, task))
        div #task class=[has_sidebar.then_some("with-sidebar")] {
            div {
                (stdout)
                (stderr)
                @if let Some(history) = history.filter(|history| !history.attempts.is_empty()) {
                    section #attempts { h2 { "Attempts" } (shard::attempts(session, &history)) }
                }
                @if !images.is_empty() {
                    section #images {
                        h2 { "Images" }
                        @for image in images {
                            figure { img src=(url(&image.path)) alt={ "Output file " (clean(&image.path)) }; figcaption { (clean(&image.path)) } }
                        }
                    }
                }
            }
            div {
                (values("params", "Parameters", &task.params))
                (values("fields", "Results", &task.fields))
                (checkpoint)
                @if !task.outputs.is_empty() {
                    section #outputs {
                        h2 { "Output files" }
                        (files::tree(outputs(), task.output_count.into(), url))
                    }
                }
            }
        }
    }
}

/// Returns how a task exited, what it used and where it ran.
fn measurements(job: &Job, task: &Task) -> Properties {
    let memory = |peak: u64| {
        let limit = task.memory_limit_bytes.map(binary_bytes);
        html! { (binary_bytes(peak)) @if let Some(limit) = limit { span class="muted" { " of " (limit) } } }
    };
    let assurance = task.assurance.filter(|assurance| *assurance != Assurance::Unchecked || job.verification.is_some());
    let attempts_url = format!("/jobs/{}/shards/{}", job.id, task.task);
    let attempt = |attempt| {
        html! {
            a href=(attempts_url) title="All attempts" { (attempt) }
            " " small { (link(&format!("{attempts_url}/attempts/{attempt}"), "Why this agent?")) }
        }
    };
    task.live
        .as_ref()
        .map_or_else(Properties::new, live_stats)
        .add_if_some("Assurance", assurance.map(|assurance| label(assurance.name())))
        .add_if_some("Exit code", task.exit_code)
        .add_if_some("Signal", task.signal)
        .add_if_some("Duration", task.duration_ms.map(span))
        .add_if_some("CPU time", task.cpu_ms.map(span))
        .add_if_some("Peak memory", task.peak_memory_bytes.map(memory))
        .add_if_some(
            "Agent",
            task.agent.as_ref().map(|agent| html! { @if let Some(host) = &task.host { (host) " " } (id_link(agent)) }),
        )
        .add_if_some("Attempt", task.attempt.map(attempt))
}

/// Renders why a task failed and which of its files were discarded, where either applies.
fn problems(job: &Job, task: &Task) -> Html {
    html! {
        @if let Some(cause) = task.cause {
            section #cause class="failure" {
                h2 { (cause_label(job, cause)) }
                @if let Some(detail) = &task.detail { p { (sentence(detail)) } }
                div class="muted" { (failure::steps(&task.suggestions)) }
                @if task.outputs_withheld {
                    p class="muted" {
                        "Unverified output is not delivered. To save each machine’s copy, run "
                        code { "forge job result " (job.id) " --copies " (task.task) " --save DIR" } "."
                    }
                }
                p class="muted" {
                    "To try it on your own machine, run " code { "forge job reproduce " (job.id) "." (task.task) } "."
                }
            }
        }
        @if task.deleted_count > 0 {
            section #deleted {
                h2 { "Deleted files" }
                p { @for path in &task.deleted { code { (clean(path)) } br; } }
                p class="muted" { "The task deleted " (counted(task.deleted_count, "file")) " from its copy of the \
                    job’s folder. Saving the job moves your copies to " code { ".forge-backup" } "." }
            }
        }
        @if let Some(files) = &task.discarded {
            section #discarded {
                h2 { "Discarded files" }
                p { (sentence(&format!("the task wrote files that are not outputs: {}", files.list()))) }
                @if task.folder.is_none() {
                    p class="muted" { "To keep them, submit the job again with these files as outputs." }
                }
            }
        }
    }
}

/// Returns stat tiles that compare a running task's time, CPU and memory usage with its limits.
fn live_stats(live: &LiveUsage) -> Properties {
    let gauge = |used: String, available: String, share: f64| {
        html! { div class="reservation" { (used) span class="muted" { " of " (available) } (bar("f", share.min(1.0))) } }
    };
    let reserved = live.reserved;
    let time_share = live.time_left_ms as f64 / live.time_limit_ms as f64;
    let cpus =
        |used: f64| gauge(format!("{used:.1}"), counted(reserved.cpus.into(), "CPU"), used / f64::from(reserved.cpus));
    let memory = |used: u64| {
        gauge(binary_bytes(used), binary_bytes(reserved.memory_bytes), used as f64 / reserved.memory_bytes as f64)
    };
    Properties::new()
        .add("Elapsed", span(live.elapsed_ms))
        .add_if_some("ETA", live.remaining_ms.map(about))
        .add("Time left", gauge(span(live.time_left_ms), span(live.time_limit_ms), time_share))
        .add_if_some("CPU", live.cpus.map(cpus))
        .add_if_some("Memory", live.memory_bytes.map(memory))
        .add_if_some("Peak memory", live.earlier_peak_bytes().map(binary_bytes))
}

/// Renders a task's last checkpoint, or nothing if it has none.
async fn checkpoint(session: &Session, job: &Job, task: &Task) -> Html {
    let Some(last) = &task.checkpoint else { return html! {} };
    let page = format!("/jobs/{}/tasks/{}", job.id, task.task);
    let saved_files = session.api.get::<Task>(format!("/v1{page}?checkpoint=true")).await;
    let saved_files = saved_files.map(|task| task.checkpoint.map(|last| last.files).unwrap_or_default());
    let url = |path: &str| with_query(&format!("{page}/file"), [("path", path), ("checkpoint", "true")]);
    html! {
        section #checkpoint {
            h2 { "Last checkpoint" }
            p class="muted" {
                "Saved " (session.clock.seconds(&last.saved_at)) "."
                @if task.checkpoint_undelivered { " The task wrote a newer checkpoint, which has not reached the hub." }
            }
            @match &saved_files {
                Ok(saved) => { (files::tree(saved.iter().map(|file| &file.entry), saved.len() as u64, url)) }
                Err(problem) => { p { (sentence(&problem.detail)) } }
            }
        }
    }
}

fn clean(written: &str) -> String {
    text::clean(written, usize::MAX)
}

/// Renders parameters or fields at full precision, or nothing if there are none.
fn values(id: &str, heading: &str, values: &Map<String, Value>) -> Html {
    let mut rows = Properties::new();
    for (name, value) in values {
        let text = match value {
            Value::String(text) => clean(text),
            other => clean(&other.to_string()),
        };
        rows = rows.add(clean(name), text);
    }
    html! { @if !rows.is_empty() { (rows.section(id, heading)) } }
}

/// Returns the media type of a file that can be shown as an image, judging by its extension.
fn image_type(path: &str) -> Option<&'static str> {
    let (_, extension) = path.rsplit_once('.')?;
    IMAGE_TYPES.into_iter().find(|(known, _)| known.eq_ignore_ascii_case(extension)).map(|(_, media_type)| media_type)
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    task: String,
    /// The path of an output file. It may contain any character, so it is not part of the URL's own path.
    path: String,
    /// Whether to download the file from the task's last checkpoint, rather than from its outputs.
    checkpoint: bool,
}

/// Redirects to the task whose number was typed into a form.
pub async fn find(Path(id): Path<String>, Query(params): Query<Params>) -> PageResult {
    let page = match params.task.trim().parse::<u32>() {
        Ok(task) => format!("/tasks/{task}"),
        Err(_) => "#table".into(),
    };
    let id: forge_event::JobId = id.parse().map_err(|_| Problem::not_found(format!("job {id}")))?;
    Ok(Redirect::to(&format!("/jobs/{id}{page}")).into_response())
}

/// Downloads a task's output file. The file is always served as an attachment that cannot run scripts, but an image
/// gets its media type, so that the task page can display it.
pub async fn file(
    session: Session,
    Path((id, task)): Path<(String, u32)>,
    Query(Params { path, checkpoint, .. }): Query<Params>,
    headers: HeaderMap,
) -> PageResult {
    if path.is_empty() {
        return Err(Problem::bad_parameter("path", "expected the path of an output file").into());
    }
    // Form encoding writes a space as `+`, which a URL's path would take literally.
    let escaped = form_urlencoded::byte_serialize(path.as_bytes()).collect::<String>().replace('+', "%20");
    let mut forwarded = HeaderMap::new();
    forwarded.extend(headers.get(header::RANGE).map(|range| (header::RANGE, range.clone())));
    let url = format!("/v1/jobs/{id}/tasks/{task}/files/{escaped}?checkpoint={checkpoint}");
    let mut response = session.api.send(Method::GET, &url, forwarded, Body::empty()).await?;
    if let Some(media_type) = image_type(&path) {
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    }
    Ok(response)
}
