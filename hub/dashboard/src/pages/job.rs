//! One job: how far it is, why it waits, its result, what it cost, how it was checked, and what happened.

use super::explanation::Why;
use super::result::ResultView;
use super::{convergence, events, timeline};
use crate::api::with_query;
use crate::components::{self, Properties, is_final, link, name_of};
use crate::layout::{self, Page, sentence};
use crate::login::{field, form};
use crate::security::PageResult;
use crate::session::Session;
use axum::body::Body;
use axum::extract::Path;
use axum::response::{IntoResponse, Redirect};
use forge_api::change::RETRY_OF;
use forge_api::event::CloudEvent;
use forge_api::job::Job;
use forge_api::page;
use forge_api::readable::{self, bytes, credits, span};
use forge_api::summary::{grouped, rounded_to};
use maud::{Markup, html};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::timeout;

/// Latest events on the page, and their types: those that concern the whole job, or that went wrong.
const EVENTS: &str = "12";
const TYPES: &str = "job.*,stage.planned,shard.requeued,shard.reported_failed,lease.*,result.rejected,agent.proven_wrong,\
    spot_check.abandoned,stages.compared,credit.held,credit.released,credit.refunded";

const HISTORY_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn show(session: Session, Path(id): Path<String>) -> PageResult {
    let job: Job = session.api.get(format!("/v1/jobs/{id}")).await?;
    let has_ended = is_final(&job);
    let explained = job.state.name() != "succeeded" && job.state.name() != "cancelled";
    let why: Option<Why> =
        if explained { session.api.get_if_allowed(format!("/v1/jobs/{id}/explain")).await? } else { None };
    let latest = with_query(&format!("/v1/jobs/{id}/events"), [("type", TYPES), ("order", "desc"), ("limit", EVENTS)]);
    // These read the job's history, and the page can do without.
    let latest = timeout(HISTORY_TIMEOUT, session.api.get::<page::Page<CloudEvent>>(latest)).await.ok().transpose()?;
    let convergence = timeout(HISTORY_TIMEOUT, convergence::show(&session, &job)).await.unwrap_or(Ok(None))?;
    let timeline = timeout(HISTORY_TIMEOUT, timeline::show(&session, &job)).await.unwrap_or(Ok(None))?;
    let result = ResultView::load(&session, &job).await?;
    let main = html! {
        (head(&session, &job))
        @if !has_ended { (progress(&session, &job)) }
        @if let Some(error) = &job.error { (failure(&error.code, &error.detail, why.as_ref())) }
        (result.header)
        div class="with-sidebar" {
            div {
                (result.sections)
                @if let Some(convergence) = convergence {
                    section #convergence { (convergence) }
                }
                @if let (Some(why), "planning" | "queued" | "paused") = (&why, job.state.name()) {
                    section #why { (why.show()) }
                }
                @if let Some(timeline) = timeline { (timeline) }
                @if let (Some(why), "running" | "verifying" | "reducing") = (&why, job.state.name()) {
                    section #why { (why.show()) }
                }
                section #events {
                    div class="row between" {
                        h2 { "What happened" }
                        a href={ "/log?subject=" (job.id) } { "Everything in the log" }
                    }
                    @match &latest {
                        Some(latest) => (events::table(&session, &latest.data)),
                        None => { p class="muted" { "The node is too busy to read it now." } }
                    }
                }
            }
            div { (result.sidebar) (parameters(&job)) (cost(&session, &job)) (verification(&job)) (keep(&job)) }
        }
    };
    let command =
        if has_ended || session.past.is_some() { format!("forge job show {id}") } else { format!("forge watch {id}") };
    Ok(layout::page(
        &session,
        Page { title: name_of(&job), tab: "/jobs", command: &command, is_live: !has_ended, main },
    ))
}

fn head(session: &Session, job: &Job) -> Markup {
    let may_write = session.may_change("jobs:write");
    html! {
        div class="page-header" {
            div {
                h1 { (name_of(job)) }
                p class="row" {
                    (components::state(job.state.name()))
                    span class="id muted" { (job.id) }
                    span class="muted" {
                        "Submitted "
                        (session.clock.at(&job.created_at))
                        @if is_final(job) { ", took " (span(components::elapsed_ms(&session.clock, job))) }
                    }
                }
            }
            div class="row" {
                @if job.result.is_some() {
                    a class="btn" href={ "/jobs/" (job.id) "/result" } download { "Save result" }
                }
                @if may_write && matches!(job.state.name(), "planning" | "queued" | "running") {
                    (button(job, "pause", "btn", "Pause"))
                }
                @if may_write && job.state.name() == "paused" { (button(job, "resume", "btn primary", "Resume")) }
                @if may_write && !is_final(job) { (cancel_menu(job)) }
                @if may_write && is_final(job) {
                    @let can_retry = job.result.as_ref().is_none_or(|result| result.recalled_index.is_some());
                    a class=(if can_retry { "btn" } else { "btn primary" }) href={ "/jobs/new?from=" (job.id) } {
                        @if can_retry { "Change and run again" } @else { "Run again" }
                    }
                    @if can_retry { (button(job, "retry", "btn primary", "Retry")) }
                }
            }
        }
    }
}

