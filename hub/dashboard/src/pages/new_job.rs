//! A form for each kind of job, made from the description of its fields. It also repeats a job with other values.

use crate::api::with_query;
use crate::components::Properties;
use crate::layout::{self, Page, sentence};
use crate::login::{field, form};
use crate::security::PageResult;
use crate::session::Session;
use crate::spec_form::{self, FormField};
use axum::body::Body;
use axum::extract::Query;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect};
use forge_adapters::fields::{Kind, Type, Variant};
use forge_api::job::Job;
use forge_api::plan::Plan;
use forge_api::readable::{counted, credits, span};
use forge_api::text::duration;
use forge_api::{Code, Problem, arguments};
use forge_event::{Digest, JobId};
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::{Value, json};

/// What the address asks for.
#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    kind: String,
    /// Value of the field that decides about others, such as the model.
    variant: String,
    /// A job whose values the form starts with.
    from: String,
    /// With `from`: start from the follow-up job that its result suggests.
    follow_up: String,
}

/// What the form shows.
struct Draft<'k> {
    kind: &'k Kind,
    spec: Value,
    /// What a person typed, by field.
    typed: Vec<(String, String)>,
    plan: Option<Plan>,
    problem: Option<Problem>,
}

pub async fn show(session: Session, Query(params): Query<Params>) -> PageResult {
    let kinds = forge_adapters::descriptions();
    if !params.from.is_empty() {
        let from: JobId = params.from.parse().map_err(|_| Problem::new(Code::NotFound, "there is no such job"))?;
        let job: Job = session.api.get(format!("/v1/jobs/{from}")).await?;
        let kind = kinds.iter().find(|kind| kind.name == job.kind).unwrap_or(&kinds[0]);
        let request = job.request.clone().unwrap_or_default();
        let mut spec = request.get("spec").cloned().unwrap_or_default();
        if !params.follow_up.is_empty()
            && let Some(follow_up) = super::result::report(&session, &job).await?.and_then(|report| report.follow_up)
        {
            spec = follow_up.spec;
        }
        let mut typed = spec_form::options_of(&request);
        typed.push(("name".into(), job.name.clone().unwrap_or_default()));
        return Ok(page(&session, &Draft { kind, spec, typed, plan: None, problem: None }));
    }
    let kind = kinds.iter().find(|kind| kind.name == params.kind).unwrap_or(&kinds[0]);
    let spec = spec_form::example(kind, &params.variant);
    Ok(page(&session, &Draft { kind, spec, typed: Vec::new(), plan: None, problem: None }))
}

/// Estimates the job, or starts it.
pub async fn submit(session: Session, body: Body) -> PageResult {
    let typed = form(body).await?;
    let kinds = forge_adapters::descriptions();
    let kind = kinds.iter().find(|kind| kind.name == field(&typed, "kind")).unwrap_or(&kinds[0]);
    let spec = spec_form::spec(kind, &typed);
    let body = request(kind, &spec, &typed);
    let (plan, problem) = if field(&typed, "do") == "estimate" {
        match session.api.post("/v1/plans", &body, None).await {
            Ok(plan) => (serde_json::from_value(plan).ok(), None),
            Err(problem) => (None, Some(problem)),
        }
    } else {
        // A form that is sent twice starts one job.
        let once = format!("form-{}-{}", field(&typed, "index"), Digest::of(body.to_string().as_bytes()).hex());
        match session.api.post("/v1/jobs", &body, Some(&once)).await {
            Ok(job) => {
                return Ok(Redirect::to(&format!("/jobs/{}", job["id"].as_str().unwrap_or_default())).into_response());
            }
            Err(problem) => (None, Some(problem)),
        }
    };
    let status = problem.as_ref().and_then(|problem| StatusCode::from_u16(problem.status).ok());
    let mut response = page(&session, &Draft { kind, spec, typed, plan, problem });
    *response.status_mut() = status.unwrap_or(StatusCode::OK);
    Ok(response)
}

