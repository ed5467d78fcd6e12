//! Error responses: `application/problem+json` (RFC 9457).

use crate::code::Code;
use crate::remedy::Suggestion;
use forge_contract::{CommandError, FieldFault, NotAccepting, Rejection, Remedy};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use utoipa::ToSchema;

/// An error in one field of a request body.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FieldError {
    /// JSON pointer into the body, as a URI fragment: `#/limits/max_credits`.
    #[schema(example = "#/spec/sample")]
    pub pointer: String,
    #[schema(example = "unknown_field")]
    pub code: String,
    pub detail: String,
}

/// An error response. The code determines `type`, `retryable` and `outcome`; code and status determine `title`.
///
/// # Examples
/// ```
/// use forge_api::{Code, Problem};
///
/// let problem = Problem::not_found("job j1842").with_fix("check the ID");
/// let body = problem.to_value();
/// assert_eq!(body["status"], 404);
/// assert_eq!(Problem::from_value(&body).map(|problem| problem.code), Some(Code::NotFound));
/// ```
#[derive(Clone, PartialEq, Debug)]
pub struct Problem {
    pub code: Code,
    /// The HTTP status code.
    pub status: u16,
    pub detail: String,
    pub errors: Vec<FieldError>,
    pub suggestions: Vec<Suggestion>,
    /// Extension members: request context added by the middleware (`instance`, `request_id`, `log_index`) and
    /// code-specific ones such as `first_index`.
    pub more: Box<Map<String, Value>>,
}

/// The body of every error response (RFC 9457).
#[derive(Serialize, Deserialize, ToSchema)]
#[schema(as = Problem)]
pub struct ProblemBody {
    #[schema(example = "/docs/errors/quota_exceeded")]
    pub r#type: String,
    pub title: String,
    /// The HTTP status code.
    pub status: u16,
    /// The machine-readable cause. `type` is the path of its documentation.
    #[schema(example = "quota_exceeded")]
    pub code: String,
    pub detail: String,
    pub instance: Option<String>,
    pub request_id: Option<String>,
    pub log_index: Option<u64>,
    pub retryable: bool,
    /// `not_applied`, or `unknown` if the request may have been applied.
    pub outcome: String,
    pub errors: Vec<FieldError>,
    /// Steps that would make the request succeed.
    pub suggestions: Vec<Suggestion>,
}

impl Problem {
    /// Creates a problem with the HTTP status of its code.
    pub fn new(code: Code, detail: impl Into<String>) -> Problem {
        Problem {
            code,
            status: code.status(),
            detail: detail.into(),
            errors: Vec::new(),
            suggestions: Vec::new(),
            more: Box::default(),
        }
    }

    /// Returns a 404. Also used for objects that the caller is not allowed to see.
    pub fn not_found(what: impl core::fmt::Display) -> Problem {
        Problem::new(Code::NotFound, format!("{what} not found"))
    }

    /// Returns a 400 for a malformed query parameter or header.
    pub fn bad_parameter(name: &str, detail: impl core::fmt::Display) -> Problem {
        Problem::new(Code::InvalidRequest, format!("{name}: {detail}"))
    }

    /// Returns a 422 for invalid fields, using the first error's code if it is a problem code.
    pub fn fields(faults: Vec<FieldFault>) -> Problem {
        let first = faults.first();
        let code = first
            .and_then(|first_fault| Code::named(&first_fault.code))
            .filter(|named_code| named_code.status() == 422)
            .unwrap_or(Code::InvalidRequest);
        let detail = match first {
            Some(first_fault) => format!("{}: {}", fragment(&first_fault.pointer), first_fault.detail),
            None => "invalid request".into(),
        };
        let mut problem = Problem::new(code, detail);
        problem.status = 422;
        for fault in faults {
            problem.errors.push(FieldError {
                pointer: fragment(&fault.pointer),
                code: fault.code,
                detail: fault.detail,
            });
            problem.suggestions.extend(fault.fix.map(Suggestion::plain));
        }
        problem
    }

    /// Adds a suggestion for fixing the problem.
    pub fn with_fix(mut self, fix: impl Into<String>) -> Problem {
        self.suggestions.push(Suggestion::plain(fix));
        self
    }