fn button(job: &Job, verb: &str, class: &str, text: &str) -> Markup {
    html! {
        form method="post" action={ "/jobs/" (job.id) "/" (verb) } {
            button class=(class) { (text) }
        }
    }
}

fn cancel_menu(job: &Job) -> Markup {
    html! {
        details class="menu" {
            summary class="btn danger" { "Cancel…" }
            form method="post" action={ "/jobs/" (job.id) "/cancel" } {
                p {
                    @if job.progress.running > 0 { (readable::counted(job.progress.running, "running shard")) " will stop. " }
                    (credits(&job.credits.escrow))
                    " credits come back, "
                    (credits(&job.credits.spent))
                    " stay spent."
                }
                label {
                    "Reason, for the log"
                    input name="reason";
                }
                button class="danger" { "Cancel this job" }
            }
        }
    }
}

fn progress(session: &Session, job: &Job) -> Markup {
    let progress = &job.progress;
    let is_planned = progress.planned > 0;
    let are_done = is_planned && progress.verified == progress.planned;
    let step = |is_done: bool, is_running: bool| {
        if is_done {
            "status ok"
        } else if is_running {
            "status active"
        } else {
            "status"
        }
    };
    let elapsed = span(components::elapsed_ms(&session.clock, job) / 1000 * 1000);
    html! {
        section #progress class="progress" {
            div class="row between" {
                h2 { (components::progress_text(job)) }
                span class="muted" {
                    "Submitted " (elapsed.replace(".0 s", " s")) " ago"
                }
            }
            (components::progress_bar(job))
            ol class="stages" {
                li class=(step(is_planned, true)) {
                    @if is_planned { "Planned" } @else { "Being planned" }
                }
                li class=(step(are_done, progress.running > 0)) {
                    (grouped(progress.verified))
                    " of "
                    (readable::counted(progress.planned, "shard"))
                    " done"
                    @if progress.running > 0 { ", " (grouped(progress.running)) " running" }
                }
                // The percentage also counts stages that are not planned yet.
                @if is_planned && progress.percent + 1 < progress.verified * 100 / progress.planned {
                    li class="status" { "Further stages" }
                }
                @if progress.failed_attempts > 0 {
                    li class="status warn" { (readable::counted(progress.failed_attempts, "failed attempt")) ", tried again" }
                }
                li class=(step(false, job.state.name() == "reducing")) { "Combine the results" }
            }
        }
    }
}

/// What went wrong in a few words, then the details, and what the failed attempt printed.
fn failure(code: &str, detail: &str, why: Option<&Why>) -> Markup {
    if code == "cancelled" {
        return html! {
            section #failure class="empty" {
                h2 {
                    @if detail.is_empty() { "Somebody cancelled this job" } @else { "Cancelled: “" (detail) "”" }
                }
                p class="muted" { "Credits for shards that were not computed came back." }
            }
        };
    }
    let (what, more) = detail.split_once(": ").unwrap_or((detail, ""));
    html! {
        section #failure class="failure" {
            h2 { (sentence(if what.is_empty() { code } else { what })) }
            @if !more.is_empty() {
                p { (sentence(more)) }
            }
            p class="muted" {
                "The error is "
                code { (code) }
                ". Credits for shards that were not computed came back."
            }
            @if let Some(why) = why { (why.last_output()) }
        }
    }
}

/// Everything that was submitted, except what has its default meaning of "nothing".
fn parameters(job: &Job) -> Markup {
    let mut rows = Properties::new().add("kind", &job.kind);
    let mut add = |name: &str, value: &Value| {
        let is_nothing = match value {
            Value::Null => true,
            Value::Array(items) => items.is_empty(),
            Value::Object(fields) => fields.is_empty(),
            value => name == "mem_bytes_min" && value == 0,
        };
        if !is_nothing {
            rows = std::mem::take(&mut rows).add(name.replace('_', " "), readable::value(value));
        }
    };
    for (name, value) in job.request.iter().flatten() {
        match value {
            // The first level of a spec's objects, such as the parameters of a model, is shown as well.
            Value::Object(fields) if matches!(name.as_str(), "spec" | "requirements" | "limits") => {
                for (name, value) in fields {
                    match value.as_object().filter(|_| name != "constants") {
                        Some(inner) => inner.iter().for_each(|(name, value)| add(name, value)),
                        None => add(name, value),
                    }
                }
            }
            _ if matches!(name.as_str(), "kind" | "name" | "labels" | "allow_wait") => {}
            value => add(name, value),
        }
    }
    for (name, value) in &job.labels {
        if name == RETRY_OF {
            rows = rows.add("retry of", link(&format!("/jobs/{value}"), value));
            continue;
        }
        let label = format!("{name}={value}");
        rows = rows.add("label", link(&with_query("/jobs", [("search", &*label)]), &label));
    }
    html! {
        section #parameters {
            h2 { "Parameters" }
            (rows)
        }
    }
}

