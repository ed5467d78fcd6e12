//! `forge submit --dry-run`

use crate::session::Session;
use crate::submission::submit::Submit;
use crate::terminal::fail::CommandResult;
use crate::terminal::output::{Column, column, field, join, text, wide, wide_if};
use forge_api::plan::{EstimateBasis, Plan};
use forge_api::readable::{about, span};
use forge_api::text::duration;
use forge_client::Request;

const COLUMNS: &[Column<Plan>] = &[
    field!("plan", digest),
    column("shards", |plan| {
        let bound = if plan.shards.duration_basis == EstimateBasis::TimeLimit { "at most" } else { "about" };
        let stage = if plan.credits.expected.is_some() { " in the first stage" } else { "" };
        format!("{}{stage}, {bound} {} each", plan.shards.count, span(plan.shards.duration.p50_ms as u64))
    }),
    wide_if(column("cost", |plan| plan.credits.to_string()), |plan| plan.credits.unlimited),
    column("duration", estimated_duration),
    column("agents", |plan| format!("{} matching, {} idle", plan.capacity.matching_agents, plan.capacity.idle)),
    wide(column("excluded", |plan| {
        join(&plan.rejected_agents, ", ", |rejected| format!("{} ({})", text(&rejected.agent), text(&rejected.code)))
    })),
    column("warnings", |plan| plan.warnings.join("\n")),
];

fn estimated_duration(plan: &Plan) -> String {
    let Some(eta) = &plan.eta else { return String::new() };
    let [p50, p95] = [&eta.p50, &eta.p95].map(|text| duration(text).map_or(text.clone(), |time| about(time.0)));
    // The cost model ignores transfers and other jobs, so it only gives a lower bound.
    if plan.shards.duration_basis == EstimateBasis::Model {
        format!("at least {p50}")
    } else {
        format!("about {p50} (p95: {p95})")
    }
}

pub async fn run(session: &Session, request: Submit) -> CommandResult {
    if !request.each.is_empty() {
        return crate::submission::sweep::plan(session, &request).await;
    }
    session.print(Request::post("/v1/plans", &request.upload(session).await?), COLUMNS).await
}
