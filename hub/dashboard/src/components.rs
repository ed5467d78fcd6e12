//! UI components shared by several pages.

use crate::links::with_links;
use forge_api::job::Job;
use forge_api::readable::{about, counted, grouped, shell_word};
use maud::{Html, ToHtml, html};

pub use forge_api::readable::capitalize;

/// Placeholder for a missing value.
pub const MISSING: &str = "–";

/// Renders a state or trust level as a badge. `name` is its name in the REST API, which is also the label.
pub fn status(name: &str) -> Html {
    let class = match name {
        "succeeded" | "completed" | "accepted" | "trusted" | "healthy" | "active" => "ok",
        "running" | "fetching" | "building" | "delivering" | "verifying" | "reducing" | "busy" => "active",
        "planning" | "queued" | "paused" | "backoff" | "draining" => "pending",
        "quarantined" | "lagging" | "syncing" | "repairing" | "leaderless" | "disconnected" | "failing"
        | "incompatible" => "warn",
        "failed" | "rejected" | "expired" | "voided" | "recalled" | "removed" | "lost" | "stalled" | "degraded" => {
            "error"
        }
        "wrong" | "task_failed" | "out_of_memory" | "crashed" | "disk_full" | "shortage" | "preempted_too_often" => {
            "error"
        }
        "cancelled" | "closed" | "raced" | "revoked" | "offline" | "retired" | "stopped" => "inactive",
        _ => "",
    };
    html! { span class={ "status " (class) } { (label(name)) } }
}

/// Turns a name from the API into a label: `credits_spent` becomes `Credits spent`.
pub fn label(name: &str) -> String {
    capitalize(&name.replace(['_', '-'], " "))
}

/// Renders a message from the API as a sentence, with a link for each ID in it.
pub fn sentence(text: &str) -> Html {
    // An ID at the start must not be capitalized.
    let starts_with_id = text.get(1..2).is_some_and(|second| second.as_bytes()[0].is_ascii_digit());
    let text = if starts_with_id { text.into() } else { capitalize(text) };
    with_code(&with_period(text), |words| with_links(words, None, |_| false))
}

/// Like [`sentence`], but without links, for a page that has no session.
pub fn plain_sentence(text: &str) -> Html {
    inline_code(&with_period(capitalize(text)))
}

fn with_period(text: String) -> String {
    if text.is_empty() || text.ends_with(['.', '!', '?', ':', '`']) { text } else { text + "." }
}

/// Renders text in which backticks mark `code`.
pub fn inline_code(text: &str) -> Html {
    with_code(text, |words| html! { (words) })
}

fn with_code(text: &str, render_words: impl Fn(&str) -> Html) -> Html {
    html! {
        @for (index, part) in text.split('`').enumerate() {
            @if index % 2 == 1 { code { (part) } } @else { (render_words(part)) }
        }
    }
}

/// Returns the job's name, or its ID if it has none.
pub fn name_of(job: &Job) -> &str {
    job.name.as_deref().unwrap_or(&job.id)
}

/// Renders a short summary of a job for a list. It shows the first of these that the job has: its error, its result,
/// why it is waiting, or its progress.
pub fn job_summary(job: &Job) -> Html {
    html! {
        @if let Some(error) = &job.error {
            span class="clamp" title=(error.detail) { (sentence(&error.detail)) }
        } @else if let Some(result) = &job.result {
            @if result.recalled_index.is_some() {
                (status("recalled"))
            } @else if let Some(summary) = &result.summary {
                strong { (summary) }
            }
        } @else if let Some(reason) = &job.waiting_reason {
            (sentence(&reason.text))
        } @else if !job.state.is_final() {
            (progress_bar(job))
            @if let Some(tasks) = job.tasks().filter(|tasks| tasks.total > 0) {
                (grouped(tasks.succeeded + tasks.failed)) " of " (counted(tasks.total, "task"))
                @if tasks.failed > 0 { ", " (grouped(tasks.failed)) " failed" }
            } @else {
                (job.progress.percent) "%"
            }
            @if let Some(ms) = job.progress.remaining_ms { ", ETA " (about(ms)) }
        }
    }
}

/// Returns what users call the job's units of work: `task` or `shard`.
pub fn unit_of(job: &Job) -> &'static str {
    if job.tasks().is_some() { "task" } else { "shard" }
}

pub fn progress_bar(job: &Job) -> Html {
    percent_bar(job.progress.percent)
}

