//! The fields of a form. Each stands for one value in the body of a request.

use super::Form;
use super::syntax::Syntax;
use crate::components::{inline_code, sentence};
use forge_api::change::merge;
use forge_api::problem::FieldError;
use forge_api::{Code, Problem};
use maud::{Html, html};
use serde_json::{Value, json};

/// One field of a form.
#[derive(Clone)]
pub struct Input {
    /// The JSON pointer to its value in the request, without the first slash, such as `spec/params/strike`.
    pub name: String,
    pub label: String,
    pub syntax: Syntax,
    /// What to enter. Backticks mark code.
    pub help: String,
    /// What applies if the field is left blank.
    pub placeholder: String,
    /// The values and labels of a menu, or nothing for free text.
    pub choices: Vec<(String, String)>,
    pub is_required: bool,
}

impl Input {
    pub fn new(name: impl Into<String>, label: impl Into<String>, syntax: Syntax) -> Input {
        Input {
            name: name.into(),
            label: label.into(),
            syntax,
            help: String::new(),
            placeholder: String::new(),
            choices: Vec::new(),
            is_required: false,
        }
    }

    pub fn text(name: &str, label: &str) -> Input {
        Input::new(name, label, Syntax::Text)
    }

    pub fn required(self) -> Input {
        Input { is_required: true, ..self }
    }

    pub fn help(self, help: impl Into<String>) -> Input {
        Input { help: help.into(), ..self }
    }

    pub fn choices<T: Into<String>>(self, choices: impl IntoIterator<Item = (T, T)>) -> Input {
        Input { choices: choices.into_iter().map(|(value, label)| (value.into(), label.into())).collect(), ..self }
    }

    fn value_in<'r>(&self, request: &'r Value) -> &'r Value {
        request.pointer(&format!("/{}", self.name)).unwrap_or(&Value::Null)
    }

    /// Returns the field's text for a request.
    pub fn text_in(&self, request: &Value) -> String {
        self.syntax.show(self.value_in(request))
    }

    /// Returns whether an error is about this field's value, or about a part of it.
    fn has(&self, error: &FieldError) -> bool {
        let rest = error.pointer.trim_start_matches("#/").strip_prefix(&self.name);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Returns what `problem` says about this field.
    pub fn error_in<'p>(&self, problem: Option<&'p Problem>) -> Option<&'p str> {
        problem?.errors.iter().find(|error| self.has(error)).map(|error| error.detail.as_str())
    }

    /// Renders the field, with its help or with what `problem` says about it.
    pub fn render(&self, text: &str, problem: Option<&Problem>) -> Html {
        let error = self.error_in(problem);
        let invalid = error.map(|_| "true");
        // A menu has a blank choice for its default.
        let text = if !self.choices.is_empty() && text == self.placeholder { "" } else { text };
        let has_lines = matches!(self.syntax, Syntax::Pairs | Syntax::Files | Syntax::CommandLine);
        let is_upload = matches!(self.syntax, Syntax::Blob | Syntax::Blobs | Syntax::Files);
        html! {
            div class=[has_lines.then_some("full")] {
                label {
                    span { (self.label) }
                    @if !self.choices.is_empty() {
                        select name=(self.name) aria-invalid=[invalid] {
                            @for (value, label) in &self.choices { option value=(value) selected[value == text] { (label) } }
                            @if !text.is_empty() && self.choices.iter().all(|(value, _)| value != text) {
                                option selected { (text) }
                            }
                        }
                    } @else if has_lines {
                        textarea name=(self.name) rows=(text.lines().count().clamp(2, 8)) placeholder=(self.placeholder)
                            required[self.is_required] spellcheck="false" aria-invalid=[invalid] { (text) }
                    } @else {
                        input name=(self.name) value=(text) placeholder=(self.placeholder) required[self.is_required]
                            spellcheck="false" autocomplete="off" aria-invalid=[invalid];
                    }
                    @if let Some(error) = error {
                        small { span class="status error" { span { (sentence(error)) } } }
                    } @else if !self.help.is_empty() {
                        small { (inline_code(&self.help)) }
                    }
                }
                // `live.js` uploads the files and writes their digests into the field above.
                @if is_upload {
                    div class="upload" {
                        input type="file" data-for=(self.name) data-named[self.syntax == Syntax::Files]
                            aria-label={ "Upload a file for " (self.label) } multiple[self.syntax != Syntax::Blob];
                        small role="status" {}
                    }
                }
            }
        }
    }
}

