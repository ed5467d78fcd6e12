//! The job page: progress, result, scheduling, cost, verification and events.

use super::command::{self, Command};
use super::files::Partial;
use super::result::ResultView;
use super::{convergence, dependencies, events, explanation, failure, group, timeline, wrong_results};
use crate::api::with_query;
use crate::components::{
    MISSING, Properties, label, link, name_of, page_header, progress_bar, sentence, status, unit_of,
};
use crate::forms::Form;
use crate::forms::action::Action;
use crate::forms::input::Input;
use crate::forms::spec;
use crate::layout::{self, Page};
use crate::links::{id_link, may_open};
use crate::result_table::View;
use crate::security::PageResult;
use crate::session::Session;
use axum::body::Body;
use axum::extract::{Path, Query};
use axum::http::{HeaderMap, Method};
use axum::response::{IntoResponse, Redirect};
use forge_api::Problem;
use forge_api::change::RETRY_OF;
use forge_api::explain::Explanation;
use forge_api::fields::Request as _;
use forge_api::job::{Job, JobState, Recall};
use forge_api::readable::{self, about, binary_bytes, bytes, counted, credits, grouped, rounded_to, span};
use forge_api::requests::ReasonRequest;
use forge_api::resources::Resources;
use forge_api::submit::JobRequest;
use forge_event::JobLimit;
use maud::{Html, html};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::timeout;

const EVENTS_MAX: &str = "12";
/// The event types in a job page's "Recent events": those about the job as a whole, and failures of its shards.
const EVENT_TYPES: &str = "job.*,stage.planned,shard.requeued,shard.reported_failed,shard.abandoned,lease.*,\
    result.rejected,agent.proven_wrong,task.settled,spot_check.abandoned,stages.compared";