/// The body of `POST /v1/jobs`.
fn request(kind: &Kind, spec: &Value, typed: &[(String, String)]) -> Value {
    // What a job that is run again had and the form does not show, such as regions and checks.
    let mut body =
        serde_json::from_str(field(typed, "kept")).ok().filter(Value::is_object).unwrap_or_else(|| json!({}));
    body["kind"] = kind.name.into();
    body["spec"] = spec.clone();
    body["labels"] = json!({});
    let given = |name: &str| Some(field(typed, name)).filter(|text| !text.is_empty());
    let strings = [("/name", "name"), ("/limits/max_credits", "max_credits"), ("/limits/deadline", "deadline")];
    for (pointer, name) in strings {
        if let Some(text) = given(name) {
            spec_form::insert(&mut body, pointer, text.into());
        }
    }
    if let Some(verify) = given("verify").and_then(|text| serde_json::from_str::<Value>(text).ok()) {
        body["verify"] = verify;
    }
    if let Some(priority) = given("priority") {
        body["priority"] = arguments::value(priority);
    }
    for label in given("labels").into_iter().flat_map(|labels| labels.split(',')) {
        let (name, value) = label.split_once('=').unwrap_or((label, ""));
        body["labels"][name.trim()] = value.trim().into();
    }
    body
}

fn page(session: &Session, draft: &Draft<'_>) -> axum::response::Response {
    let Draft { kind, spec, typed, plan, problem } = draft;
    let fields = spec_form::fields(kind, spec);
    let (needed, others): (Vec<_>, Vec<_>) = fields.into_iter().partition(|one| one.is_prominent());
    let errors: Vec<(&str, &str)> =
        problem.iter().flat_map(|p| &p.errors).map(|e| (e.pointer.trim_start_matches('#'), &*e.detail)).collect();
    let is_unknown = problem.as_ref().is_some_and(|problem| problem.code == Code::OutcomeUnknown);
    // The same index makes the next try a repetition of this one.
    let index = if is_unknown { field(typed, "index").into() } else { session.index.to_string() };
    let main = html! {
        div class="page-header" {
            h1 { "New job" }
        }
        (choice(kind, spec))
        form method="post" action="/jobs/new" {
            input type="hidden" name="kind" value=(kind.name);
            input type="hidden" name="index" value=(index);
            input type="hidden" name="kept" value=(field(typed, "kept"));
            @if let Some(variant) = variant_of(kind, spec) {
                input type="hidden" name=(variant.selector) value=(variant.value);
            }
            @if let Some(problem) = problem {
                div class="failure" role="alert" {
                    h2 {
                        @if is_unknown { "The hub did not answer in time. Press “Run” again: the job starts only once." }
                        @else { (spec_form::inline_code(&sentence(&problem.detail))) }
                    }
                    @for fix in &problem.fix {
                        p { (spec_form::inline_code(&sentence(fix))) }
                    }
                }
            }
            div class="fields" {
                @for one in &needed { (input(one, spec, typed, &errors)) }
            }
            details
                class="advanced"
                open[
                    others
                        .iter()
                        .any(|one| {
                            errors.iter().any(|(at, _)| at.starts_with(&one.pointer))
                        })
                ]
            {
                summary { "More about the result" }
                div class="fields" {
                    @for one in &others { (input(one, spec, typed, &errors)) }
                }
            }
            (options(typed, &errors))
            @if let Some(plan) = plan { (estimate(plan)) }
            div class="row actions" {
                button class="primary" name="do" value="run" { "Run" }
                button name="do" value="estimate" { "Estimate" }
                span class="muted small" { "An estimate starts nothing and costs nothing." }
            }
        }
    };
    let command = format!("forge submit {} …", kind.name);
    layout::page(session, Page { title: "New job", tab: "/jobs", command: &command, is_live: false, main })
}

