//! Runs the slow part of a request within the node's budget.

use super::request::ApiRequest;
use super::response::ApiError;
use crate::budget::{Class, Lane, Meter, WorkError};
use forge_api::{Code, Problem, remedy};
use forge_event::{FailureCode, ProjectId};
use forge_projections::FieldFault;

/// Runs `work` on a thread, after waiting in the fair queue of `project`. It is stopped if the client disconnects or
/// the request times out.
///
/// # Errors
/// 422 if it needs too much memory, 429 if too many of the user's or project's requests are waiting, or 503 on a timeout or
/// an outage of the storage.
pub async fn run<T: Send + 'static>(
    request: &ApiRequest,
    project: Option<ProjectId>,
    work: impl Fn(&Meter) -> T + Send + Sync + 'static,
) -> Result<T, ApiError> {
    let work = request.rest.budget.run(Lane { project, user: request.user, class: Class::Request }, work);
    let outcome = tokio::time::timeout_at(request.deadline, work).await.unwrap_or(Err(WorkError::TimedOut));
    Ok(outcome.map_err(|error| match error {
        WorkError::TooLarge { cause, .. } => Problem::fields(vec![FieldFault {
            pointer: cause.pointer.into(),
            code: FailureCode::HubMemoryExceeded.name().into(),
            detail: format!("reading the inputs {error}"),
            fix: None,
        }])
        .with_remedies(remedy::hub_memory(cause.fix)),
        WorkError::QueueFull => Problem::new(Code::RateLimited, error.to_string()),
        WorkError::TimedOut => {
            Problem::new(Code::Overloaded, "the request timed out and was stopped; try again or use another node")
        }
        WorkError::Interrupted(cause) => Problem::new(Code::BlobStoreUnavailable, cause),
        WorkError::Panicked | WorkError::Crashed => Problem::new(Code::Internal, Code::Internal.example()),
    })?)
}
