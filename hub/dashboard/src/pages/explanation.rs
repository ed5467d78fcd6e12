//! Why a job waits or failed, and what would help.

use crate::charts::bar;
use crate::layout::sentence;
use forge_api::readable::counted;
use forge_api::summary::grouped;
use maud::{Markup, html};
use serde::Deserialize;

/// What `GET /v1/…/explain` answers.
#[derive(Deserialize)]
pub struct Why {
    pub headline: String,
    funnel: Vec<Step>,
    suggestions: Vec<Suggestion>,
    last_failure: Option<Failure>,
}

#[derive(Deserialize)]
struct Step {
    filter: String,
    remaining: u64,
}

#[derive(Deserialize)]
struct Suggestion {
    change: String,
    command: Option<String>,
    additional_agents: Option<u64>,
}

#[derive(Deserialize)]
struct Failure {
    attempt: String,
    log: String,
}

impl Why {
    /// The reason, how the hub looked for an agent, and what would help.
    pub fn show(&self) -> Markup {
        // The first step that leaves no agent is the reason. Those after it would only mislead.
        let steps = self.funnel.split_inclusive(|step| step.remaining == 0).next().unwrap_or_default();
        html! {
            h2 { (sentence(&self.headline)) }
            @if let Some(all) = self.funnel.first().map(|first| first.remaining).filter(|n| *n > 0) {
                p class="muted" { "This is how the hub looked for an agent:" }
                ol class="funnel" {
                    @for step in steps {
                        li {
                            (grouped(step.remaining))
                            small { (step.filter) }
                            (bar("f-soft", step.remaining as f64 / all as f64))
                        }
                    }
                }
            }
            @if !self.suggestions.is_empty() {
                h3 { "What would help" }
                dl class="properties left" {
                    @for Suggestion { change, command, additional_agents } in &self.suggestions {
                        dt {
                            code { (change) }
                            @if let Some(command) = command {
                                br;
                                code { (command) }
                            }
                        }
                        dd {
                            @if let Some(count) = additional_agents { (counted(*count, "more agent")) " could do it" }

                        }
                    }
                }
            }
            (self.last_output())
        }
    }

    /// What the last failed attempt printed.
    pub fn last_output(&self) -> Markup {
        html! {
            @if let Some(Failure { attempt, log }) = &self.last_failure {
                h3 {
                    "The last failed attempt, "
                    code { (attempt) }
                    ", printed"
                }
                pre tabindex="0" { (log) }
            }
        }
    }
}
