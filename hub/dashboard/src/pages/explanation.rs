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
    would_help: Vec<Suggestion>,
    last_failure: Option<Failure>,
}

#[derive(Deserialize)]
struct Step {
    step: String,
    n: u64,
}

#[derive(Deserialize)]
struct Suggestion {
    change: String,
    command: Option<String>,
    adds: Option<u64>,
    #[serde(default)]
    moves_ahead_of: Vec<String>,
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
        let steps = self.funnel.split_inclusive(|step| step.n == 0).next().unwrap_or_default();
        html! {
            h2 { (sentence(&self.headline)) }
            @if let Some(all) = self.funnel.first().map(|first| first.n).filter(|n| *n > 0) {
                p class="muted" { "This is how the hub looked for an agent:" }
                ol class="funnel" {
                    @for step in steps {
                        li {
                            (grouped(step.n))
                            small { (step.step) }
                            (bar("f-soft", step.n as f64 / all as f64))
                        }
                    }
                }
            }
            @if !self.would_help.is_empty() {
                h3 { "What would help" }
                dl class="properties left" {
                    @for Suggestion { change, command, adds, moves_ahead_of } in &self.would_help {
                        dt {
                            code { (change) }
                            @if let Some(command) = command {
                                br;
                                code { (command) }
                            }
                        }
                        dd {
                            @if let Some(count) = adds { (counted(*count, "more agent")) " could do it" }
                            @if !moves_ahead_of.is_empty() { "goes before " (moves_ahead_of.join(", ")) }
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
