//! Submitted HTML forms.

use crate::security::PageError;
use axum::body::to_bytes;
use axum::extract::{FromRequest, Request};
use forge_api::{Code, Problem};
use forge_event::JobLimit;
use serde_json::Value;
use std::collections::BTreeMap;

const BODY_BYTES_MAX: usize = 1 << 20;
/// Bytes per GiB, which is the unit of the form fields for memory and disk space.
pub const GIB: f64 = (1u64 << 30) as f64;
/// The job limits that can be set in the dashboard's forms.
pub const LIMITS: [JobLimit; 2] = [JobLimit::MaxCredits, JobLimit::Deadline];

/// The names and values of a URL-encoded form, in order.
#[derive(Default)]
pub struct Form(pub Vec<(String, String)>);

impl Form {
    /// Returns the values of the job limits ([`LIMITS`]) that the user has filled in.
    pub fn limits(&self) -> BTreeMap<JobLimit, Value> {
        LIMITS.into_iter().filter_map(|limit| Some((limit, self.non_empty(limit.name())?.into()))).collect()
    }

    /// Returns the trimmed value of a field, if the form has it.
    pub fn find(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(field, _)| field == name).map(|(_, value)| value.trim())
    }

    /// Returns the trimmed value of a field, or an empty string.
    pub fn get(&self, name: &str) -> &str {
        self.find(name).unwrap_or_default()
    }

    /// Returns the number of bytes in a field whose unit is GiB, unless it is not a number.
    pub fn gib(&self, name: &str) -> Option<u64> {
        self.get(name).parse().ok().map(|gib: f64| (gib * GIB).ceil() as u64)
    }

    /// Returns the value of a field, unless it is missing or blank.
    pub fn non_empty(&self, name: &str) -> Option<String> {
        self.find(name).filter(|value| !value.is_empty()).map(String::from)
    }
}

impl<S: Sync> FromRequest<S> for Form {
    type Rejection = PageError;

    async fn from_request(request: Request, _: &S) -> Result<Form, PageError> {
        let body = to_bytes(request.into_body(), BODY_BYTES_MAX).await;
        let body = body.map_err(|_| Problem::new(Code::PayloadTooLarge, "the form exceeds 1 MiB or is incomplete"))?;
        Ok(Form(form_urlencoded::parse(&body).into_owned().collect()))
    }
}
