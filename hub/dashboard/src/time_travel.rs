//! Pages about an earlier moment (`?at=`): the line that says so, and links that keep the moment.

use crate::clock::Clock;
use axum::http::Uri;
use forge_api::summary::grouped;
use forge_event::Timestamp;
use maud::{Markup, PreEscaped, html};

/// Steps to an earlier or later moment. Units: ms.
const STEPS: [(&str, u64); 3] = [("1 h", 3_600_000), ("1 min", 60_000), ("1 s", 1000)];
/// Links that lead to no page, or to one without a past.
const WITHOUT_PAST: [&str; 4] = ["/ui/", "/files/", "/login", "/jobs/new"];

/// The moment that a page shows.
pub struct PointInTime {
    /// As the address names it.
    pub at: String,
    /// Time of the log at that moment.
    pub time: Timestamp,
    /// The hub is an exported log.
    pub is_export: bool,
}

/// The value of `at` in an address.
pub fn asked(uri: &Uri) -> Option<String> {
    let mut query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    query.find(|(name, value)| name == "at" && !value.is_empty()).map(|(_, value)| value.into_owned())
}

/// `path` with another moment, or without one.
fn address(path: &str, at: Option<&str>) -> String {
    let (page, query) = path.split_once('?').unwrap_or((path, ""));
    let others = form_urlencoded::parse(query.as_bytes()).filter(|(name, _)| name != "at");
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(others)
        .extend_pairs(at.map(|at| ("at", at)))
        .finish();
    if query.is_empty() { page.into() } else { format!("{page}?{query}") }
}

/// The page of a job, agent or provider as it was at first, if `path` belongs to one. Its id is the index of the event that
/// created it.
pub fn first(path: &str) -> Option<String> {
    let mut parts = path.split(['/', '?']).skip(1);
    let (folder, id) = (parts.next()?, parts.next()?);
    let index = id.get(1..).filter(|digits| !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit()))?;
    let first = format!("/{folder}/{id}?at={index}");
    (first != path).then_some(first)
}

impl PointInTime {
    /// Says which moment a page shows, and leads to others. `path` is that of the page, `present` the time now.
    pub fn line(&self, clock: &Clock, index: u64, path: &str, present: Timestamp) -> Markup {
        let step = |name: &str, time: u64| {
            html! {
                a href=(address(path, Some(&Timestamp(time).to_string()))) { (name) }
                " "
            }
        };
        html! {
            p class="banner" role="status" {
                @if self.is_export { "This is an exported log. " }
                "You see the hub as it was at "
                (clock.fully_at(self.time))
                ", after event "
                (grouped(index))
                ". "
                span {
                    "Earlier: "
                    @for (name, ms) in STEPS { (step(name, self.time.0.saturating_sub(ms))) }
                }
                @if self.time.0 + 1000 < present.0 {
                    span {
                        "Later: "
                        @for (name, ms) in STEPS.iter().rev().filter(|(_, ms)| self.time.0 + ms < present.0) {
                            (step(name, self.time.0 + ms))
                        }
                    }
                }
                " "
                a href=(address(path, None)) {
                    @if self.is_export { "To its end" } @else { "Back to now" }
                }
            }
        }
    }

    /// Lets the links and searches of a page lead to the same moment.
    pub fn keep(&self, page: Markup) -> Markup {
        let at = form_urlencoded::byte_serialize(self.at.as_bytes()).collect::<String>();
        let mut kept = String::with_capacity(page.0.len() * 9 / 8);
        let mut rest = &*page.0;
        while let Some(end) = rest.find(['"', '>']) {
            let (before, after) = rest.split_at(end + 1);
            kept.push_str(before);
            rest = after;
            if before.ends_with(" href=\"") || before.ends_with(" src=\"") {
                let (link, after) = after.split_at(after.find('"').unwrap_or(after.len()));
                kept.push_str(&self.keep_in_link(link, &at));
                rest = after;
            } else if before.ends_with('>') && is_search(&kept) {
                kept.push_str(&html! { input type="hidden" name="at" value=(self.at); }.0);
            }
        }
        kept.push_str(rest);
        PreEscaped(kept)
    }

    fn keep_in_link(&self, link: &str, at: &str) -> String {
        let has_moment = link.contains("?at=") || link.contains("&amp;at=");
        if !link.starts_with('/') || has_moment || WITHOUT_PAST.iter().any(|start| link.starts_with(start)) {
            return link.into();
        }
        let (page, place) = link.split_at(link.find('#').unwrap_or(link.len()));
        let mark = if page.contains('?') { "&amp;" } else { "?" };
        format!("{page}{mark}at={at}{place}")
    }
}

/// Whether a text ends with the start of a form that changes nothing.
fn is_search(text: &str) -> bool {
    text.rfind('<')
        .is_some_and(|start| text[start..].starts_with("<form") && !text[start..].contains("method=\"post\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_that_did_not_exist_yet_is_shown_as_it_was_at_first() {
        assert_eq!(first("/jobs/j45/shards?at=3").as_deref(), Some("/jobs/j45?at=45"));
        for path in ["/jobs/j45?at=45", "/jobs?at=3", "/jobs/new", "/"] {
            assert_eq!(first(path), None, "{path}");
        }
    }

    #[test]
    fn links_and_searches_keep_the_moment() {
        let moment = PointInTime { at: "18311".into(), time: Timestamp(0), is_export: false };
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
        let kept = moment.keep(page).0;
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
            assert!(kept.contains(expected), "{expected} is not in {kept}");
        }
    }

    #[test]
    fn an_address_gets_another_moment() {
        assert_eq!(address("/jobs?state=failed&at=7", Some("9")), "/jobs?state=failed&at=9");
        assert_eq!(address("/jobs?at=7", None), "/jobs");
    }
}
