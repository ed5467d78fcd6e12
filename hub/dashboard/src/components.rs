//! Small parts that several pages share.

use crate::clock::Clock;
use forge_api::job::Job;
use forge_api::readable::{about, counted};
use forge_api::summary::grouped;
use maud::{Markup, Render, html};

/// The word, the shape and colour (a class of the style sheet), and the tab of each state of a job.
const STATES: [(&str, &str, &str); 10] = [
    ("planning", "Planning", "pending"),
    ("queued", "Waiting", "pending"),
    ("paused", "Paused", "pending"),
    ("running", "Running", "active"),
    ("verifying", "Checking", "active"),
    ("reducing", "Adding up", "active"),
    ("succeeded", "Done", "ok"),
    ("failed", "Failed", "error"),
    ("cancelled", "Cancelled", "inactive"),
    ("", "Unknown", ""),
];

fn state_of(name: &str) -> (&'static str, &'static str) {
    let (_, word, class) = STATES.iter().find(|(known, ..)| *known == name).unwrap_or(&STATES[STATES.len() - 1]);
    (word, class)
}

/// A word with its shape, from a table of names, words and classes.
pub fn word(table: &[(&str, &str, &str)], name: &str) -> Markup {
    let known = table.iter().find(|(known, ..)| *known == name);
    let (word, class) = known.map_or((name, ""), |(_, word, class)| (*word, *class));
    html! {
        span class={ "status " (class) } { (word) }
    }
}

/// A job's state as a word with a shape.
pub fn state(name: &str) -> Markup {
    let (word, class) = state_of(name);
    html! {
        span class={ "status " (class) } { (word) }
    }
}

pub fn is_final(job: &Job) -> bool {
    matches!(job.state.name(), "succeeded" | "failed" | "cancelled")
}

/// The job's name, or else its id.
pub fn name_of(job: &Job) -> &str {
    job.name.as_deref().unwrap_or(&job.id)
}

/// How far a job is, and how long it still takes.
pub fn progress_text(job: &Job) -> String {
    let percent = job.progress.percent;
    match job.progress.remaining_ms {
        _ if job.state.name() == "verifying" => format!("{percent} %, results are being checked"),
        _ if job.state.name() == "reducing" => format!("{percent} %, adding up"),
        Some(left) => format!("{percent} %, {} left", about(left)),
        None => format!("{percent} %"),
    }
}

pub fn progress_bar(job: &Job) -> Markup {
    html! {
        progress max="100" value=(job.progress.percent) aria-label="Progress" { (job.progress.percent) " %" }
    }
}

/// Names and values, in two columns.
#[derive(Clone, Default)]
pub struct Properties(Vec<(String, Markup)>);

impl Properties {
    pub fn new() -> Properties {
        Properties::default()
    }

    pub fn add(mut self, name: impl Into<String>, value: impl Render) -> Properties {
        self.0.push((name.into(), value.render()));
        self
    }

    /// Adds nothing without a value.
    pub fn add_if_some(self, name: &str, value: Option<impl Render>) -> Properties {
        match value {
            Some(value) => self.add(name, value),
            None => self,
        }
    }
}

impl Render for Properties {
    fn render(&self) -> Markup {
        html! {
            dl class="properties" {
                @for (name, value) in &self.0 {
                    dt { (name) }
                    dd { (value) }
                }
            }
        }
    }
}

pub fn link(address: &str, text: impl Render) -> Markup {
    html! {
        a href=(address) { (text) }
    }
}

/// Options of a command, such as ` --kind 'blas'`, without those whose value is empty.
pub fn options<'a>(options: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let given = options.into_iter().filter(|(_, value)| !value.is_empty());
    given.map(|(name, value)| format!(" --{name} '{}'", value.replace('\'', ""))).collect()
}

/// The head of a table: a name and a class for each column.
pub fn table_head(columns: &[(&str, &str)]) -> Markup {
    html! {
        thead {
            tr {
                @for (name, class) in columns { th scope="col" class=(class) { (name) } }
            }
        }
    }
}

/// Time from a job's submission until its end, or until now.
pub fn elapsed_ms(clock: &Clock, job: &Job) -> u64 {
    let end = job.ended_at.as_ref().map_or(0, |at| clock.since(at));
    clock.since(&job.created_at).saturating_sub(end)
}

/// How much of a list a page shows.
pub fn shown(rows: usize, all: u64, what: &str) -> String {
    match rows as u64 {
        0 => String::new(),
        rows if rows >= all => counted(rows, what),
        rows => format!("{} of {}", grouped(rows), counted(all, what)),
    }
}