pub fn percent_bar(percent: u64) -> Html {
    html! { progress max="100" value=(percent) aria-label="Progress" { (percent) "%" } }
}

/// Labelled values, rendered as a two-column list.
#[derive(Clone, Default)]
pub struct Properties(Vec<(String, Html)>);

impl Properties {
    pub fn new() -> Properties {
        Properties::default()
    }

    pub fn add(mut self, name: impl Into<String>, value: impl ToHtml) -> Properties {
        self.0.push((name.into(), value.to_html()));
        self
    }

    pub fn add_if(self, condition: bool, name: &str, value: impl ToHtml) -> Properties {
        if condition { self.add(name, value) } else { self }
    }

    pub fn add_if_some(self, name: &str, value: Option<impl ToHtml>) -> Properties {
        match value {
            Some(value) => self.add(name, value),
            None => self,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Renders the list as a section with a heading.
    pub fn section(&self, id: &str, heading: &str) -> Html {
        html! { section id=(id) { h2 { (heading) } (self) } }
    }

    /// Renders the values as a row of stat tiles, each below its label.
    pub fn stats(&self) -> Html {
        html! {
            dl class="stats" {
                @for (name, value) in &self.0 { div { dt { (name) } dd { (value) } } }
            }
        }
    }
}

impl ToHtml for Properties {
    fn append_html_to(&self, output: &mut maud::Output) {
        output.push(html! {
            dl class="properties" {
                @for (name, value) in &self.0 { dt { (name) } dd { (value) } }
            }
        });
    }
}

pub fn link(url: &str, text: impl ToHtml) -> Html {
    html! { a href=(url) { (text) } }
}

/// Renders the title of a page, with an optional line of details below it and actions beside it.
pub fn page_header(title: &str, details: Option<Html>, actions: Html) -> Html {
    html! {
        div class="page-header" {
            div {
                h1 { (title) }
                @if let Some(details) = details { p class="row muted" { (details) } }
            }
            div class="row" { (actions) }
        }
    }
}

/// Renders a table. Each column is a label and a CSS class.
pub fn table(columns: &[(&str, &str)], rows: impl IntoIterator<Item = Html>) -> Html {
    html! {
        div class="scroll" {
            table {
                thead { tr { @for (name, class) in columns { th scope="col" class=(class) { (name) } } } }
                tbody { @for row in rows { (row) } }
            }
        }
    }
}

/// Renders the row count of a list, out of `total` if that is known, and a link to its next page.
pub fn pagination(count: usize, total: Option<u64>, noun: &str, next_url: Option<String>) -> Html {
    let count = count as u64;
    html! {
        div class="row between" {
            p class="muted" {
                @if let Some(total) = total.filter(|total| *total > count) {
                    (grouped(count)) " of " (counted(total, noun))
                } @else if count > 0 {
                    (counted(count, noun))
                }
            }
            @if let Some(url) = next_url { a class="btn" href=(url) { "Next page" } }
        }
    }
}

pub fn empty_state(heading: &str, content: Html) -> Html {
    html! { div class="empty" { h2 { (heading) } (content) } }
}

/// Joins the arguments into a shell command line. A placeholder such as `{n}` is not a reason to quote a word.
pub fn command_line(argv: &[String]) -> String {
    let quote = |word: &String| {
        // A shell expands braces only around a comma or `..`. Without those, they count as ordinary characters.
        let without_braces = word.replace(['{', '}'], "_");
        let is_plain = shell_word(&without_braces) == without_braces && !word.contains(',') && !word.contains("..");
        if is_plain {
            word.clone()
        } else if word.contains('\'') && !word.contains(['"', '$', '`', '\\', '!']) {
            format!("\"{word}\"")
        } else {
            shell_word(word).into_owned()
        }
    };
    argv.iter().map(quote).collect::<Vec<_>>().join(" ")
}

/// Formats CLI options such as ` --kind 'blas'`, omitting those with an empty value.
pub fn cli_options<'a>(options: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let given = options.into_iter().filter(|(_, value)| !value.is_empty());
    given.map(|(name, value)| format!(" --{name} '{}'", value.replace('\'', ""))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_quoted_but_placeholders_are_not() {
        let argv = ["sh", "-c", "echo $1", "--rate={rate}", "{a,b}", "a,b", "", "f('x')"].map(String::from);
        assert_eq!(command_line(&argv), "sh -c 'echo $1' --rate={rate} '{a,b}' a,b '' \"f('x')\"");
    }
}