/// Credit events, which are listed if credits are shown. They are omitted for jobs with tasks, which have too many.
const ESCROW_EVENT_TYPES: &str = "credit.reserved,credit.released,credit.refunded";
/// Time limit for loading each optional section of a page that has to scan the job's events. If it is exceeded, the
/// page is shown without that section's data.
pub const HISTORY_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn show(session: Session, Path(id): Path<String>, Query(mut view): Query<View>) -> PageResult {
    let job: Job = session.api.get(format!("/v1/jobs/{id}")).await?;
    view.path = format!("/jobs/{id}");
    let is_final = job.state.is_final();
    let request = request_of(&job);
    let explanation: Option<Explanation> = match job.state {
        JobState::Succeeded | JobState::Cancelled => None,
        _ => session.api.get_if_allowed(format!("/v1/jobs/{id}/explain")).await?,
    };
    let events = recent_events(&session, &job).await?;
    let convergence = timeout(HISTORY_TIMEOUT, convergence::show(&session, &job)).await.unwrap_or(Ok(None))?;
    let shards = timeout(HISTORY_TIMEOUT, timeline::load(&session, &job)).await.unwrap_or(Ok(Vec::new()))?;
    let timeline = timeline::section(&session, &job, &shards);
    let wrong_results = wrong_results::notice(&session, &job, &shards).await?;
    let dependencies = dependencies::section(&session, &job).await?;
    let inputs = super::files::inputs(&session, &job).await;
    let command = Command::load(&session, &job).await;
    // A command's result is the table of its tasks.
    let (result, tasks) = match &command {
        Some(command) => (ResultView::default(), command.tasks(&session, &view).await),
        None => (ResultView::load(&session, &job).await?, html! {}),
    };
    let is_error_explained = command.as_ref().is_some_and(Command::explains_error);
    let error = if is_error_explained { None } else { job.error.as_ref() };
    let scheduling = match &explanation {
        Some(explanation) if !is_final => explanation::section(&session, explanation),
        _ => html! {},
    };
    // If tasks are queued but none is running, the scheduling section explains why. It then goes above their table,
    // where it is seen, rather than below.
    let is_stalled = job.tasks().is_some_and(|tasks| tasks.queued > 0 && tasks.running == 0);
    let main = html! {
        (heading(&session, &job, command.as_ref()))
        @if let Some(command) = &command {
            (command.line())
            (command.progress(&view, duration(&session, &job)))
        } @else if !is_final && job.waiting_for.is_empty() {
            (progress(&session, &job))
        }
        @if let Some(error) = error { (failure::section(&session, &job, error, explanation.as_ref())) }
        // Dependencies come first while they may explain why nothing has run. Otherwise they go further down.
        @if !is_final || job.progress.total == 0 { (dependencies) }
        @if let Some(recall) = &job.recall { (recall_notice(recall)) }
        (wrong_results)
        (result.header)
        @if is_stalled { (scheduling) }
        (tasks)
        div class="with-sidebar" {
            div {
                (result.sections)
                @if let Some(convergence) = convergence { section #convergence { (convergence) } }
                @if !is_stalled { (scheduling) }
                @if is_final && job.progress.total > 0 { (dependencies) }
                @if let Some(timeline) = timeline { (timeline) }
                (events)
            }
            div {
                (result.sidebar)
                (inputs)
                (parameters(&job, &request, command.as_ref()))
                @if let Some(resources) = job.shard_resources { (shard_resources(&job, resources)) }
                (usage(&session, &job, &request))
                @if job.is_verifiable() { (verification(&job)) }
                @if is_final { (download(&session, &job)) }
            }
        }
    };
    let verb = if is_final || session.past.is_some() { "job show" } else { "watch" };
    let command = format!("forge {verb} {id}");
    Ok(layout::page(&session, Page { title: name_of(&job), tab: "/jobs", command: &command, is_live: !is_final, main })
        .await)
}

/// Renders the job's name, state and owner, with the actions that the user may take.
fn heading(session: &Session, job: &Job, command: Option<&Command<'_>>) -> Html {
    let details = html! {
        (status(job.state.name()))
        (id_link(&job.id))
        span { "Submitted " (session.clock.minutes(&job.created_at)) @if let Some(owner) = &job.owner { " by " (owner) } }
        @if let Some(group) = group::link_from(session, job) { span { (group) } }
    };
    page_header(name_of(job), Some(details), actions(session, job, command))
}

/// Loads and renders the job's latest events, or a note if loading them times out.
async fn recent_events(session: &Session, job: &Job) -> Result<Html, Problem> {
    let types = if job.tasks().is_some() || !session.shows_credits() {
        EVENT_TYPES.into()
    } else {
        format!("{EVENT_TYPES},{ESCROW_EVENT_TYPES}")
    };
    let query = [("subject", job.id.as_str()), ("type", &*types), ("order", "desc"), ("limit", EVENTS_MAX)];
    let events =
        timeout(HISTORY_TIMEOUT, session.api.events(&with_query("/v1/events", query))).await.ok().transpose()?;
    Ok(html! {
        section #events {
            div class="row between" {
                h2 { "Recent events" } a href={ "/log?subject=" (job.id) } { "Full history" }
            }
            @match &events {
                Some((events, warning)) => {
                    (events::table(session, &events.data))
                    @if let Some(warning) = warning { p class="muted" { "The " (warning) "." } }
                }
                None => { p class="muted" { "Loading the events timed out." } }
            }
        }
    })
}

/// Returns the request with which the job was submitted. The API leaves the request out when it lists jobs, so for such
/// a job this returns an empty default.
fn request_of(job: &Job) -> JobRequest {
    job.request.clone().and_then(|request| JobRequest::read(&request.into()).ok()).unwrap_or_default()
}

/// Formats the time from the job's submission until it finished, or until now.
pub fn duration(session: &Session, job: &Job) -> String {
    let since_end = job.ended_at.as_ref().map_or(0, |at| session.clock.since(at));
    span(session.clock.since(&job.created_at).saturating_sub(since_end))
}

