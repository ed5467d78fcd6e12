//! The form that changes a job's name and labels.

use crate::forms::Form;
use crate::forms::action::Action;
use crate::forms::input::Input;
use crate::forms::syntax::{Syntax, parse_pairs};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Path;
use axum::http::{HeaderMap, Method};
use axum::response::{IntoResponse, Redirect};
use forge_api::Problem;
use forge_api::job::Job;
use maud::Html;
use serde_json::{Map, Value, json};

/// Returns the field for a job's labels.
pub fn input() -> Input {
    Input::new("labels", "Labels", Syntax::Pairs).help("One per line, such as `team=ocean`.")
}

/// Renders the menu for editing a job's name and labels.
pub fn menu(session: &Session, job: &Job) -> Html {
    let lines = Syntax::Pairs.show(&json!(job.labels));
    Action::new(format!("/jobs/{}/labels", job.id))
        .input(Input::text("name", "Name"), job.name.clone().unwrap_or_default())
        .input(input(), &lines)
        // This copy of the initial labels lets `save` tell what the user has edited.
        .hidden("shown", lines)
        .menu(session, "Edit", "Save", "")
}

pub async fn save(session: Session, Path(id): Path<String>, form: Form) -> PageResult {
    let labels =
        patch(form.get("shown"), form.get("labels")).map_err(|detail| Problem::bad_parameter("labels", detail))?;
    let body = json!({"name": form.non_empty("name"), "labels": labels});
    session.api.send(Method::PATCH, &format!("/v1/jobs/{id}"), HeaderMap::new(), body.to_string().into()).await?;
    Ok(Redirect::to(&format!("/jobs/{id}")).into_response())
}

/// Returns the changes between the labels that the form had `shown` and the `edited` ones, with null for a removed
/// label. Sending only these changes keeps any labels that someone else has set in the meantime.
fn patch(shown: &str, edited: &str) -> Result<Map<String, Value>, String> {
    let shown = parse_pairs(shown)?;
    let edited = parse_pairs(edited)?;
    let removed = shown.keys().filter(|name| !edited.contains_key(*name)).map(|name| (name.clone(), Value::Null));
    let set = edited.clone().into_iter().filter(|(name, value)| shown.get(name) != Some(value));
    Ok(removed.chain(set).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patch_has_only_the_edited_labels() {
        let patch = patch("a=1\r\nb=2\r\nc=3", "a=1\r\n\r\nc = x=y\r\nfinal").expect("lines");
        assert_eq!(Value::from(patch), json!({"b": null, "c": "x=y", "final": ""}));
    }
}