fn cost(session: &Session, job: &Job) -> Markup {
    let limit = job.request.as_ref().and_then(|request| request.get("limits")?["max_credits"].as_str());
    let has_ended = is_final(job);
    let rows = Properties::new()
        .add(if has_ended { "Credits" } else { "Credits so far" }, credits(&job.credits.spent))
        .add_if_some("Reserved", (!has_ended).then(|| credits(&job.credits.escrow)))
        .add_if_some("Your limit", limit.map(credits))
        .add("Time", span(components::elapsed_ms(&session.clock, job)));
    html! {
        section #cost {
            h2 { "Cost" }
            (rows)
        }
    }
}

fn verification(job: &Job) -> Markup {
    let result = job.result.as_ref();
    let missed = result.map(|result| result.skipped_checks).filter(|count| *count > 0);
    let failed = Some(job.progress.failed_attempts).filter(|count| *count > 0);
    let rows = Properties::new()
        .add("Shards computed", link(&format!("/jobs/{}/shards", job.id), grouped(job.progress.verified)))
        .add_if_some("Providers", result.and_then(|result| result.providers))
        .add_if_some("Checked by another agent", result.map(|result| grouped(result.verification.spot_checked)))
        .add_if_some("Checks nobody could do", missed.map(grouped))
        .add_if_some("Wrong results, by recent checks", result.and_then(|result| error_bound(&result.error_bound)))
        .add_if_some("Failed attempts", failed.map(grouped));
    html! {
        section #verification {
            h2 { "Verification" }
            (rows)
            @if result.is_some_and(|result| result.recalled_index.is_some()) {
                p { strong { "Run the job again." } " An agent that computed part of this result gave a wrong result elsewhere." }
            }
            @if let Some(result) = result {
                p class="muted small" {
                    @if result.verification.spot_checked > 0 {
                        "Other agents computed the checked shards again and got the same bits. "
                    }
                    @if result.verification.structural > 0 { "Results that nobody checked passed tests of plausibility." }
                }
            } @else if !is_final(job) {
                p class="muted small" { "Until the job is done, only operators see which shards are computed again." }
            }
        }
    }
}

/// What checks of all recent jobs say about the share of wrong results. A new hub has made too few to say anything.
fn error_bound(share: &str) -> Option<String> {
    let share = share.parse::<f64>().ok().filter(|share| *share <= 0.01)?;
    Some(format!("at most {}\u{a0}%", rounded_to(share * 100.0, 2)))
}

fn keep(job: &Job) -> Markup {
    let Some(result) = &job.result else { return html! {} };
    let document = format!("JSON, {}", bytes(result.bytes));
    let digest = readable::digest(&result.digest).unwrap_or_default();
    html! {
        section #keep {
            h2 { "Keep it" }
            dl class="properties" {
                dt { "Result" }
                dd {
                    a href={ "/jobs/" (job.id) "/result" } download { (document) }
                }
                dt { "Digest" }
                dd {
                    code title=(result.digest) { (digest) }
                }
            }
        }
    }
}

/// Cancels the job, and shows it again.
pub async fn cancel(session: Session, Path(id): Path<String>, body: Body) -> PageResult {
    let form = form(body).await?;
    let reason = field(&form, "reason");
    let body = if reason.is_empty() { json!({}) } else { json!({"reason": reason}) };
    session.api.post(format!("/v1/jobs/{id}/cancel"), &body, None).await?;
    Ok(Redirect::to(&format!("/jobs/{id}")).into_response())
}

/// Pauses the job, and shows it again.
pub async fn pause(session: Session, Path(id): Path<String>) -> PageResult {
    session.api.post(format!("/v1/jobs/{id}/pause"), &json!({}), None).await?;
    Ok(Redirect::to(&format!("/jobs/{id}")).into_response())
}

/// Resumes the job, and shows it again.
pub async fn resume(session: Session, Path(id): Path<String>) -> PageResult {
    session.api.post(format!("/v1/jobs/{id}/resume"), &json!({}), None).await?;
    Ok(Redirect::to(&format!("/jobs/{id}")).into_response())
}

/// Submits the job again, and shows the new one. A second click shows the same one.
pub async fn retry(session: Session, Path(id): Path<String>) -> PageResult {
    let once = format!("retry-{id}");
    let new = session.api.post(format!("/v1/jobs/{id}/retry"), &json!({}), Some(&once)).await?;
    Ok(Redirect::to(&format!("/jobs/{}", new["id"].as_str().unwrap_or_default())).into_response())
}
