//! Links. Every ID on a page leads somewhere, and no link leads to a page that would refuse the viewer.
//!
//! Where an ID leads depends on the viewer and on the moment. The agent `a12` has a page for an operator, but not for a
//! member of a project whose commands it does not run. The job `j7` has a page until it is deleted, and afterwards its
//! events can still be read. Pages should not have to know all that, and many IDs reach them inside a sentence.
//!
//! So a page links every ID to the obvious place, and [`resolve`] then corrects the finished page in one pass. It asks
//! the API whether the viewer can see each object that is mentioned, and checks every other link with [`may_open`].

use crate::api::with_query;
use crate::session::Session;
use forge_api::readable::grouped;
use forge_event::Permission::*;
use maud::{Html, ToHtml, html};
use std::collections::HashMap;

/// Maximum number of objects that are looked up for one page. Links to further objects stay as they are.
const LOOKUPS_MAX: usize = 200;

/// Returns whether the viewer's API key can open a URL of the dashboard, provided that what it names exists.
pub fn may_open(session: &Session, url: &str) -> bool {
    let path = url.split(['?', '#']).next().unwrap_or_default();
    let is_present = session.past.is_none();
    // An export has no files, and lists tasks only as of its end.
    let has_files = session.past.as_ref().is_none_or(|past| !past.is_export);
    match Vec::from_iter(path.split('/').skip(1))[..] {
        ["jobs", "new"] => session.may_change(SubmitJobs) && session.may(ReadJobs),
        ["files", ..] | ["jobs", _, "input"] => has_files && session.may(UseBlobs),
        ["jobs", _, "images", ..] => session.may(UseBlobs),
        ["jobs", _, "tasks", _, "file" | "logs", ..] => is_present && session.may(ReadOutputs),
        ["jobs", _, "tasks" | "tasks.csv", ..] => (is_present || session.api.is_at_end) && session.may(ReadJobs),
        ["jobs" | "jobs.csv" | "groups" | "usage", ..] => session.may(ReadJobs),
        ["agents", "new"] => session.may_change(ManageAgents),
        ["agents", ..] => session.may(ListAgents),
        ["providers", _, "payments"] => {
            session.may(ReadStatements) && (session.is_provider() || session.may(ObserveCluster))
        }
        ["providers", ..] => session.may(InspectAgents),
        ["ledger" | "ledger.csv"] => session.may(ReadLedger),
        ["log", _] => session.may(ReadLog),
        ["log"] => session.may(ReadEvents),
        ["cluster"] => session.may(ObserveCluster),
        _ => true,
    }
}

/// Returns the job, agent or provider that an ID belongs to, and the ID's page. Besides those three, the ID may be that
/// of a shard (`j7.3`) or of an attempt (`j7.3.1`).
fn page_of(id: &str) -> Option<(&str, String)> {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let (letter, numbers) = id.split_at_checked(1)?;
    let numbers = Vec::from_iter(numbers.split('.'));
    if !numbers.iter().copied().all(is_number) {
        return None;
    }
    let object = id.split('.').next()?;
    let url = match (letter, &numbers[1..]) {
        ("j", []) => format!("/jobs/{object}"),
        ("j", [shard]) => format!("/jobs/{object}/shards/{shard}"),
        ("j", [shard, attempt]) => format!("/jobs/{object}/shards/{shard}/attempts/{attempt}"),
        ("a", []) => format!("/agents/{object}"),
        ("v", []) => format!("/providers/{object}"),
        _ => return None,
    };
    Some((object, url))
}

/// Renders an ID as a link to its page. An ID of something without a page, such as a project, is left as it is.
pub fn id_link(id: &str) -> Html {
    html! {
        @match page_of(id) {
            Some((object, url)) => { a class="id" href=(url) data-of=(object) { (id) } }
            None => { span class="id" { (id) } }
        }
    }
}

/// Renders `text` as a link to the page of an ID.
pub fn link_to(id: &str, text: impl ToHtml) -> Html {
    html! {
        @match page_of(id) {
            Some((object, url)) => { a href=(url) data-of=(object) { (text) } }
            None => (text),
        }
    }
}

/// Renders an event's index as a link to the event.
pub fn event_link(index: u64) -> Html {
    html! { a href={ "/log/" (index) } { (grouped(index)) } }
}