    /// Replaces the problem's suggestions with these [remedies](crate::remedy), each of which has wording for every
    /// client.
    pub fn with_remedies(self, remedies: impl IntoIterator<Item: Into<Suggestion>>) -> Problem {
        Problem { suggestions: remedies.into_iter().map(Into::into).collect(), ..self }
    }

    /// Returns the fixes as the CLI shows them.
    pub fn fixes_for_cli(&self) -> Vec<String> {
        self.suggestions.iter().map(Suggestion::for_cli).collect()
    }

    /// Adds an extra field to the error response, such as `first_index`. RFC 9457 calls this an extension member.
    pub fn with(mut self, name: &str, value: impl Into<Value>) -> Problem {
        self.more.insert(name.into(), value.into());
        self
    }

    /// Returns a short summary that is the same for every problem with this code and status.
    pub fn title(&self) -> &'static str {
        match (self.code, self.status) {
            (Code::InvalidRequest, 422) => "Invalid field value",
            (code, _) => code.title(),
        }
    }

    /// Returns the response body.
    pub fn to_value(&self) -> Value {
        let mut body = json!({
            "type": self.code.path(),
            "title": self.title(),
            "status": self.status,
            "code": self.code.name(),
            "detail": self.detail,
            "instance": self.more.get("instance"),
            "request_id": self.more.get("request_id"),
            "log_index": self.more.get("log_index"),
            "retryable": self.code.retryable(),
            "outcome": self.code.outcome(),
            "errors": self.errors,
            "suggestions": self.suggestions,
        });
        if let Some(body) = body.as_object_mut() {
            for (name, value) in self.more.iter() {
                body.entry(name.clone()).or_insert_with(|| value.clone());
            }
        }
        body
    }

    /// Parses a response body. Returns `None` if it is not a problem.
    pub fn from_value(body: &Value) -> Option<Problem> {
        let status = u16::try_from(body.get("status")?.as_u64()?).ok()?;
        let code = Code::named(body.get("code")?.as_str()?).or_else(|| general_code(body, status))?;
        let mut problem = Problem::new(code, body["detail"].as_str().unwrap_or_default());
        problem.status = status;
        problem.errors = serde_json::from_value(body["errors"].clone()).unwrap_or_default();
        problem.suggestions = serde_json::from_value(body["suggestions"].clone()).unwrap_or_default();

        // Keep the extension members, which are those that the fields above do not cover.
        let covered = problem.to_value();
        for (name, value) in body.as_object()? {
            if !value.is_null() && covered[name].is_null() {
                problem.more.insert(name.clone(), value.clone());
            }
        }
        Some(problem)
    }
}

/// Picks a fallback for an error code that this build does not know, because it is from a later release. The fallback
/// is a known code with the same handling, judging by the response's status, `retryable` and `outcome`.
fn general_code(body: &Value, status: u16) -> Option<Code> {
    let is_retryable = body.get("retryable")?.as_bool()?;
    let may_be_applied = body.get("outcome")?.as_str()? != "not_applied";
    Some(match status {
        _ if may_be_applied && is_retryable => Code::OutcomeUnknown,
        _ if may_be_applied => Code::Internal,
        _ if is_retryable => Code::Overloaded,
        401 => Code::Unauthenticated,
        403 => Code::Forbidden,
        404 => Code::NotFound,
        _ => Code::InvalidRequest,
    })
}

fn fragment(pointer: &str) -> String {
    if pointer.starts_with('#') { pointer.into() } else { format!("#{pointer}") }
}

impl core::fmt::Display for Problem {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "{} ({}): {}", self.code.name(), self.status, self.detail)
    }
}

impl core::error::Error for Problem {}

