//! The job form, generated from the spec description of each kind. It can be prefilled from an existing job.

use super::job::request_of;
use crate::api::with_query;
use crate::components::{MISSING, Properties, inline_code, page_header, sentence};
use crate::form::{Form, GIB, LIMITS};
use crate::layout::{self, Page};
use crate::security::PageResult;
use crate::session::Session;
use crate::spec_form::{self, FormField, KINDS, input_text, selected_variants};
use axum::extract::Query;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use forge_api::change::TRACEPARENT;
use forge_api::dependency::DependencyRequest;
use forge_api::job::Job;
use forge_api::plan::Plan;
use forge_api::readable::{grouped, span};
use forge_api::submit::{JobRequest, PRIORITY_DEFAULT, RequirementsRequest, VerifyRequest};
use forge_api::{Code, Problem, group, text};
use forge_event::{Digest, JobId};
use forge_spec::fields::{Kind, Presence, Type, Variant};
use forge_tasks::command;
use maud::{Html, html};
use serde::Deserialize;
use serde_json::json;

/// Options of the verification menu: the JSON value of `verify`, and its label.
const VERIFY_OPTIONS: [(&str, &str); 6] = [
    ("null", "Default"),
    (r#"{"mode":"standard"}"#, "Standard spot checks"),
    (r#"{"mode":"redundant","percent":20}"#, "Redundant: recompute 20%"),
    (r#"{"mode":"critical"}"#, "Critical: recompute all"),
    (r#"{"mode":"quorum","copies":3,"agree":3}"#, "Quorum: 3 providers must agree"),
    (r#"{"mode":"none"}"#, "None"),
];

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    kind: String,
    /// The variant of the kind, such as a Monte Carlo model.
    variant: String,
    /// ID of a job to prefill the form from.
    from: String,
    /// If this is set, the form is prefilled with the follow-up job that the result of job `from` suggests, instead of
    /// with a copy of that job.
    follow_up: String,
}

/// The state of the form for a new job: the request so far, and the estimate or error from its last submission.
#[derive(Default)]
struct Draft {
    request: JobRequest,
    /// The submitted form, so that spec fields are shown again exactly as they were typed.
    form: Form,
    plan: Option<Plan>,
    problem: Option<Problem>,
}

impl Draft {
    /// Returns whether the job runs the user's own program, which has no cost model.
    fn is_command(&self) -> bool {
        self.request.kind == command::KIND
    }

    /// Returns the validation error at or below a JSON pointer into the request.
    fn error(&self, pointer: &str) -> Option<&str> {
        let mut errors = self.problem.iter().flat_map(|problem| &problem.errors);
        errors.find(|error| error.pointer.trim_start_matches('#').starts_with(pointer)).map(|error| &*error.detail)
    }

    fn spec_error(&self, field: &FormField) -> Option<&str> {
        self.error(&format!("/spec{}", field.pointer))
    }
}

/// Shows the form, prefilled with a kind's example or, if `params.from` names a job, with a copy of that job.
pub async fn show(mut session: Session, Query(params): Query<Params>) -> PageResult {
    let request = if params.from.is_empty() {
        let kind = spec_form::kind(&params.kind);
        JobRequest { kind: kind.name.into(), spec: spec_form::example(kind, &params.variant), ..JobRequest::default() }
    } else {
        let id: JobId = params.from.parse().map_err(|_| Problem::not_found(format!("job {}", params.from)))?;
        // An operator can copy a job of any project into the selected one.
        session.api.project = None;
        let job: Job = session.api.get(format!("/v1/jobs/{id}")).await?;
        let mut request = request_of(&job);
        if !params.follow_up.is_empty()
            && let Some(follow_up) = super::result::report(&session, &job).await?.and_then(|report| report.follow_up)
        {
            request.spec = follow_up.spec;
        }
        // The new job is not part of the original's trace or group.
        let is_trace_or_group_label =
            |name: &str| [TRACEPARENT, group::SIZE_LABEL].contains(&name) || name.starts_with(group::PARAMETER_PREFIX);
        request.group = None;
        request.labels.get_or_insert_default().retain(|name, _| !is_trace_or_group_label(name));
        request
    };
    Ok(page(&session, &Draft { request, ..Draft::default() }))
}

/// Submits or estimates the job, depending on which button was pressed.
pub async fn submit(session: Session, form: Form) -> PageResult {
    let request = parse(&form);
    // A successful submission redirects. An estimate or an error is shown on the form again.
    let plan_or_problem = if form.get("action") == "estimate" {
        session.api.post::<Plan>("/v1/plans", &request, None).await
    } else {
        // Sending the same form twice creates only one job.
        let idempotency_key =
            format!("form-{}-{}", form.get("index"), Digest::of(json!(request).to_string().as_bytes()).hex());
        match session.api.post::<Job>("/v1/jobs", &request, Some(&idempotency_key)).await {
            Ok(job) => return Ok(Redirect::to(&format!("/jobs/{}", job.id)).into_response()),
            Err(problem) => Err(problem),
        }
    };
    let status = plan_or_problem.as_ref().err().and_then(|problem| StatusCode::from_u16(problem.status).ok());
    let draft = Draft { request, form, problem: plan_or_problem.as_ref().err().cloned(), plan: plan_or_problem.ok() };
    Ok((status.unwrap_or(StatusCode::OK), page(&session, &draft)).into_response())
}

/// Builds the request from a submitted form.
fn parse(form: &Form) -> JobRequest {
    // `base` carries the settings of a cloned job that the form has no fields for, such as its regions.
    let base: JobRequest = serde_json::from_str(form.get("base")).unwrap_or_default();
    let labels = form.get("labels").split(',').filter(|label| !label.trim().is_empty()).map(|label| {
        let (name, value) = label.split_once('=').unwrap_or((label, ""));
        (name.trim().into(), value.trim().into())
    });

    // The form replaces the limits that it has fields for (`LIMITS`). The cloned job's other limits stay.
    let mut limits = base.limits.clone().unwrap_or_default();
    limits.retain(|limit, _| !LIMITS.contains(limit));
    limits.extend(form.limits());

    // Each dependency is written as `JOB` or `JOB=FOLDER`. Its other options come from the cloned job.
    let after = form.get("after").split(',').filter(|entry| !entry.trim().is_empty()).map(|entry| {
        let (job, folder) = match entry.split_once('=') {
            Some((job, folder)) => (job, Some(folder.trim().into())),
            None => (entry, None),
        };
        let original = base.after.iter().flatten().find(|original| original.job == job.trim());
        DependencyRequest {
            job: job.trim().into(),
            folder,
            accepts_failure: original.and_then(|original| original.accepts_failure),
            reuse: original.and_then(|original| original.reuse),
            assume_unchanged: original.and_then(|original| original.assume_unchanged),
        }
    });
    let after: Vec<_> = after.collect();
    JobRequest {
        requirements: Some(RequirementsRequest {
            cpus: form.get("cpus").parse().ok(),
            memory_bytes: form.gib("memory_bytes"),
            disk_bytes: form.gib("disk_bytes"),
            ..base.requirements.clone().unwrap_or_default()
        }),
        spec: spec_form::parse(spec_form::kind(&base.kind), form),
        name: form.non_empty("name"),
        labels: Some(labels.collect()),
        after: if after.is_empty() { None } else { Some(after) },
        priority: form.get("priority").parse().ok(),
        verify: parse_verify(form.get("verify")),
        limits: Some(limits),
        ..base
    }
}

fn parse_verify(json: &str) -> Option<VerifyRequest> {
    serde_json::from_str(json).ok()
}

/// Renders the form with the draft's values, and with its estimate or error if it has one.
fn page(session: &Session, draft: &Draft) -> Response {
    let Draft { request, form, plan, problem } = draft;
    let kind = spec_form::kind(&request.kind);
    let variant = selected_variants(kind, &request.spec).next();
    let fields = spec_form::fields(kind, &request.spec);
    let (prominent, advanced): (Vec<_>, Vec<_>) = fields.iter().partition(|field| field.is_prominent);
    let is_outcome_unknown = problem.as_ref().is_some_and(|problem| problem.code == Code::OutcomeUnknown);
    // The form's hidden log index is part of its idempotency key. If the outcome of the last submission is unknown,
    // keep the old index, so that submitting again cannot create a second job.
    let index = if is_outcome_unknown { form.get("index").into() } else { session.index.to_string() };
    // Sent back in a hidden field, to preserve the settings that the form has no inputs for.
    let base = json!(JobRequest { spec: json!({}), ..request.clone() });
    let main = html! {
        (page_header("New job", None, html! {}))
        (tabs(kind, variant))
        form method="post" action="/jobs/new" {
            input type="hidden" name="index" value=(index);
            input type="hidden" name="base" value=(base.to_string());
            @if let Some(variant) = variant { input type="hidden" name=(variant.selector) value=(variant.value); }
            @if let Some(problem) = problem {
                div class="failure" role="alert" {
                    @if is_outcome_unknown {
                        h2 { "Request timed out" }
                        p { "It is safe to submit again: the job is created only once." }
                    } @else {
                        h2 { (problem.title()) }
                        p { (sentence(&problem.detail)) }
                        @for step in &problem.suggestions { p { (sentence(&step.change)) } }
                    }
                }
            }
            div class="fields" { @for field in &prominent { (spec_input(field, draft)) } }
            @if !advanced.is_empty() {
                details class="advanced" open[advanced.iter().any(|field| draft.spec_error(field).is_some())] {
                    summary { "Advanced parameters" }
                    div class="fields" { @for field in &advanced { (spec_input(field, draft)) } }
                }
            }
            (job_options(session, draft))
            (shard_resources(draft))
            @if let Some(plan) = plan { (estimate(plan)) }
            div class="row actions" {
                button class="primary" name="action" value="submit" { "Submit" }
                button name="action" value="estimate" { "Estimate" }
                span class="muted small" { "Estimating is free and does not submit the job." }
            }
        }
    };
    let command = if draft.is_command() { "forge run …".into() } else { format!("forge submit {} …", kind.name) };
    layout::page(session, Page { title: "New job", tab: "/jobs", command: &command, is_live: false, main })
}

/// Renders the tabs for all kinds and for the variants of `kind`, and describes the selection.
fn tabs(kind: &Kind, selected: Option<&Variant>) -> Html {
    let tab = |label: &str, kind: &str, variant: &str, is_current: bool| {
        let url = with_query("/jobs/new", [("kind", kind), ("variant", variant)]);
        html! { a href=(url) aria-current=[is_current.then_some("true")] { (label) } }
    };
    html! {
        nav class="tabs" aria-label="Job kinds" {
            @for Kind { name, .. } in KINDS.iter().filter(|kind| spec_form::is_offered(kind.name)) { (tab(name, name, "", *name == kind.name)) }
        }
        @if !kind.variants.is_empty() {
            nav class="tabs small" aria-label="Variants" {
                @for Variant { value, .. } in &kind.variants {
                    (tab(value, kind.name, value, selected.is_some_and(|variant| variant.value == *value)))
                }
            }
        }
        p class="muted intro" {
            (inline_code(kind.summary.split("\n\n").next().unwrap_or_default()))
            @if let Some(variant) = selected { " " (inline_code(variant.summary)) }
        }
    }
}

/// Renders the input for one field of the spec. What the user has typed takes precedence over the prefilled value.
fn spec_input(form_field: &FormField, draft: &Draft) -> Html {
    let FormField { pointer, field, is_required, .. } = form_field;
    let prefilled = draft.request.spec.pointer(pointer).map(input_text).unwrap_or_default();
    let value = draft.form.find(pointer).unwrap_or(&prefilled);
    let default = if let Presence::Default(value) = &field.presence { input_text(value) } else { String::new() };
    let error = draft.spec_error(form_field);
    let (is_list, is_blob) = match &field.value {
        Type::List(items, _) => (true, matches!(**items, Type::Blob)),
        other => (false, matches!(other, Type::Blob)),
    };
    let choices: Option<&[&str]> = match field.value {
        Type::Enum(choices) => Some(choices),
        Type::Boolean => Some(&["false", "true"]),
        _ => None,
    };
    let is_full_width = draft.is_command() && is_list && form_field.is_prominent;
    html! {
        div class=[is_full_width.then_some("full")] {
            label {
                span { (field.name) @if !field.unit.is_empty() { span class="muted" { " (" (field.unit) ")" } } }
                @if let Some(choices) = choices {
                    select name=(pointer) {
                        @if !is_required {
                            option value="" { @if default.is_empty() { (MISSING) } @else { (default) " (default)" } }
                        }
                        @for choice in choices { option selected[*choice == value] { (choice) } }
                    }
                } @else {
                    input name=(pointer) value=(value) placeholder=(if is_blob { "blake3:…" } else { &default })
                        required[*is_required] spellcheck="false" autocomplete="off"
                        aria-invalid=[error.map(|_| "true")];
                }
                (help(error, html! {
                    (inline_code(field.description))
                    @if spec_form::is_text_list(field) { " Separate items with commas, or write a JSON array." }
                    @if is_blob { " " code { "forge blob put FILE" } " uploads a file and prints its digest." }
                }))
            }
            // `live.js` uploads the file and writes its digest into the field above.
            @if is_blob {
                div class="upload" {
                    input type="file" data-for=(pointer) aria-label={ "Upload a file for " (field.name) }
                        multiple[is_list];
                    small role="status" {}
                }
            }
        }
    }
}

/// Renders the help text of a field, or its validation error if it has one.
fn help(error: Option<&str>, text: Html) -> Html {
    html! {
        small {
            @if let Some(error) = error { span class="status error" { span { (sentence(error)) } } } @else { (text) }
        }
    }
}

/// Renders the fields that all kinds have in common.
fn job_options(session: &Session, draft: &Draft) -> Html {
    let JobRequest { name, labels, priority, verify, after, .. } = &draft.request;
    let dependency = |DependencyRequest { job, folder, .. }: &DependencyRequest| match folder {
        Some(folder) if draft.is_command() && folder != job => format!("{job}={folder}"),
        _ => job.clone(),
    };
    let after = after.as_ref().map(|after| after.iter().map(dependency).collect::<Vec<_>>().join(", "));
    let labels = labels.iter().flatten().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(", ");
    let [max_credits, deadline] = LIMITS.map(|limit| draft.request.limit(limit).map(String::from));
    // Each input has a JSON pointer into the request, a label, a value and a description.
    let inputs = [
        ("/name", "Name", name.clone(), "Shown in the job list."),
        (
            "/labels",
            "Labels",
            Some(labels).filter(|text| !text.is_empty()),
            "Comma-separated, such as team=ocean, run=7.",
        ),
        ("/limits/max_credits", "Credit limit", max_credits, "The job fails if it would cost more."),
        ("/limits/deadline", "Deadline", deadline, "Time from submission, such as 300s or 2h."),
        (
            "/after",
            "After",
            after,
            "Jobs that must succeed first, such as j12, j15. With j12=fits, a command finds the output files of j12 in \
             the folder fits.",
        ),
    ];
    let priority = priority.unwrap_or(PRIORITY_DEFAULT);
    let is_open =
        verify.is_some() || priority != PRIORITY_DEFAULT || inputs.iter().any(|(_, _, value, _)| value.is_some());
    // Where credits are hidden, so is the credit limit, unless it is already set.
    let inputs = inputs.into_iter().filter(|(pointer, _, value, _)| {
        *pointer != "/limits/max_credits" || value.is_some() || session.shows_credits()
    });
    html! {
        details class="advanced" open[is_open] {
            summary { "Job options" }
            div class="fields" {
                @for (pointer, label, value, description) in inputs {
                    label {
                        span { (label) }
                        input name=[pointer.rsplit('/').next()] value=[value] autocomplete="off" spellcheck="false";
                        (help(draft.error(pointer), html! { (description) }))
                    }
                }
                label {
                    span { "Priority" }
                    select name="priority" { @for level in 0..=9 { option selected[level == priority] { (level) } } }
                    small { "Each priority level doubles the job’s share of agents, relative to your other jobs." }
                }
                label {
                    span { "Verification" }
                    select name="verify" {
                        @for (json, label) in VERIFY_OPTIONS {
                            option value=(json) selected[parse_verify(json) == *verify] { (label) }
                        }
                        @if VERIFY_OPTIONS.iter().all(|(json, _)| parse_verify(json) != *verify) {
                            option selected { (json!(verify).to_string()) }
                        }
                    }
                    small {
                        "How many results other agents recompute."
                        @if draft.is_command() {
                            " By default none, because comparing results requires a deterministic program."
                        } @else {
                            " The default is standard spot checks."
                            @if session.shows_credits() { " Standard spot checks are free; higher levels cost extra." }
                        }
                    }
                }
            }
        }
    }
}

/// Renders the form fields for the CPUs, memory and disk space that each shard or task reserves.
fn shard_resources(draft: &Draft) -> Html {
    let required = draft.request.requirements.clone().unwrap_or_default();
    let gib = |bytes: Option<u64>| bytes.map(|bytes| bytes as f64 / GIB);
    // Each input has a name, a label, an HTML `step` and a value.
    let inputs = [
        ("cpus", "CPUs", "1", required.cpus.map(f64::from)),
        ("memory_bytes", "Memory (GiB)", "any", gib(required.memory_bytes)),
        ("disk_bytes", "Disk space (GiB)", "any", gib(required.disk_bytes)),
    ]
    .map(|(name, label, step, value)| (name, label, step, value.filter(|value| *value > 0.0)));
    html! {
        details class="advanced" open[inputs.iter().any(|(.., value)| value.is_some())] {
            summary { "Resources per " @if draft.is_command() { "task" } @else { "shard" } }
            div class="fields" {
                @for (name, label, step, value) in inputs {
                    label {
                        span { (label) }
                        input type="number" name=(name) value=[value.map(|value| value.to_string())] min="0" step=(step);
                        (help(draft.error(&format!("/requirements/{name}")), html! {
                            @if draft.is_command() {
                                "Reserved for each task."
                            } @else {
                                "A minimum. If the hub estimates that a shard needs more, its estimate applies."
                            }
                        }))
                    }
                }
            }
        }
    }
}

/// Renders a plan's cost, time and size. The ETA is rounded down to tenths of a second.
fn estimate(plan: &Plan) -> Html {
    let rounded = |duration: &str| span(text::duration(duration).map_or(0, |ms| ms.0 / 100 * 100));
    let eta = plan.eta.as_ref().map(|eta| format!("{} to {}", rounded(&eta.p50), rounded(&eta.p95)));
    let is_metered = plan.credits.metered.is_some();
    let stats = Properties::new()
        .add_if(!plan.credits.unlimited, "Cost", plan.credits.to_string())
        .add_if(!is_metered, "ETA", eta.unwrap_or(MISSING.into()))
        .add(if is_metered { "Tasks" } else { "Shards" }, grouped(plan.shards.count))
        .add(if is_metered { "Time limit" } else { "Time per shard" }, span(plan.shards.duration.p50_ms as u64))
        .add("Eligible agents", format!("{} ({} idle)", plan.capacity.matching_agents, plan.capacity.idle));
    html! {
        section #plan {
            h2 { "Estimate" }
            (stats.stats())
            @for warning in &plan.warnings { p { span class="status warn" { span { (sentence(warning)) } } } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cloned_job_keeps_settings_that_the_form_does_not_show() {
        let base = json!({"kind": "null", "spec": {}, "name": "original", "requirements": {"regions": ["eu"]},
            "limits": {"max_credits": "5", "agent_retries": 1}});
        let fields = [
            ("base", &*base.to_string()),
            ("/shards", "3"),
            ("labels", "team=ocean"),
            ("deadline", "2h"),
            ("after", "j7, j9=fits"),
            ("cpus", "2"),
            ("memory_bytes", "1.5"),
        ]
        .map(|(name, value)| (name.into(), value.into()));
        let expected = json!({"kind": "null", "spec": {"shards": 3}, "labels": {"team": "ocean"},
            "requirements": {"regions": ["eu"], "cpus": 2, "memory_bytes": 1536 << 20},
            "limits": {"deadline": "2h", "agent_retries": 1}, "after": [{"job": "j7"}, {"job": "j9", "folder": "fits"}]});
        assert_eq!(parse(&Form(fields.into())), serde_json::from_value(expected).expect("valid request"));
    }
}