/// Renders the job's labels as links that search for them.
pub fn label_links(job: &Job) -> Html {
    html! {
        @for label in job.labels.iter().map(|(name, value)| format!("{name}={value}")) {
            a class="muted" href=(with_query("/jobs", [("search", &*label)])) { (label) } " "
        }
    }
}

/// Renders the buttons that the user may use in the job's current state.
fn actions(session: &Session, job: &Job, command: Option<&Command<'_>>) -> Html {
    let action = |verb: &str| Action::new(format!("/jobs/{}/{verb}", job.id));
    let button = |verb: &str, class: &str| action(verb).form(session, &label(verb), class);
    let may_change = session.may_change_job(job);
    html! {
        @if may_change {
            (super::labels::menu(session, job))
            @match job.state {
                JobState::Planning | JobState::Queued | JobState::Running => (button("pause", "")),
                JobState::Paused => (button("resume", "primary")),
                _ => {}
            }
        }
        @if job.state.is_final() && let Some(url) = clone_url(session, job) { a class="btn" href=(url) { "Clone" } }
        @if session.may_retry(job) {
            @if let Some(menu) = command.and_then(|command| command.retry_menu(session)) {
                (menu)
            } @else {
                // The button is not highlighted for a failed job. Its page suggests a specific remedy, which is
                // seldom an unchanged retry.
                (button("retry", if job.state == JobState::Failed { "" } else { "primary" }))
            }
        }
        @if may_change && job.state.is_final() {
            (action("delete")
                .note("This deletes the job, its result and its output files, and cannot be undone. Input files are kept.")
                .menu(session, "Delete", "Delete job", "danger"))
        } @else if may_change {
            (action("cancel")
                .note(consequences_of_cancelling(job))
                .input(Input::text("reason", "Reason (optional)"), "")
                .menu(session, "Cancel", "Cancel job", "danger"))
        }
    }
}

fn consequences_of_cancelling(job: &Job) -> Html {
    html! {
        @if job.progress.running > 0 { "This stops " (counted(job.progress.running, &format!("running {}", unit_of(job)))) ". " }
        @if job.verification.as_ref().is_some_and(|verification| verification.withheld) {
            "The job’s results have not been verified yet, and will be lost. "
        } @else if job.tasks().is_some() {
            "The results of finished tasks are kept. "
        }
        @if !job.credits.unlimited {
            (credits(&job.credits.escrow)) " reserved credits will be released. The "
            (credits(&job.credits.spent)) " already spent are not refunded."
        }
    }
}

/// Renders the progress of a job of a built-in kind, which is counted in shards rather than tasks.
fn progress(session: &Session, job: &Job) -> Html {
    let progress = &job.progress;
    let stats = Properties::new()
        .add("Progress", format!("{}%", progress.percent))
        .add("ETA", progress.remaining_ms.map_or(MISSING.into(), about))
        .add("Elapsed", duration(session, job))
        .add("Shards", format!("{} of {}", grouped(progress.succeeded), grouped(progress.total)))
        .add("Running", grouped(progress.running))
        .add("Failed attempts", grouped(progress.failed_attempts));
    html! { div #progress class="progress" { (stats.stats()) (progress_bar(job)) } }
}

fn recall_notice(recall: &Recall) -> Html {
    html! {
        section #recalled class="failure" {
            h2 { "Recalled" }
            p { (sentence(&recall.detail)) }
            (failure::steps(&recall.suggestions))
        }
    }
}

