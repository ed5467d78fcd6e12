//! The scheduler's explanation of a job, shard or agent.

use crate::charts::bar;
use crate::components::sentence;
use crate::links::{id_link, with_links};
use crate::session::Session;
use forge_api::explain::Explanation;
use forge_api::readable::{counted, grouped};
use maud::{Html, html};

/// Renders the "Scheduling" section: why a job, shard or agent is in its current state, how many candidates remain
/// after each of the scheduler's filters, and any suggestions.
pub fn section(session: &Session, explanation: &Explanation) -> Html {
    // Keep the steps up to the first filter that leaves no candidate. That one is the cause, and the later ones would
    // only mislead.
    let steps = explanation.funnel.split_inclusive(|step| step.remaining == 0).next().unwrap_or_default();
    html! {
        section #scheduling {
            h2 { "Scheduling" }
            p { (sentence(&explanation.headline)) }
            @if let Some(at) = &explanation.latest_start {
                p { "If nothing else is submitted, it should start by " (session.clock.seconds(at)) "." }
            }
            @if !explanation.holders.is_empty() {
                h3 { "Matching agents are in use by" }
                dl class="properties left" {
                    @for holder in &explanation.holders {
                        dt { (with_links(&holder.name(), None, |_| false)) }
                        dd { (holder.resources()) }
                    }
                }
            }
            @if let Some(total) = steps.first().map(|step| step.remaining).filter(|total| *total > 0) {
                h3 { "Candidates after each filter" }
                ol class="funnel" {
                    @for step in steps {
                        li {
                            small { (step.filter) }
                            (grouped(step.remaining))
                            (bar("f-soft", step.remaining as f64 / total as f64))
                        }
                    }
                }
            }
            @if !explanation.pools.is_empty() {
                h3 { "Pools" }
                dl class="properties left" {
                    @for verdict in &explanation.pools {
                        dt { (verdict.pool.name) }
                        dd { (sentence(&verdict.status())) }
                    }
                }
            }
            @if !explanation.suggestions.is_empty() {
                h3 { "Suggestions" }
                dl class="properties left" {
                    @for suggestion in &explanation.suggestions {
                        dt { (sentence(&suggestion.change)) }
                        dd {
                            @if let Some(count) = suggestion.additional_agents
                                { "+" (counted(count, "eligible agent")) }
                        }
                    }
                }
            }
            (last_failure(explanation))
        }
    }
}

/// Renders the output of the last failed attempt, if there is one.
fn last_failure(explanation: &Explanation) -> Html {
    html! {
        @if let Some(failure) = &explanation.last_failure {
            h3 { "Output of attempt " (id_link(&failure.attempt)) }
            pre tabindex="0" { (failure.log) }
        }
    }
}
