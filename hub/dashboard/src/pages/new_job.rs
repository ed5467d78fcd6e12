//! The job form, generated from the spec description of each kind. It can be prefilled from an existing job.

use crate::api::with_query;
use crate::components::{MISSING, Properties, inline_code, page_header, sentence};
use crate::forms::input::{self, Input};
use crate::forms::spec::{self, KINDS, selected_variants};
use crate::forms::syntax::Syntax;
use crate::forms::{Form, ONCE};
use crate::layout::{self, Page};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Query;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use forge_api::job::Job;
use forge_api::plan::Plan;
use forge_api::readable::{grouped, span};
use forge_api::submit::PRIORITY_DEFAULT;
use forge_api::{Problem, change, text};
use forge_event::JobId;
use forge_spec::fields::{Kind, Variant};
use forge_tasks::command;
use maud::{Html, html};
use serde::Deserialize;
use serde_json::{Value, json};

/// Options of the verification menu, as in `--verify`, with their labels.
const VERIFY_OPTIONS: [(&str, &str); 6] = [
    ("", "Default"),
    ("standard", "Standard spot checks"),
    ("redundant:20", "Redundant: recompute 20%"),
    ("critical", "Critical: recompute all"),
    ("quorum:3", "Quorum: 3 providers must agree"),
    ("none", "None"),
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

/// The state of the form for a new job.
#[derive(Default)]
struct Draft {
    /// The request that the form started from: an example, or the clone of a job.
    base: Value,
    /// What the user has typed. It is shown again exactly so.
    form: Form,
    plan: Option<Plan>,
    problem: Option<Problem>,
}

/// A group of fields. One with a heading can be collapsed.
struct Section {
    heading: Option<&'static str>,
    inputs: Vec<Input>,
}

impl Draft {
    fn kind(&self) -> &'static Kind {
        spec::kind(self.base["kind"].as_str().unwrap_or_default())
    }

    fn variant(&self) -> Option<&'static Variant> {
        selected_variants(self.kind(), &self.base["spec"]).next()
    }

    /// Returns whether the job runs the user's own program, which has no cost model.
    fn is_command(&self) -> bool {
        self.kind().name == command::KIND
    }

    fn text_of(&self, input: &Input) -> String {
        self.form.find(&input.name).map_or_else(|| input.text_in(&self.base), String::from)
    }

    fn sections(&self, session: &Session) -> [Section; 4] {
        let (prominent, advanced): (Vec<_>, Vec<_>) =
            spec::inputs(self.kind(), &self.base["spec"]).into_iter().partition(|field| field.is_prominent);
        let inputs = |fields: Vec<spec::SpecInput>| fields.into_iter().map(|field| field.input).collect();
        let resources = if self.is_command() { "Resources per task" } else { "Resources per shard" };
        [
            Section { heading: None, inputs: inputs(prominent) },
            Section { heading: Some("Advanced parameters"), inputs: inputs(advanced) },
            Section { heading: Some("Job options"), inputs: job_options(session, self) },
            Section { heading: Some(resources), inputs: shard_resources(self) },
        ]
    }

    /// Switches to another variant of the kind. Its example fills the fields in which the user has typed nothing.
    fn switch_to(&mut self, variant: &str) {
        let kind = self.kind();
        let old_example = json!({"spec": spec::example(kind, self.variant().map_or("", |variant| variant.value))});
        for field in spec::inputs(kind, &self.base["spec"]) {
            let untouched = field.input.text_in(&old_example);
            self.form.0.retain(|(name, text)| *name != field.input.name || *text != untouched);
        }
        self.base["spec"] = spec::example(kind, variant);
    }
}

