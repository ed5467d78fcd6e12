//! The form that changes a job's name and labels.

use crate::components::confirmation;
use crate::form::Form;
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Path;
use axum::http::{HeaderMap, Method};
use axum::response::{IntoResponse, Redirect};
use forge_api::job::Job;
use maud::{Html, html};
use serde_json::{Map, Value, json};

/// Renders the menu for editing a job's name and labels.
pub fn menu(job: &Job) -> Html {
    let lines: String = job.labels.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
    let fields = html! {
        label { "Name" input name="name" value=[&job.name]; }
        label {
            "Labels, one per line"
            textarea name="labels" rows="4" spellcheck="false" placeholder="team=ocean" { (lines) }
        }
        // This hidden copy of the initial labels lets `save` tell what the user has edited. It is a text area because
        // live updates of the page do not overwrite those.
        textarea hidden name="shown" { (lines) }
        button class="primary" { "Save" }
    };
    confirmation("Edit", "", &format!("/jobs/{}/labels", job.id), fields)
}

pub async fn save(session: Session, Path(id): Path<String>, form: Form) -> PageResult {
    let body = json!({"name": form.non_empty("name"), "labels": patch(form.get("shown"), form.get("labels"))});
    session.api.send(Method::PATCH, &format!("/v1/jobs/{id}"), HeaderMap::new(), body.to_string().into()).await?;
    Ok(Redirect::to(&format!("/jobs/{id}")).into_response())
}

/// Returns the changes between the labels that the form had `shown` and the `edited` ones, with null for a removed
/// label. Sending only these changes keeps any labels that someone else has set in the meantime.
fn patch(shown: &str, edited: &str) -> Map<String, Value> {
    let shown = parse(shown);
    let edited = parse(edited);
    let removed = shown.keys().filter(|name| !edited.contains_key(*name)).map(|name| (name.clone(), Value::Null));
    let set = edited.clone().into_iter().filter(|(name, value)| shown.get(name) != Some(value));
    removed.chain(set).collect()
}

/// Parses one `name=value` per line. A line without `=` is a label with an empty value.
fn parse(text: &str) -> Map<String, Value> {
    let lines = text.lines().filter(|line| !line.trim().is_empty());
    let pairs = lines.map(|line| line.split_once('=').unwrap_or((line, "")));
    pairs.map(|(name, value)| (name.trim().into(), value.trim().into())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patch_has_only_the_edited_labels() {
        let patch = patch("a=1\r\nb=2\r\nc=3", "a=1\r\n\r\nc = x=y\r\nfinal");
        assert_eq!(Value::from(patch), json!({"b": null, "c": "x=y", "final": ""}));
    }
}
