//! Viewing a past state with `?at=`: the banner, and links that preserve the point in time.

use crate::clock::Clock;
use crate::links::event_link;
use axum::http::Uri;
use forge_api::arguments::ungrouped;
use forge_api::readable::grouped;
use forge_event::Timestamp;
use maud::{Html, html};

/// Step sizes offered in the banner, in milliseconds.
const STEPS: [(&str, u64); 3] = [("1 h", 3_600_000), ("1 min", 60_000), ("1 s", 1000)];
/// Path prefixes that do not accept `at`.
const WITHOUT_HISTORY: [&str; 5] = ["/ui/", "/files/", "/login", "/jobs/new", "/docs"];

/// The past state that a page shows.
pub struct PointInTime {
    /// The `at` parameter: an event index or a timestamp.
    pub at: String,
    /// The log time at that point.
    pub time: Timestamp,
    /// Whether the node serves an exported log.
    pub is_export: bool,
}

/// Returns the `at` parameter of a URL.
pub fn at_parameter(uri: &Uri) -> Option<String> {
    let mut query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    query.find(|(name, value)| name == "at" && !value.is_empty()).map(|(_, value)| value.into_owned())
}

/// Converts an event index or a time, as the user has typed it, to a value of the `at` parameter.
///
/// # Errors
/// A message for the user if it is neither, or if the log has not reached it.
pub fn destination(given: &str, clock: &Clock, last_index: u64) -> Result<String, String> {
    let given = given.trim();
    if let Ok(index) = ungrouped(given.trim_start_matches("event ")).parse::<u64>() {
        if !(1..=last_index).contains(&index) {
            return Err(format!("the log has no such event yet; enter an index from 1 to {}", grouped(last_index)));
        }
        return Ok(index.to_string());
    }
    match clock.parse(given) {
        Some(time) if time <= clock.now => Ok(time.to_string()),
        Some(time) => Err(format!("{} is after the end of the log, at {}", clock.full(time), clock.full(clock.now))),
        None => Err(format!(
            "`{given:.40}` is not a time or an event index; write `9:30`, `2h`, `2026-12-20 14:30` or `18311`"
        )),
    }
}

/// Replaces or removes the `at` parameter of `path`.
fn with_at(path: &str, at: Option<&str>) -> String {
    let (page, query) = path.split_once('?').unwrap_or((path, ""));
    let others = form_urlencoded::parse(query.as_bytes()).filter(|(name, _)| name != "at");
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(others)
        .extend_pairs(at.map(|at| ("at", at)))
        .finish();
    if query.is_empty() { page.into() } else { format!("{page}?{query}") }
}

/// Returns the URL that shows the job, agent or provider in `path` as of the moment of its creation. Returns `None` if
/// `path` has no ID, or already is that URL.
///
/// An ID is the index of the event that created the object.
pub fn at_creation(path: &str) -> Option<String> {
    let mut parts = path.split(['/', '?']).skip(1);
    let collection = parts.next()?;
    let id = parts.next()?;
    // Skip the letter that gives the ID's type.
    let index = id.get(1..).filter(|digits| !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit()))?;
    let url = format!("/{collection}/{id}?at={index}");
    if url == path { None } else { Some(url) }
}

impl PointInTime {
    /// Renders the banner, with links that step the page at `path` back and forth in time.
    pub fn banner(&self, clock: &Clock, index: u64, path: &str, present: Timestamp) -> Html {
        let step = |name: &str, time: u64| {
            html! {
                a href=(with_at(path, Some(&Timestamp(time).to_string()))) { (name) }
                " "
            }
        };
        html! {
            p class="banner" role="status" {
                @if self.is_export { "Exported log" } @else { "Historical view" }
                " as of " (clock.full(self.time)) " (event " (event_link(index)) "). "
                span {
                    "Earlier: "
                    @for (name, ms) in STEPS { (step(name, self.time.0.saturating_sub(ms))) }
                }
                // Steps forward are offered only if the view is more than a second old.
                @if self.time.0 + 1000 < present.0 {
                    span {
                        "Later: "
                        @for (name, ms) in STEPS.iter().rev().filter(|(_, ms)| self.time.0 + ms < present.0) {
                            (step(name, self.time.0 + ms))
                        }
                    }
                }
                " "
                a href=(with_at(path, None)) {
                    @if self.is_export { "Jump to end" } @else { "Return to live view" }
                }
            }
        }
    }