/// Shows the form, prefilled with a kind's example or, if `params.from` names a job, with a clone of that job.
pub async fn show(mut session: Session, Query(params): Query<Params>) -> PageResult {
    session.require_page("/jobs/new")?;
    let base = if params.from.is_empty() {
        let kind = spec::kind(&params.kind);
        json!({"kind": kind.name, "spec": spec::example(kind, &params.variant)})
    } else {
        let id: JobId = params.from.parse().map_err(|_| Problem::not_found(format!("job {}", params.from)))?;
        // An operator can copy a job of any project into the selected one.
        session.api.project = None;
        let job: Job = session.api.get(format!("/v1/jobs/{id}")).await?;
        let mut request = change::clone_of(job.request.clone().unwrap_or_default());
        if !params.follow_up.is_empty()
            && let Some(follow_up) = super::result::report(&session, &job).await?.and_then(|report| report.follow_up)
        {
            request["spec"] = follow_up.spec;
        }
        // A requirement of zero is no requirement, and is shown as a blank field.
        if let Some(requirements) = request.get_mut("requirements").and_then(Value::as_object_mut) {
            requirements.retain(|_, value| *value != 0);
        }
        request
    };
    Ok(page(&session, &Draft { base, ..Draft::default() }).await)
}

/// Submits the job, estimates it or switches its variant, depending on which button was pressed.
pub async fn submit(session: Session, form: Form) -> PageResult {
    let base = serde_json::from_str(form.get("base")).ok().filter(Value::is_object).unwrap_or_else(|| json!({}));
    let mut draft = Draft { base, form, ..Draft::default() };
    if let Some(variant) = draft.form.non_empty("variant") {
        draft.switch_to(&variant);
        return Ok(page(&session, &draft).await);
    }
    let sections = draft.sections(&session);
    let outcome = match input::apply(&draft.base, sections.iter().flat_map(|section| &section.inputs), &draft.form) {
        Ok(request) if draft.form.get("action") == "estimate" => session.api.post("/v1/plans", &request, None).await,
        Ok(request) => match session.post_once::<Job>("/v1/jobs", &request, &draft.form).await {
            Ok(job) => return Ok(Redirect::to(&format!("/jobs/{}", job.id)).into_response()),
            Err(problem) => Err(problem),
        },
        Err(problem) => Err(problem),
    };
    match outcome {
        Ok(plan) => draft.plan = Some(plan),
        Err(problem) => draft.problem = Some(problem),
    }
    let status = draft.problem.as_ref().and_then(|problem| StatusCode::from_u16(problem.status).ok());
    Ok((status.unwrap_or(StatusCode::OK), page(&session, &draft).await).into_response())
}

/// Renders the form with the draft's values, and with its estimate or error if it has one.
async fn page(session: &Session, draft: &Draft) -> Response {
    let kind = draft.kind();
    let sections = draft.sections(session);
    let inputs = sections.iter().flat_map(|section| &section.inputs);
    // What was typed for another variant is kept, in case the user switches back.
    let is_set_aside = |name: &str| name.starts_with("spec/") && inputs.clone().all(|input| input.name != name);
    let main = html! {
        (page_header("New job", None, html! {}))
        nav class="tabs" aria-label="Job kinds" {
            @for Kind { name, .. } in KINDS.iter().filter(|kind| spec::is_offered(kind.name)) {
                a href=(with_query("/jobs/new", [("kind", *name)])) aria-current=[(*name == kind.name).then_some("true")] { (name) }
            }
        }
        form method="post" action="/jobs/new" {
            // Enter presses a form's first button, which must not be one of the variants.
            button hidden name="action" value="submit" { "Submit" }
            input type="hidden" name=(ONCE) value=(draft.form.next_once(draft.problem.as_ref()));
            input type="hidden" name="base" value=(draft.base.to_string());
            @for (name, text) in draft.form.0.iter().filter(|(name, _)| is_set_aside(name)) {
                input type="hidden" name=(name) value=(text);
            }
            (variants(kind, draft.variant()))
            @if let Some(problem) = &draft.problem {
                div class="failure" role="alert" { h2 { (problem.title()) } (input::notice(problem, inputs.clone())) }
            }
            @for one in sections.iter().filter(|one| !one.inputs.is_empty()) { (section(one, draft)) }
            @if let Some(plan) = &draft.plan { (estimate(plan)) }
            div class="row actions" {
                button class="primary" name="action" value="submit" { "Submit" }
                button name="action" value="estimate" { "Estimate" }
                span class="muted small" { "Estimating is free and does not submit the job." }
            }
        }
    };
    let command = if draft.is_command() { "forge run …".into() } else { format!("forge submit {} …", kind.name) };
    layout::page(session, Page { title: "New job", tab: "/jobs", command: &command, is_live: false, main }).await
}

