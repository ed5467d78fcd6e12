//! Requests to the nodes' submission pipeline.

use super::{Client, Response};
use crate::invariants::Observation;
use crate::rest::Access;
use crate::trace::Kind;
use axum::http::{Method, header};
use forge_api::job::Job;
use forge_api::{Code, fingerprint};
use forge_event::{EventIndex, JobId, KeyId};
use serde_json::Value;

/// The fields that can be invalid because of a race, such as with the deletion of an input. Jobs with equal
/// variables share the blob of `env_values`, which goes when the last of them is deleted.
const RACY_FIELDS: [&str; 5] = ["#/after", "#/spec/A", "#/spec/argument_jobs", "#/spec/env_values", "#/verify"];

impl Client {
    /// Sends a submission or a retry, with `name` as its idempotency key.
    pub(super) async fn create_job(&mut self, key: KeyId, name: &str, path: &str, body: Value) -> Response {
        let user = self.oracle.read(|world| world.tenants.user_of(Some(key))).unwrap_or_default();
        let Some(created) = self.post(key, name, path, &body).await else { return Response::Rejected };
        let job: Job = serde_json::from_value(created).expect("the response is a job");
        let index = EventIndex(job.id.parse::<JobId>().expect("a job has an ID").0);
        let idempotency = fingerprint::idempotency(header_of(name).as_bytes(), user).expect("the key is valid");
        self.trace.note(Kind::Response, self.number, index.0, name.as_bytes());
        self.oracle.observe(&Observation::Acknowledged { idempotency, index });
        Response::Done(index)
    }

    /// Returns the body of the response, or `None` if the request is rejected.
    ///
    /// # Panics
    /// If the request is malformed, because its part of the workload would never run.
    pub(super) async fn post(&mut self, key: KeyId, name: &str, path: &str, body: &Value) -> Option<Value> {
        let request = Access::Key(key)
            .request(Method::POST, path)
            .header(header::CONTENT_TYPE, "application/json")
            .header("idempotency-key", header_of(name))
            .body(body.to_string().into())
            .expect("the request is valid");
        let problem = match self.caller().send(request).await {
            Ok(response) => return Some(serde_json::from_slice(response.body()).expect("the response is JSON")),
            Err(problem) => problem,
        };
        let is_racy = |pointer: &str| RACY_FIELDS.iter().any(|field| pointer.starts_with(field));
        let is_well_formed = match &problem.errors[..] {
            [] => problem.code != Code::InvalidRequest,
            errors => errors.iter().all(|error| is_racy(&error.pointer)),
        };
        assert!(is_well_formed, "{name} is malformed: {problem:?}");
        self.trace.note_text(Kind::Response, || format!("{name} was rejected: {}", problem.detail));
        None
    }
}

fn header_of(name: &str) -> String {
    name.replace(' ', "-")
}
