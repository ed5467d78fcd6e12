//! The section of the log page that compares two points in time.

use crate::api::with_query;
use crate::components::{MISSING, id_link, label, table};
use crate::session::Session;
use forge_api::Problem;
use forge_api::diff::{Change, Diff};
use forge_api::readable::{counted, credits, grouped};
use maud::{Markup, html};
use serde::Deserialize;

const CHANGES_MAX: &str = "100";
const COLUMNS: [(&str, &str); 5] =
    [("Subject", ""), ("Field", ""), ("Before", "num"), ("After", "num"), ("Change", "num hide-sm")];

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    from: String,
    to: String,
    /// The subject to compare. On this page, `subject` already filters the events.
    about: String,
}

impl Params {
    pub fn is_empty(&self) -> bool {
        self.from.is_empty()
    }
}

/// Renders the form that picks two points in time to compare.
pub fn form(params: &Params) -> Markup {
    html! {
        section #diff {
            h2 { "Compare" }
            p class="muted" { "List the changes in states, shards and credits between two points in time." }
            form class="form" action="/log#changes" {
                label {
                    "From"
                    input name="from" required value=(params.from) placeholder="14:30 or 18311" spellcheck="false";
                }
                label { "To" input name="to" value=(params.to) placeholder="now" spellcheck="false"; }
                label { "Subject" input name="about" value=(params.about) placeholder="j1842" spellcheck="false"; }
                button { "Compare" }
            }
        }
    }
}

/// Renders the requested comparison, if there is one.
pub async fn changes(session: &Session, params: &Params) -> Result<Markup, Problem> {
    if params.is_empty() {
        return Ok(html! {});
    }
    let from = session.clock.parse_at(&params.from);
    let to = session.clock.parse_at(&params.to);
    let query = [("from", &*from), ("to", &to), ("subject", params.about.trim()), ("limit", CHANGES_MAX)];
    let diff: Diff = session.api.get(with_query("/v1/diff", query)).await?;
    Ok(html! {
        section #changes {
            h2 { "Changes" }
            p class="muted" {
                "From " (session.clock.seconds(&diff.from.at)) " to " (session.clock.seconds(&diff.to.at))
                " (" (counted(diff.to.index.saturating_sub(diff.from.index), "event")) ")."
                @if diff.data.is_empty() { " Nothing changed." }
                @if diff.next_page_token.is_some() { " Showing the first " (CHANGES_MAX) " changes." }
            }
            @if !diff.data.is_empty() { (table(&COLUMNS, diff.data.iter().map(|change| row(session, change)))) }
        }
    })
}

/// Renders one changed field, with its old value, its new value and their difference.
fn row(session: &Session, change: &Change) -> Markup {
    let format_value = |value: &str| {
        if change.field.is_credits() { credits(value) } else { value.parse().map_or_else(|_| value.into(), grouped) }
    };
    let signed = |difference: &str| match difference.strip_prefix('-') {
        Some(magnitude) => format!("−{}", format_value(magnitude)),
        None => format!("+{}", format_value(difference)),
    };
    html! {
        tr {
            th scope="row" { (id_link(session, &change.subject)) @if let Some(name) = &change.name { " " (name) } }
            td { (label(change.field.name())) }
            td class="num muted wrap" { (change.before.as_deref().map_or(MISSING.into(), format_value)) }
            td class="num wrap" { (change.after.as_deref().map_or(MISSING.into(), format_value)) }
            td class="num hide-sm" { (change.difference.as_deref().map(signed).unwrap_or_default()) }
        }
    }
}
