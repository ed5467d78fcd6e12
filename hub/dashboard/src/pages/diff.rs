//! What changed between two moments, as a part of the log's page.

use crate::api::with_query;
use crate::components::table_head;
use crate::session::Session;
use forge_api::Problem;
use forge_api::diff::{Change, Diff};
use forge_api::readable::credits;
use forge_api::summary::grouped;
use maud::{Markup, html};
use serde::Deserialize;

/// Changes of a page.
const ROWS: &str = "100";

/// What the address asks for.
#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    from: String,
    to: String,
    about: String,
}

impl Params {
    pub fn is_empty(&self) -> bool {
        self.from.is_empty()
    }
}

pub fn form(params: &Params) -> Markup {
    html! {
        h2 { "What changed between two moments" }
        p class="muted" { "States, shards and credits, without the events in between." }
        form class="form" action="/log#changes" {
            label {
                "From"
                input name="from" required value=(params.from) placeholder="14:30, or 18311" spellcheck="false";
            }
            label {
                "To"
                input name="to" value=(params.to) placeholder="now" spellcheck="false";
            }
            label {
                "Only about"
                input name="about" value=(params.about) placeholder="j1842" spellcheck="false";
            }
            button { "Compare" }
        }
    }
}

/// The changes that were asked for.
pub async fn table(session: &Session, params: &Params) -> Result<Markup, Problem> {
    if params.is_empty() {
        return Ok(html! {});
    }
    let moment = |text: &str| if text.is_empty() { String::new() } else { session.clock.moment(text) };
    let (from, to) = (moment(&params.from), moment(&params.to));
    let query = [("from", &*from), ("to", &to), ("subject", params.about.trim()), ("limit", ROWS)];
    let diff: Diff = session.api.get(with_query("/v1/diff", query)).await?;
    let events = grouped(diff.to.index.saturating_sub(diff.from.index));
    Ok(html! {
        section #changes {
            h2 {
                @if diff.data.is_empty() { "Nothing changed" } @else { "What changed" }
                " from "
                (session.clock.exactly_at(&diff.from.at))
                " to "
                (session.clock.exactly_at(&diff.to.at))
            }
            @if !diff.data.is_empty() {
                div class="scroll" {
                    table {
                        (table_head(&[("Subject", ""), ("What", ""), ("Before", "num"), ("After", "num"), ("Change", "num hide-sm")]))
                        tbody {
                            @for change in &diff.data { (row(session, change)) }
                        }
                    }
                }
            }
            p class="muted row" {
                "In " (events) " events."
                @if diff.next_page_token.is_some() { " Only the first " (ROWS) " changes are shown." }
            }
        }
    })
}

fn row(session: &Session, change: &Change) -> Markup {
    let is_credits = change.field.is_credits();
    let shown = |value: &Option<String>| match value {
        Some(amount) if is_credits => credits(amount),
        Some(count) => count.parse().map_or_else(|_| count.clone(), grouped),
        None => "–".into(),
    };
    let difference = change.difference.as_deref().map_or_else(String::new, |difference| {
        let text = shown(&Some(difference.trim_start_matches('-').into()));
        if difference.starts_with('-') { format!("−{text}") } else { format!("+{text}") }
    });
    html! {
        tr {
            th scope="row" {
                (super::log::about(session, &change.subject))
                @if let Some(name) = &change.name {
                    " "
                    (name)
                }
            }
            td { (change.field.name().replace('_', " ")) }
            td class="num muted" { (shown(&change.before)) }
            td class="num" { (shown(&change.after)) }
            td class="num hide-sm" { (difference) }
        }
    }
}