/// Renders a sentence of the hub, with a link for each ID in it.
///
/// A word such as `a100` may be an agent or a GPU, so it stays a link only if there is such an agent, or if `is_id`
/// vouches for it. With a `job`, "shard 7" and "task 7" are links too.
pub fn with_links(text: &str, job: Option<&str>, is_id: impl Fn(&str) -> bool) -> Html {
    let mut previous = "";
    let mut pieces = Vec::new();
    for piece in text.split_inclusive([' ', '(', '\n']) {
        let word = piece.trim_end_matches(|c: char| !c.is_alphanumeric());
        let word = word.strip_suffix("'s").unwrap_or(word);
        let number = word.replace(',', "").parse::<u64>().ok();
        let link = match (previous, number, job) {
            ("event " | "Event ", Some(index), _) => event_link(index),
            ("shard " | "Shard " | "task " | "Task ", Some(shard), Some(job)) => {
                link_to(&format!("{job}.{shard}"), word)
            }
            _ => match page_of(word) {
                Some((object, url)) if !word.starts_with('j') && !is_id(word) => {
                    html! { a href=(url) data-of=(object) data-guess { (word) } }
                }
                _ => link_to(word, word),
            },
        };
        pieces.push(html! { (link) (piece[word.len()..]) });
        previous = piece;
    }
    html! { @for piece in pieces { (piece) } }
}

/// Corrects the links of a finished page for its viewer. A link that has no destination for them becomes plain text.
pub async fn resolve(session: &Session, page: Html) -> Html {
    let page = page.into_string();
    let mut visible = HashMap::new();
    // Text and attribute values are escaped, so `<a ` can only start a link. Links are never nested.
    let mut pieces = page.split("<a ");
    let mut output = String::from(pieces.next().unwrap_or_default());
    for piece in pieces {
        let (attributes, rest) = piece.split_once('>').unwrap_or((piece, ""));
        let attribute = |name: &str| attributes.split_once(&format!("{name}=\""))?.1.split('"').next();
        let url = attribute("href").unwrap_or_default();
        let is_open = match attribute("data-of") {
            _ if !may_open(session, url) => false,
            Some(object) => is_visible(session, object, &mut visible).await,
            None => true,
        };
        if is_open {
            output.extend(["<a ", piece]);
        } else if !attributes.contains("data-guess")
            && let Some(other) = alternative(session, url, attribute("data-of"))
        {
            output.extend(["<a ", &piece.replacen(url, &other, 1)]);
        } else {
            let class = attribute("class").unwrap_or_default();
            output.extend(["<span class=\"", class, "\">", &rest.replacen("</a>", "</span>", 1)]);
        }
    }
    Html::from_already_escaped(output)
}

/// Returns whether the viewer can see a job, an agent or a provider. `known` has the answers so far.
async fn is_visible<'p>(session: &Session, object: &'p str, known: &mut HashMap<&'p str, bool>) -> bool {
    if let Some(answer) = known.get(object) {
        return *answer;
    }
    let Some((_, url)) = page_of(object).filter(|_| known.len() < LOOKUPS_MAX) else { return true };
    let answer = session.api.exists(&format!("/v1{url}")).await;
    known.insert(object, answer);
    answer
}

/// Returns the next best page for a link to `url` that the viewer cannot open. `object` is what that page is about.
fn alternative(session: &Session, url: &str, object: Option<&str>) -> Option<String> {
    let other = match object {
        Some(object) if session.may(ReadLog) || object.starts_with('j') && session.may(ReadJobs) => {
            with_query("/log", [("subject", object)])
        }
        Some(object) if object.starts_with('a') && !session.may(InspectAgents) => "/agents#unlisted".into(),
        Some(_) => return None,
        // Anyone who may not open an event can still see their own events up to that one.
        None => with_query("/log", [("at", url.strip_prefix("/log/")?)]),
    };
    may_open(session, &other).then_some(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_in_a_sentence_become_links() {
        let text = "Shard 7 of j5's run (a12) needs an a100, see j5.7.2 and event 1,204. java j a1b";
        let html = with_links(text, Some("j5"), |word| word == "a12").into_string();
        let expected = concat!(
            r#"Shard <a href="/jobs/j5/shards/7" data-of="j5">7</a> of <a href="/jobs/j5" data-of="j5">j5</a>'s run "#,
            r#"(<a href="/agents/a12" data-of="a12">a12</a>) needs an "#,
            r#"<a href="/agents/a100" data-of="a100" data-guess>a100</a>, "#,
            r#"see <a href="/jobs/j5/shards/7/attempts/2" data-of="j5">j5.7.2</a> and "#,
            r#"event <a href="/log/1204">1,204</a>. java j a1b"#,
        );
        assert_eq!(html.replace("&#39;", "'").replace("&#x27;", "'"), expected);
    }
}