/// The variant of the kind that a spec selects.
fn variant_of<'k>(kind: &'k Kind, spec: &Value) -> Option<&'k Variant> {
    kind.variants.iter().find(|variant| spec.pointer(variant.selector).is_some_and(|value| value == variant.value))
}

/// Links to the forms of all kinds, and of all variants of this one.
fn choice(kind: &Kind, spec: &Value) -> Markup {
    let selected = variant_of(kind, spec);
    html! {
        nav class="tabs" aria-label="Kinds of jobs" {
            @for (name, title) in spec_form::KINDS {
                a href=(with_query("/jobs/new", [("kind", name)])) aria-current=[(name == kind.name).then_some("true")] {
                    (title)
                }
            }
        }
        @if !kind.variants.is_empty() {
            nav class="tabs small" aria-label="Variants" {
                @for variant in &kind.variants {
                    @let address = with_query("/jobs/new", [("kind", kind.name), ("variant", variant.value)]);
                    @let is_current = selected.is_some_and(|one| one.value == variant.value);
                    a   href=(address)
                        aria-current=[is_current.then_some("true")]
                    { (variant.value.replace('_', " ")) }
                }
            }
        }
        p class="muted intro" {
            (spec_form::inline_code(kind.summary.split("\n\n").next().unwrap_or_default()))
            " "
            @if let Some(variant) = selected { (spec_form::inline_code(variant.summary)) }
        }
    }
}

/// One field with its meaning, and what is wrong with it.
fn input(one: &FormField<'_>, spec: &Value, typed: &[(String, String)], errors: &[(&str, &str)]) -> Markup {
    let FormField { pointer, field, .. } = one;
    let known = typed.iter().find(|(name, _)| name == pointer).map(|(_, text)| text.clone());
    let value = known.unwrap_or_else(|| spec_form::text_of(spec.pointer(pointer).unwrap_or(&Value::Null)));
    let error = errors
        .iter()
        .find(|(at, _)| at.trim_start_matches("/spec").starts_with(pointer.as_str()))
        .map(|(_, text)| *text);
    let hint = one.default_text();
    let takes_files = match &field.value {
        Type::List(items, _) => matches!(**items, Type::Blob),
        value => matches!(value, Type::Blob),
    };
    let input = html! {
        label {
            span {
                (field.name.replace('_', " "))
                @if !field.unit.is_empty() {
                    span class="muted" { ", " (field.unit) }
                }
            }
            @match &field.value {
                Type::Enum(words) => {
                    select name=(pointer) {
                        @if !one.is_required() {
                            option value="" { (if hint.is_empty() { "–" } else { &hint }) }
                        }
                        @for word in *words {
                            option selected[*word == value] { (word) }
                        }
                    }
                }
                Type::Boolean => {
                    select name=(pointer) {
                        @let chosen = if value.is_empty() { &hint } else { &value };
                        @for (word, name) in [("false", "no"), ("true", "yes")] {
                            option value=(word) selected[word == chosen] { (name) }
                        }
                    }
                }
                _ => input
                    name=(pointer)
                    value=(value)
                    placeholder=(if takes_files { "blake3:…" } else { &hint })
                    required[one.is_required()]
                    spellcheck="false"
                    autocomplete="off"
                    aria-invalid=[error.map(|_| "true")];,
            }
            small {
                @if let Some(error) = error {
                    span class="status error" { (sentence(error)) }
                } @else {
                    (spec_form::inline_code(field.description))
                    @if takes_files {
                        " "
                        code { "forge blob put FILE" }
                        " uploads a file and prints this."
                    }
                }
            }
        }
    };
    if !takes_files {
        return input;
    }
    let (is_list, what) = (matches!(field.value, Type::List(..)), field.name.replace('_', " "));
    html! {
        div {
            (input)
            // The script uploads the file, and writes its digest into the field above.
            div class="upload" {
                input type="file" data-for=(pointer) aria-label={ "Upload a file for " (what) } multiple[is_list];
                small role="status" {}
            }
        }
    }
}

