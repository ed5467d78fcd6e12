//! HTML forms: how they are rendered, how what people type into them is read, and what happens after a mistake.

pub mod action;
pub mod input;
pub mod spec;
pub mod syntax;

use crate::security::PageError;
use axum::body::to_bytes;
use axum::extract::{FromRequest, Request};
use forge_api::{Code, Problem};

const BODY_BYTES_MAX: usize = 1 << 20;
/// The name of the hidden field that identifies one rendering of a form. Submitting the same rendering twice, as with a
/// double click, takes effect once.
pub const ONCE: &str = "once";

/// The names and values of a URL-encoded form, in order.
#[derive(Clone, Default)]
pub struct Form(pub Vec<(String, String)>);

impl Form {
    /// Returns the trimmed value of a field, if the form has it.
    pub fn find(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(field, _)| field == name).map(|(_, value)| value.trim())
    }

    /// Returns the trimmed value of a field, or an empty string.
    pub fn get(&self, name: &str) -> &str {
        self.find(name).unwrap_or_default()
    }

    /// Returns the value of a field, unless it is missing or blank.
    pub fn non_empty(&self, name: &str) -> Option<String> {
        self.find(name).filter(|value| !value.is_empty()).map(String::from)
    }

    /// Returns the value of [`ONCE`] for the next rendering of this form, after it has met `problem`.
    ///
    /// It stays the same if the last submission may have taken effect, so that submitting again is safe.
    pub fn next_once(&self, problem: Option<&Problem>) -> String {
        if problem.is_some_and(|problem| problem.code == Code::OutcomeUnknown) {
            self.get(ONCE).into()
        } else {
            format!("{:016x}", rand::random::<u64>())
        }
    }
}

impl<S: Sync> FromRequest<S> for Form {
    type Rejection = PageError;

    async fn from_request(mut request: Request, _: &S) -> Result<Form, PageError> {
        // The middleware that shows a rejected form again has read the body already.
        if let Some(form) = request.extensions_mut().remove::<Form>() {
            return Ok(form);
        }
        let body = to_bytes(request.into_body(), BODY_BYTES_MAX).await;
        let body = body.map_err(|_| Problem::new(Code::PayloadTooLarge, "the form exceeds 1 MiB or is incomplete"))?;
        // Browsers send each line break of a text area as CRLF.
        let fields = form_urlencoded::parse(&body).map(|(name, value)| (name.into(), value.replace("\r\n", "\n")));
        Ok(Form(fields.collect()))
    }
}