impl From<Rejection> for Problem {
    fn from(rejection: Rejection) -> Problem {
        let detail = rejection.to_string();
        match rejection {
            Rejection::Invalid(faults) => Problem::fields(faults),
            Rejection::BadReference(faults, remedy) => Problem::fields(faults).with_remedies([remedy]),
            Rejection::NotFound(what) => Problem::not_found(what),
            Rejection::InvalidTransition { .. } => Problem::new(Code::InvalidTransition, detail),
            Rejection::NotNextTask { next, .. } => Problem::new(Code::InvalidTransition, detail)
                .with("next_task", next)
                .with_fix(format!("repeat the request with `first` set to {next}")),
            Rejection::IdempotencyKeyReuse { first } => {
                Problem::new(Code::IdempotencyKeyReuse, detail).with("first_index", first.0)
            }
            Rejection::IdempotencyInFlight => Problem::new(Code::IdempotencyInFlight, detail),
            Rejection::IdempotencyFull | Rejection::TooManyJobs { .. } => Problem::new(Code::RateLimited, detail),
            Rejection::Unschedulable { remedies, .. } => {
                Problem::new(Code::Unschedulable, detail).with_remedies(remedies.into_iter().chain([Remedy::AllowWait]))
            }
            Rejection::QuotaExceeded { .. } => Problem::new(Code::QuotaExceeded, detail),
            Rejection::StaleEtag { .. } => Problem::new(Code::StaleEtag, detail),
            Rejection::Forbidden { .. } => Problem::new(Code::Forbidden, detail),
            Rejection::KeyNotLive(_) => Problem::new(Code::Unauthenticated, detail),
            Rejection::EnrolmentSpent => Problem::new(Code::EnrolmentSpent, detail),
            Rejection::DiskFull => Problem::new(Code::StorageDegraded, detail),
            Rejection::Forming => Problem::new(Code::Forming, detail),
            Rejection::TokenUnknown => Problem::new(Code::TokenUnknown, detail),
            Rejection::QuorumAtRisk { .. } => Problem::new(Code::QuorumAtRisk, detail),
            // Only commands from agents and nodes are rejected this way, so reaching this from REST is a bug.
            Rejection::StaleEpoch { .. }
            | Rejection::AgentUnknown
            | Rejection::TooManyUnsigned { .. }
            | Rejection::BadSignature { .. }
            | Rejection::EffectNotCurrent(_)
            | Rejection::Internal { .. } => Problem::new(Code::Internal, Code::Internal.example()),
        }
    }
}

impl From<CommandError> for Problem {
    fn from(error: CommandError) -> Problem {
        match error {
            CommandError::Rejected(rejection) => rejection.into(),
            CommandError::NoLeader => Problem::new(Code::NoLeader, "the cluster has no leader; try again"),
            CommandError::Overloaded => Problem::new(Code::Overloaded, "the leader's queue is full; try again"),
            CommandError::NotAccepting(NotAccepting::Draining) => {
                Problem::new(Code::Draining, "the node is shutting down; try another node")
            }
            CommandError::NotAccepting(NotAccepting::StorageDegraded) => Rejection::DiskFull.into(),
            CommandError::Unknown => Problem::new(Code::OutcomeUnknown, Code::OutcomeUnknown.example()),
            CommandError::Internal => Problem::new(Code::Internal, Code::Internal.example()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_field_error_determines_the_code() {
        let fault = FieldFault {
            pointer: "/spec/sample".into(),
            code: "unknown_field".into(),
            detail: "spec has no field `sample`".into(),
            fix: Some("did you mean `samples`?".into()),
        };
        let problem = Problem::fields(vec![fault]);
        assert_eq!((problem.code, problem.status), (Code::UnknownField, 422));
        assert_eq!(problem.errors[0].pointer, "#/spec/sample");
        assert_eq!(problem.to_value()["outcome"], "not_applied");
    }

    #[test]
    fn other_field_errors_are_invalid_requests() {
        let fault =
            FieldFault { pointer: "/priority".into(), code: "out_of_range".into(), detail: "0 to 9".into(), fix: None };
        let problem = Problem::fields(vec![fault]);
        assert_eq!((problem.code, problem.status), (Code::InvalidRequest, 422));
        assert_eq!(problem.to_value()["title"], "Invalid field value");
    }

    #[test]
    fn code_of_a_later_release_keeps_its_message_and_handling() {
        for code in Code::ALL {
            let mut body = Problem::new(*code, "the cause").with_fix("the fix").to_value();
            body["code"] = "new".into();
            let read = Problem::from_value(&body).expect("a problem").to_value();
            for field in ["status", "detail", "suggestions", "retryable", "outcome"] {
                assert_eq!(read[field], body[field], "{field} of {code:?}");
            }
        }
    }

    #[test]
    fn body_round_trips() {
        let mut problem =
            Problem::new(Code::IdempotencyKeyReuse, "used").with("first_index", 7).with_fix("choose another");
        problem = problem.with("log_index", 9);
        assert_eq!(Problem::from_value(&problem.to_value()), Some(problem));
    }
}