/// Renders the submitted request, omitting unset fields.
fn parameters(job: &Job, request: &JobRequest, command: Option<&Command<'_>>) -> Html {
    let kind = Properties::new().add("kind", &job.kind);
    let mut rows = match command {
        Some(command) => command.add_settings(kind),
        // Flatten one level of nested objects, into rows named `outer.inner`.
        None => add_fields(kind, "", &request.spec, 1),
    };
    let mut requirements = request.requirements.clone().unwrap_or_default();
    // The resources are taken out of `requirements`, so that the loop below does not list them again.
    let take_size = |bytes: &mut Option<u64>| bytes.take().filter(|bytes| *bytes > 0).map(binary_bytes);
    rows = rows
        .add_if_some("cpus", requirements.cpus.take().filter(|cpus| *cpus > 0))
        .add_if_some("memory_bytes", take_size(&mut requirements.memory_bytes))
        .add_if_some("disk_bytes", take_size(&mut requirements.disk_bytes));
    let general = json!({"shard_cells": request.shard_cells, "priority": request.priority, "verify": request.verify});
    for fields in [json!(requirements), json!(request.limits), general] {
        rows = add_fields(rows, "", &fields, 0);
    }
    rows.add_if(!job.labels.is_empty(), "labels", label_links(job))
        .add_if_some("recheck of", job.recheck_of.as_deref().map(id_link))
        .add_if_some("retry of", job.labels.get(RETRY_OF).map(|id| id_link(id)))
        .section("parameters", if command.is_some() { "Settings" } else { "Parameters" })
}

/// Adds a row for each non-empty field of an object, and flattens nested objects up to `depth` levels.
fn add_fields(mut rows: Properties, prefix: &str, object: &Value, depth: u8) -> Properties {
    let Value::Object(object) = object else { return rows };
    for (name, value) in object {
        rows = match value {
            Value::Null => rows,
            Value::Array(items) if items.is_empty() => rows,
            Value::Object(fields) if fields.is_empty() => rows,
            // The fields of `params` are listed under their own names, without that prefix.
            Value::Object(_) if name == "params" => add_fields(rows, prefix, value, 0),
            Value::Object(_) if depth > 0 => add_fields(rows, &format!("{prefix}{name}."), value, depth - 1),
            _ => rows.add(format!("{prefix}{name}"), readable::value(value)),
        };
    }
    rows
}

fn shard_resources(job: &Job, Resources { cpus, memory_bytes, gpus, disk_bytes }: Resources) -> Html {
    Properties::new()
        .add("CPUs", cpus)
        .add_if(memory_bytes > 0, "Memory", binary_bytes(memory_bytes))
        .add_if(gpus > 0.0, "GPUs", gpus)
        .add_if(disk_bytes > 0, "Disk space", binary_bytes(disk_bytes))
        .section("resources", &format!("Resources per {}", unit_of(job)))
}

/// Renders the job's credits and duration, or nothing if neither applies.
fn usage(session: &Session, job: &Job, request: &JobRequest) -> Html {
    let limit = request.limit(JobLimit::MaxCredits);
    let is_final = job.state.is_final();
    let spent_label = if is_final { "Credits spent" } else { "Credits spent so far" };
    let reserved = if is_final { None } else { session.credits(&job.credits.escrow) };
    let rows = Properties::new()
        .add_if_some(spent_label, session.credits(&job.credits.spent))
        .add_if_some("Credits reserved", reserved)
        .add_if_some("Credit limit", limit.map(credits))
        .add_if(is_final, "Duration", duration(session, job));
    html! { @if !rows.is_empty() { (rows.section("usage", "Usage")) } }
}

/// Renders how the job's results were checked, and what the checks found.
fn verification(job: &Job) -> Html {
    if let Some(summary) = job.verification.as_ref().and_then(|verification| verification.summary.as_ref()) {
        return html! { section #verification { h2 { "Verification" } p { (sentence(summary)) } } };
    }
    let result = job.result.as_ref();
    let wrong_results = job.wrong_results.unwrap_or(0);
    let is_unconfirmed = result.is_some_and(|result| result.unconfirmed);
    let skipped_checks = result.map_or(0, |result| result.skipped_checks);
    let rows = Properties::new()
        .add("Completed shards", link(&format!("/jobs/{}/shards", job.id), grouped(job.progress.succeeded)))
        .add_if_some("Spot-checked", result.map(|result| grouped(result.verification.spot_checked)))
        .add_if(wrong_results > 0, "Failed checks", grouped(wrong_results))
        .add_if(is_unconfirmed, "Unconfirmed", "No anchor or second provider was available to confirm the result")
        .add_if(skipped_checks > 0, "Skipped checks", grouped(skipped_checks))
        .add_if_some("Error rate (95% bound)", result.and_then(|result| error_bound(&result.error_bound)))
        .add_if_some("Providers", result.and_then(|result| result.providers))
        .add_if(job.progress.failed_attempts > 0, "Failed attempts", grouped(job.progress.failed_attempts));
    html! {
        section #verification {
            h2 { "Verification" }
            (rows)
            @if result.is_some_and(|result| result.verification.structural > 0) {
                p class="muted small" { "Shards that were not spot-checked passed plausibility checks only." }
            } @else if !job.state.is_final() {
                p class="muted small" { "Spot checks are visible only to operators until the job finishes." }
            }
        }
    }
}

