//! The buttons and small forms with which a page changes something, such as *Cancel* or *Request payout*.
//!
//! If the API rejects such a form, the user sees the same page again, with the reason and with everything that they
//! typed. Handlers need not know about that: they return the problem, and [`show_rejected`] renders the page.

use super::input::{self, Input};
use super::{Form, ONCE};
use crate::Site;
use crate::security::PageError;
use crate::session::Session;
use axum::Router;
use axum::body::Body;
use axum::extract::{FromRequest, Request, State};
use axum::http::{Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use forge_api::{Code, Problem};
use maud::{Html, html};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tower::ServiceExt;

/// The names of the hidden fields that say which form was submitted, and on which page.
const FORM: &str = "form";
const PAGE: &str = "page";

/// A form that posts to a URL of the dashboard.
pub struct Action {
    url: String,
    /// The element's ID. A live update replaces the form only if this changes, so it never turns into another action.
    id: String,
    note: Html,
    /// The fields, each with its initial text.
    inputs: Vec<(Input, String)>,
    hidden: Vec<(String, String)>,
}

impl Action {
    pub fn new(url: impl Into<String>) -> Action {
        let url = url.into();
        let id = url.trim_start_matches('/').replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        Action { url, id, note: html! {}, inputs: Vec::new(), hidden: Vec::new() }
    }

    /// Tells this form apart from others on its page that post to the same URL.
    pub fn variant(self, name: &str) -> Action {
        Action { id: format!("{}-{name}", self.id), ..self }
    }

    /// Adds a paragraph that says what the action does.
    pub fn note(self, text: impl maud::ToHtml) -> Action {
        Action { note: html! { (self.note) p { (text) } }, ..self }
    }

    pub fn input(mut self, input: Input, initial: impl Into<String>) -> Action {
        self.inputs.push((input, initial.into()));
        self
    }

    /// Adds a value that the user does not see. A live update leaves it alone, as it does with what the user has typed.
    pub fn hidden(mut self, name: &str, value: impl Into<String>) -> Action {
        self.hidden.push((name.into(), value.into()));
        self
    }

    /// Renders the form in line, with a button that has this label and CSS class.
    pub fn form(&self, session: &Session, label: &str, class: &str) -> Html {
        let form_class = if self.inputs.is_empty() { None } else { Some("form") };
        // A lone button has no room for a message, so the top of the page shows it.
        let rejected = self.rejection(session).filter(|_| !self.inputs.is_empty());
        html! {
            form #(self.id) class=[form_class] method="post" action=(self.url) {
                (self.fields(session, rejected))
                button class=(class) { (label) }
            }
        }
    }

    /// Renders a button named `opener`, which opens the form in a menu.
    pub fn menu(&self, session: &Session, opener: &str, label: &str, class: &str) -> Html {
        let rejected = self.rejection(session);
        html! {
            details #(self.id) class="menu" open[rejected.is_some()] {
                summary class={ "btn " (class) } { (opener) "…" }
                form method="post" action=(self.url) {
                    (self.fields(session, rejected))
                    button class=(if class.is_empty() { "primary" } else { class }) { (label) }
                }
            }
        }
    }

    fn rejection<'s>(&self, session: &'s Session) -> Option<&'s Rejected> {
        session.rejected.as_deref().filter(|rejected| rejected.form.get(FORM) == self.id)
    }

    fn fields(&self, session: &Session, rejected: Option<&Rejected>) -> Html {
        let blank = Form::default();
        let typed = rejected.map_or(&blank, |rejected| &rejected.form);
        let problem = rejected.map(|rejected| &rejected.problem);
        html! {
            input type="hidden" name=(FORM) value=(self.id);
            input type="hidden" name=(PAGE) value=(session.path);
            input type="hidden" name=(ONCE) value=(typed.next_once(problem));
            @for (name, value) in &self.hidden { textarea hidden name=(name) { (typed.find(name).unwrap_or(value)) } }
            (self.note)
            @for (input, initial) in &self.inputs { (input.render(typed.find(&input.name).unwrap_or(initial), problem)) }
            @if let Some(rejected) = rejected { (rejected.notice(self.inputs.iter().map(|(input, _)| input))) }
        }
    }
}

/// A submitted form that has had no effect, and the reason.
pub struct Rejected {
    form: Form,
    problem: Problem,
    is_shown: AtomicBool,
}

impl Rejected {
    /// Renders the reason, unless the page has it already.
    pub fn notice<'i>(&self, inputs: impl Iterator<Item = &'i Input> + Clone) -> Html {
        html! {
            @if !self.is_shown.swap(true, Ordering::Relaxed) {
                div class="failure rejection" role="alert" { (input::notice(&self.problem, inputs)) }
            }
        }
    }
}

/// The page that a form was submitted from, attached to the response to that form.
#[derive(Clone)]
pub struct Origin(pub String);

/// Middleware that answers a rejected [`Action`] with the page that it was submitted from. `pages` serves that page.
pub async fn show_rejected(State((site, pages)): State<(Arc<Site>, Router)>, request: Request, next: Next) -> Response {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let is_form = content_type.is_some_and(|value| value == "application/x-www-form-urlencoded");
    if request.method() != Method::POST || !is_form {
        return next.run(request).await;
    }
    let (mut parts, body) = request.into_parts();
    let form = match Form::from_request(Request::new(body), &()).await {
        Ok(form) => form,
        Err(error) => return PageError::into_response(error),
    };
    let mut page_request = Request::new(Body::empty());
    *page_request.headers_mut() = parts.headers.clone();
    (site.copy_context)(&parts.extensions, page_request.extensions_mut());
    parts.extensions.insert(form.clone());
    let mut response = next.run(Request::from_parts(parts, Body::empty())).await;

    let page = form.get(PAGE).to_owned();
    let (Some(problem), Ok(uri)) = (response.extensions().get::<Problem>().cloned(), page.parse()) else {
        return response;
    };
    if problem.code != Code::Unauthenticated {
        *page_request.uri_mut() = uri;
        (site.renew_deadline)(page_request.extensions_mut());
        page_request.extensions_mut().insert(Arc::new(Rejected { form, problem, is_shown: false.into() }));
        let Ok(mut shown) = pages.oneshot(page_request).await;
        if shown.status().is_success() {
            *shown.status_mut() = response.status();
            return shown;
        }
    }
    response.extensions_mut().insert(Origin(page));
    response
}