/// Renders the tabs for the variants of `kind`, and describes the selection. They are buttons, so that the form's values
/// are sent along.
fn variants(kind: &Kind, selected: Option<&Variant>) -> Html {
    html! {
        @if !kind.variants.is_empty() {
            div class="tabs small" role="group" aria-label="Variants" {
                @for Variant { value, .. } in &kind.variants {
                    @let is_selected = selected.is_some_and(|variant| variant.value == *value);
                    button class="link" name="variant" value=(value) formnovalidate aria-pressed=(is_selected) { (value) }
                }
            }
        }
        p class="muted intro" {
            (inline_code(kind.summary.split("\n\n").next().unwrap_or_default()))
            @if let Some(variant) = selected { " " (inline_code(variant.summary)) }
        }
    }
}

/// Renders a group of fields. It is collapsed only if it has nothing but defaults, so no hidden value is submitted.
fn section(Section { heading, inputs }: &Section, draft: &Draft) -> Html {
    let problem = draft.problem.as_ref();
    let is_default = |input: &Input| ["", input.placeholder.as_str()].contains(&draft.text_of(input).as_str());
    let is_open = inputs.iter().any(|input| !is_default(input) || input.error_in(problem).is_some());
    let fields =
        html! { div class="fields" { @for input in inputs { (input.render(&draft.text_of(input), problem)) } } };
    html! {
        @match heading {
            Some(heading) => { details class="advanced" open[is_open] { summary { (heading) } (fields) } }
            None => (fields),
        }
    }
}

/// Returns the fields that all kinds have in common.
fn job_options(session: &Session, draft: &Draft) -> Vec<Input> {
    let credit_limit =
        Input::new("limits/max_credits", "Credit limit", Syntax::Credits).help("The job fails if it would cost more.");
    let has_credit_limit = session.shows_credits() || !draft.text_of(&credit_limit).is_empty();
    let levels = (0..=9).filter(|level| *level != PRIORITY_DEFAULT).map(|level| (level.to_string(), level.to_string()));
    let mut levels = Vec::from_iter(levels);
    levels.insert(PRIORITY_DEFAULT.into(), (String::new(), format!("{PRIORITY_DEFAULT} (default)")));
    let priority =
        Input { placeholder: PRIORITY_DEFAULT.to_string(), ..Input::new("priority", "Priority", Syntax::Number) };
    let verification_default = if draft.is_command() {
        "By default none, because comparing results requires a deterministic program."
    } else if session.shows_credits() {
        "The default is standard spot checks, which are free. Higher levels cost extra."
    } else {
        "The default is standard spot checks."
    };
    let mut inputs = vec![Input::text("name", "Name").help("Shown in the job list.")];
    if has_credit_limit {
        inputs.push(credit_limit);
    }
    inputs.extend([
        Input::new("limits/deadline", "Deadline", Syntax::Duration).help("Time from submission, such as 300s or 2h."),
        Input::new("after", "After", Syntax::Dependencies).help(
            "Jobs that must succeed first, such as `j12, j15`. With `j12=fits`, a command finds that job’s output \
             files in the folder `fits`.",
        ),
        priority.choices(levels).help("Each level doubles the job’s share of agents, relative to your other jobs."),
        Input::new("verify", "Verification", Syntax::Verify)
            .choices(VERIFY_OPTIONS)
            .help(format!("How many results other agents recompute. {verification_default}")),
        super::labels::input(),
    ]);
    inputs
}

/// Returns the fields for the CPUs, memory and disk space that each shard or task reserves.
fn shard_resources(draft: &Draft) -> Vec<Input> {
    let help = if draft.is_command() {
        "Reserved for each task."
    } else {
        "A minimum. If the hub estimates that a shard needs more, its estimate applies."
    };
    let inputs = [
        Input::new("requirements/cpus", "CPUs", Syntax::Number),
        Input::new("requirements/memory_bytes", "Memory (GiB)", Syntax::Gib),
        Input::new("requirements/disk_bytes", "Disk space (GiB)", Syntax::Gib),
    ];
    inputs.map(|input| input.help(help)).into()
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