/// Formats the statistical upper bound on the fraction of a job's results that are wrong, as a percentage. Returns
/// `None` above 1%, because such a bound only shows that few results were checked.
fn error_bound(fraction: &str) -> Option<String> {
    let fraction = fraction.parse::<f64>().ok().filter(|fraction| *fraction <= 0.01)?;
    Some(format!("≤\u{a0}{}%", rounded_to(fraction * 100.0, 2)))
}

/// Renders the links to a finished job's audit report and receipt and, for a built-in kind, to its result document.
fn download(session: &Session, job: &Job) -> Html {
    let mut links = Properties::new();
    if let Some(result) = job.result.as_ref().filter(|_| job.tasks().is_none()) {
        let is_recalled = job.recall.is_some();
        let url = with_query(&format!("/jobs/{}/result", job.id), [Partial { partial: is_recalled }.parameter()]);
        let document = html! {
            a href=(url) download { "JSON, " (bytes(result.bytes)) @if is_recalled { " (recalled)" } }
        };
        let digest = html! { code title=(result.digest) { (readable::digest(&result.digest).unwrap_or_default()) } };
        links = links.add("Result document", document).add("Digest", digest);
    }
    links = links.add("Audit", html! { a href={ "/jobs/" (job.id) "/audit" } { "Machines and payments" } });
    if session.has_receipts() {
        links = links.add("Receipt", html! { a href={ "/jobs/" (job.id) "/receipt" } download { "Signed JSON" } });
    }
    links.section("download", "Records")
}

pub async fn cancel(session: Session, Path(id): Path<String>, form: Form) -> PageResult {
    let request = ReasonRequest { reason: form.non_empty("reason") };
    session.post_and_redirect(&format!("/v1/jobs/{id}/cancel"), &request, &format!("/jobs/{id}")).await
}

pub async fn delete(session: Session, Path(id): Path<String>) -> PageResult {
    session.api.send(Method::DELETE, &format!("/v1/jobs/{id}"), HeaderMap::new(), Body::empty()).await?;
    Ok(Redirect::to("/jobs").into_response())
}

pub async fn pause(session: Session, Path(id): Path<String>) -> PageResult {
    session.post_and_redirect(&format!("/v1/jobs/{id}/pause"), &json!({}), &format!("/jobs/{id}")).await
}

pub async fn resume(session: Session, Path(id): Path<String>) -> PageResult {
    session.post_and_redirect(&format!("/v1/jobs/{id}/resume"), &json!({}), &format!("/jobs/{id}")).await
}

/// Resubmits the job and redirects to the new one.
pub async fn retry(session: Session, Path(id): Path<String>, form: Form) -> PageResult {
    let job: Job = session.post_once(&format!("/v1/jobs/{id}/retry"), &command::retry::request(&form)?, &form).await?;
    Ok(Redirect::to(&format!("/jobs/{}", job.id)).into_response())
}

/// Returns the URL of the form that clones a job, if the user can use it.
pub fn clone_url(session: &Session, job: &Job) -> Option<String> {
    let url = format!("/jobs/new?from={}", job.id);
    (spec::is_offered(&job.kind) && may_open(session, &url)).then_some(url)
}