/// How many results other agents compute again: values of `verify`, and what they mean.
const CHECKS: [(&str, &str); 5] = [
    ("", "The usual sample"),
    (r#"{"mode":"adaptive","assurance":"high"}"#, "20 %"),
    (r#"{"mode":"adaptive","assurance":"critical"}"#, "All"),
    (r#"{"mode":"quorum","copies":3,"agree":2}"#, "All twice; two of three must agree"),
    (r#"{"mode":"none"}"#, "None; the job does not wait for checks"),
];

/// What every job can have, whatever its kind.
fn options(typed: &[(String, String)], errors: &[(&str, &str)]) -> Markup {
    let rows = [
        ("name", "Name", "my-first-price", "To find the job again.", "/name"),
        ("labels", "Labels", "team=ocean, run=7", "Names and values, separated by commas.", "/labels"),
        ("priority", "Priority", "5", "0 to 9; higher is more urgent.", "/priority"),
        ("max_credits", "Limit of credits", "none", "The job fails rather than cost more.", "/limits/max_credits"),
        ("deadline", "Time limit", "none", "Such as 300s or 2h.", "/limits/deadline"),
    ];
    html! {
        details
            class="advanced"
            open[
                !field(typed, "verify").is_empty()
                || rows.iter()
                    .any(|(name, _, _, _, at)| {
                        !field(typed, name).is_empty()
                            || errors.iter().any(|(e, _)| e == at)
                    })
            ]
        {
            summary { "Name, labels, limits and checks" }
            div class="fields" {
                @for (name, title, placeholder, meaning, pointer) in rows {
                    @let error = errors.iter().find(|(at, _)| at.starts_with(pointer));
                    label {
                        (title)
                        input
                            name=(name)
                            value=(field(typed, name))
                            placeholder=(placeholder)
                            autocomplete="off"
                            spellcheck="false";
                        small {
                            @match error {
                                Some((_, text)) => {
                                    span class="status error" { (sentence(text)) }
                                }
                                None => { (meaning) }
                            }
                        }
                    }
                }
                @let chosen = field(typed, "verify");
                @let parsed = |text: &str| serde_json::from_str::<Value>(text).ok();
                @let is_chosen = |value: &str| value == chosen || (parsed(value).is_some() && parsed(value) == parsed(chosen));
                label {
                    "Results computed again"
                    select name="verify" {
                        @for (value, meaning) in CHECKS {
                            option value=(value) selected[is_chosen(value)] { (meaning) }
                        }
                        @if !CHECKS.iter().any(|(value, _)| is_chosen(value)) {
                            option selected value=(chosen) { (chosen) }
                        }
                    }
                    small { "Other agents compute them, to find wrong ones; more of new agents. The usual sample is free; you pay for other choices." }
                }
            }
        }
    }
}

/// What the job would cost, and how long it would take.
fn estimate(plan: &Plan) -> Markup {
    let time = plan.eta.as_ref().map(|eta| [&eta.p50, &eta.p95].map(|text| duration(text).map_or(0, |span| span.0)));
    let finish = match time {
        Some([likely, late]) => format!("{} to {}", span(likely / 100 * 100), span(late / 100 * 100)),
        None => "no agent is free to say".into(),
    };
    let shard_ms = (plan.shards.est_seconds.p50 * 1000.0) as u64;
    let capacity = &plan.capacity;
    let rows = Properties::new()
        .add("Shards", format!("{}, {} each", counted(plan.shards.count, "shard"), span(shard_ms)))
        .add("Agents that can compute them", format!("{}, {} idle", capacity.matching_agents, capacity.idle));
    html! {
        section #plan {
            h2 { "About " (credits(&plan.credits.high)) " credits, done in " (finish) }
            (rows)
            @for warning in &plan.warnings {
                p {
                    span class="status warn" { (sentence(warning)) }
                }
            }
        }
    }
}