    /// Adds the `at` parameter to every link and `GET` form of a page.
    pub fn rewrite_links(&self, page: Html) -> Html {
        let at = form_urlencoded::byte_serialize(self.at.as_bytes()).collect::<String>();
        let page = page.into_string();
        let mut output = String::with_capacity(page.len() * 9 / 8);
        let mut rest = page.as_str();
        // Text and attribute values are escaped, so a quote delimits an attribute and `>` ends a tag.
        while let Some(end) = rest.find(['"', '>']) {
            let (before, after) = rest.split_at(end + 1);
            output.push_str(before);
            rest = after;
            if before.ends_with(" href=\"") || before.ends_with(" src=\"") {
                let (link, after_link) = after.split_at(after.find('"').unwrap_or(after.len()));
                output.push_str(&link_with_at(link, &at));
                rest = after_link;
            } else if before.ends_with('>') && ends_with_get_form(&output) {
                output.push_str(&html! { input type="hidden" name="at" value=(self.at); }.into_string());
            }
        }
        output.push_str(rest);
        Html::from_already_escaped(output)
    }
}

/// Adds the query parameter `at`, which selects a past state, to an HTML-escaped link. The value must be URL-encoded.
/// The link is unchanged if it is external, already has `at`, or leads to a page that cannot show the past.
fn link_with_at(link: &str, at: &str) -> String {
    let has_at = link.contains("?at=") || link.contains("&amp;at=");
    if !link.starts_with('/') || has_at || WITHOUT_HISTORY.iter().any(|prefix| link.starts_with(prefix)) {
        return link.into();
    }
    let (page, fragment) = link.split_at(link.find('#').unwrap_or(link.len()));
    let separator = if page.contains('?') { "&amp;" } else { "?" };
    format!("{page}{separator}at={at}{fragment}")
}

/// Returns whether `text` ends with the opening tag of a `GET` form.
fn ends_with_get_form(text: &str) -> bool {
    text.rfind('<')
        .is_some_and(|start| text[start..].starts_with("<form") && !text[start..].contains("method=\"post\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_before_creation_is_clamped_to_creation() {
        assert_eq!(at_creation("/jobs/j45/shards?at=3").as_deref(), Some("/jobs/j45?at=45"));
        for path in ["/jobs/j45?at=45", "/jobs?at=3", "/jobs/new", "/"] {
            assert_eq!(at_creation(path), None, "{path}");
        }
    }

    #[test]
    fn links_and_get_forms_preserve_the_point_in_time() {
        let past = PointInTime { at: "18311".into(), time: Timestamp(0), is_export: false };
        let page = html! {
            a href="/jobs/j5" { "> a \" b" }
            a href="/log?type=job.*&subject=j5#e7" {}
            a href="/?at=3" {}
            a href="#main" {}
            img src="/jobs/j5/pictures/C/0";
            img src="/ui/icon.svg";
            form action="/jobs" { input name="search"; }
            form method="post" action="/settings" {}
        };
        let output = past.rewrite_links(page).into_string();
        for expected in [
            "href=\"/jobs/j5?at=18311\"",
            "href=\"/log?type=job.*&amp;subject=j5&amp;at=18311#e7\"",
            "href=\"/?at=3\"",
            "href=\"#main\"",
            "src=\"/jobs/j5/pictures/C/0?at=18311\"",
            "src=\"/ui/icon.svg\"",
            "<form action=\"/jobs\"><input type=\"hidden\" name=\"at\" value=\"18311\">",
            "<form method=\"post\" action=\"/settings\"></form>",
        ] {
            assert!(output.contains(expected), "{expected} not found in {output}");
        }
    }

    #[test]
    fn at_parameter_is_replaced_or_removed() {
        assert_eq!(with_at("/jobs?state=failed&at=7", Some("9")), "/jobs?state=failed&at=9");
        assert_eq!(with_at("/jobs?at=7", None), "/jobs");
    }
}