/// Returns `request` with the changes that a submitted form makes to it. A blank field removes its value.
///
/// A field whose text is still what was shown keeps its value, and so does everything that has no field. What the user
/// has not touched therefore cannot change.
///
/// # Errors
/// A 422 with an error for each field that cannot be read.
pub fn apply<'i>(request: &Value, inputs: impl IntoIterator<Item = &'i Input>, form: &Form) -> Result<Value, Problem> {
    let mut changed = request.clone();
    let mut errors = Vec::new();
    for input in inputs {
        let Some(text) = form.find(&input.name).filter(|text| *text != input.text_in(request)) else { continue };
        let value = if text.is_empty() { Ok(Value::Null) } else { input.syntax.parse(text, input.value_in(request)) };
        match value {
            Ok(value) => replace(&mut changed, &input.name, value),
            Err(detail) => {
                errors.push(FieldError { pointer: format!("#/{}", input.name), code: String::new(), detail })
            }
        }
    }
    match errors.first() {
        Some(first) => {
            Err(Problem { status: 422, errors: errors.clone(), ..Problem::new(Code::InvalidRequest, &first.detail) })
        }
        None => Ok(changed),
    }
}

/// Sets the value at a path such as `limits/deadline`. Null removes the value, and any object that this leaves empty.
fn replace(target: &mut Value, path: &str, value: Value) {
    let Some((name, rest)) = path.split_once('/') else {
        merge(target, &json!({path: null}));
        merge(target, &json!({path: value}));
        return;
    };
    merge(target, &json!({name: {}}));
    replace(&mut target[name], rest, value);
    if name != "spec" && target[name] == json!({}) {
        merge(target, &json!({name: null}));
    }
}

/// Renders why a request has failed. An error about one of the `inputs` is left to that field.
pub fn notice<'i>(problem: &Problem, inputs: impl Iterator<Item = &'i Input> + Clone) -> Html {
    let marked = Vec::from_iter(inputs.clone().filter(|input| input.error_in(Some(problem)).is_some()));
    let others = problem.errors.iter().filter(|error| !inputs.clone().any(|input| input.has(error)));
    html! {
        @if problem.code == Code::OutcomeUnknown {
            p { "The request timed out, so it may or may not have taken effect. Check before you try again." }
        } @else if problem.errors.is_empty() {
            p { (sentence(&problem.detail)) }
        }
        @if !marked.is_empty() {
            p { "Correct " (Vec::from_iter(marked.iter().map(|input| format!("“{}”", input.label))).join(", ")) "." }
        }
        @for error in others { p { (sentence(&error.detail)) } }
        @for step in &problem.suggestions { p { (sentence(&step.change)) } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_edited_fields_change() {
        let request = json!({"name": "a", "labels": {"old": "1"}, "limits": {"deadline": "60000ms", "agent_retries": 1},
            "spec": {"seed": "18446744073709551615", "hist": {"edges": [0, 1]}}});
        let fields = [
            ("labels", Syntax::Pairs, "new=2"),
            ("limits/deadline", Syntax::Duration, "60000ms"),
            ("requirements/cpus", Syntax::Number, "2"),
            ("spec/seed", Syntax::Number, "18446744073709551615"),
            ("spec/hist/edges", Syntax::NumberList, ""),
        ];
        let inputs = fields.map(|(name, syntax, _)| Input::new(name, name, syntax));
        let form = Form(fields.map(|(name, _, text)| (name.into(), text.into())).into());
        let expected = json!({"name": "a", "labels": {"new": "2"}, "limits": {"deadline": "60000ms", "agent_retries": 1},
            "spec": {"seed": "18446744073709551615"}, "requirements": {"cpus": 2}});
        assert_eq!(apply(&request, &inputs, &form), Ok(expected));
    }

    #[test]
    fn error_marks_only_its_own_field() {
        let error = FieldError { pointer: "#/spec/years_simulated".into(), code: String::new(), detail: "bad".into() };
        let problem = Problem { errors: vec![error], ..Problem::new(Code::InvalidRequest, "") };
        let errors = ["spec/years", "spec/years_simulated"].map(|name| Input::text(name, "").error_in(Some(&problem)));
        assert_eq!(errors, [None, Some("bad")]);
    }
}
