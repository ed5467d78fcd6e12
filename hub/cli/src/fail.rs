//! Failures of commands, and their exit codes, on which scripts rely.

use crate::output::{self, Format};
use crate::spec_arguments::arguments;
use forge_api::{Code, Problem};
use owo_colors::Style;
use serde_json::{Value, json};

pub const OTHER: u8 = 1;
pub const USAGE: u8 = 2;
pub const JOB_FAILED: u8 = 3;
pub const JOB_CANCELLED: u8 = 4;
pub const NOT_FOUND: u8 = 5;
pub const AUTH: u8 = 6;
pub const CONFLICT: u8 = 7;
pub const UNAVAILABLE: u8 = 8;
pub const VERIFICATION: u8 = 9;
/// A node's storage failed: `EX_IOERR` of sysexits.h.
pub const STORAGE_FAILED: u8 = 74;
pub const TIMED_OUT: u8 = 124;
pub const INTERRUPTED: u8 = 130;

/// Why a command failed.
#[derive(Debug)]
pub struct Failure {
    pub exit: u8,
    /// The problem object; `None` if nothing is to be printed.
    body: Option<Value>,
}

impl Failure {
    /// A failure that the CLI detects itself.
    pub fn new(exit: u8, code: &str, detail: impl Into<String>) -> Failure {
        let (outcome, retryable) = ("not_applied", exit == UNAVAILABLE);
        let body = json!({
            "type": format!("/docs/errors/{code}"), "status": null, "code": code, "title": code, "detail": detail.into(),
            "retryable": retryable, "outcome": outcome, "fix": [],
        });
        Failure { exit, body: Some(body) }
    }

    /// The command line is wrong.
    pub fn usage(detail: impl Into<String>) -> Failure {
        Failure::new(USAGE, "usage", detail)
    }

    /// A failure that prints nothing.
    pub fn silent(exit: u8) -> Failure {
        Failure { exit, body: None }
    }

    pub fn with_fix(mut self, fix: impl Into<String>) -> Failure {
        if let Some(list) = self.body.as_mut().and_then(|b| b["fix"].as_array_mut()) {
            list.push(fix.into().into());
        }
        self
    }

    /// Rewrites what would help as arguments: `add "samples": 1000000` becomes `add samples=1e6`.
    pub fn for_arguments(mut self) -> Failure {
        let fixes = self.body.as_mut().and_then(|body| body["fix"].as_array_mut());
        for fix in fixes.into_iter().flatten() {
            let field = fix.as_str().and_then(|text| text.strip_prefix("add \"")?.split_once("\": "));
            // Some go on with other words.
            let given = field.and_then(|(name, value)| Some(arguments(name, &serde_json::from_str(value).ok()?)));
            if let Some(given) = given {
                *fix = format!("add {given}").into();
            } else if let Some(purpose) = fix.as_str().and_then(|text| text.strip_prefix("set \"allow_wait\": true")) {
                *fix = format!("add --allow-wait{purpose}").into();
            }
        }
        self
    }

    /// Sets whether the request was applied: `unknown` or `not_applied`.
    pub fn with_outcome(mut self, outcome: &str) -> Failure {
        if let Some(body) = &mut self.body {
            body["outcome"] = outcome.into();
        }
        self
    }

    /// Whether the request may have been applied.
    pub fn is_unknown(&self) -> bool {
        self.body.as_ref().is_some_and(|body| body["outcome"] == "unknown")
    }

    /// Adds the command that repeats the request with the same Idempotency-Key, so that it is applied at most once.
    pub fn with_repeat_command(mut self, idempotency_key: &str, command: &str) -> Failure {
        if let Some(body) = &mut self.body {
            body["idempotency_key"] = idempotency_key.into();
            if let Some(fixes) = body["fix"].as_array_mut() {
                fixes.insert(0, command.into());
            }
        }
        self
    }

    /// Whether another attempt may succeed.
    pub fn is_retryable(&self) -> bool {
        self.exit == UNAVAILABLE || self.code() == Code::OffsetMismatch.name()
    }

    pub fn is_silent(&self) -> bool {
        self.body.is_none()
    }

    /// The problem's code.
    pub fn code(&self) -> &str {
        self.body.as_ref().and_then(|b| b["code"].as_str()).unwrap_or_default()
    }

    /// Prints the failure to stderr: as text, or with `-o json` as the problem object.
    pub fn print(&self, format: Format) {
        let Some(body) = &self.body else { return };
        if format.is_json() {
            output::err(&body.to_string());
            return;
        }
        let text = |name: &str| body[name].as_str().unwrap_or_default();
        output::marked(
            Style::new().red().bold(),
            &format!("error[{}]", text("code")),
            &format!(": {}", text("detail")),
        );
        for error in body["errors"].as_array().into_iter().flatten().skip(1) {
            let of = |name: &str| error[name].as_str().unwrap_or_default();
            output::err(&format!("  {}: {}", of("pointer"), of("detail")));
        }
        for fix in body["fix"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            output::marked(Style::new().green(), "  help:", &format!(" {fix}"));
        }
        if text("outcome") == "unknown" {
            output::err(
                "  the request may have been applied: check, or repeat it with the command above, which applies it at most once",
            );
        }
        if let Some(id) = body["request_id"].as_str() {
            output::err(&format!("  request {id}    docs: /docs/errors/{}", text("code")));
        }
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Failure {
        Failure { exit: exit_of(&problem), body: Some(problem.to_value()) }
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let detail = self.body.as_ref().and_then(|b| b["detail"].as_str()).unwrap_or_default();
        write!(f, "{}: {detail}", self.code())
    }
}

impl std::error::Error for Failure {}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Failure {
        Failure::new(OTHER, "failed", format!("{error:#}"))
    }
}

fn exit_of(problem: &Problem) -> u8 {
    match (problem.code, problem.status) {
        (Code::IdempotencyKeyReuse, _) => CONFLICT,
        (_, 401 | 403) => AUTH,
        (_, 404 | 410) => NOT_FOUND,
        (_, 409 | 412) => CONFLICT,
        (_, 400 | 405 | 413 | 415 | 422) => USAGE,
        (_, 429 | 503 | 504) => UNAVAILABLE,
        _ => OTHER,
    }
}

/// The exit code for a job's final state; `None` for other states.
pub fn exit_of_state(state: &str) -> Option<u8> {
    match state {
        "succeeded" => Some(0),
        "failed" => Some(JOB_FAILED),
        "cancelled" => Some(JOB_CANCELLED),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_is_given_in_the_form_of_arguments() {
        let failure = Failure::usage("x").with_fix("add \"option\": \"call\"").with_fix("add \"C\": 1, or not");
        let failure = failure.with_fix("add \"hist\": {\"edges\": [0.0, 10.0]}");
        let fixes = failure.for_arguments().body.map(|body| body["fix"].clone());
        assert_eq!(fixes, Some(json!(["add option=call", "add \"C\": 1, or not", "add hist.edges=0,10"])));
    }

    #[test]
    fn exit_codes_are_frozen() {
        let all = [
            OTHER,
            USAGE,
            JOB_FAILED,
            JOB_CANCELLED,
            NOT_FOUND,
            AUTH,
            CONFLICT,
            UNAVAILABLE,
            VERIFICATION,
            TIMED_OUT,
            INTERRUPTED,
        ];
        assert_eq!(all, [1, 2, 3, 4, 5, 6, 7, 8, 9, 124, 130]);
        let exit = |code| Failure::from(Problem::new(code, "x")).exit;
        assert_eq!(exit(Code::NotFound), 5);
        assert_eq!(exit(Code::EnrolmentSpent), 6);
        assert_eq!(exit(Code::InvalidTransition), 7);
        assert_eq!(exit(Code::IdempotencyKeyReuse), 7);
        assert_eq!(exit(Code::NoLeader), 8);
        assert_eq!(exit(Code::UnknownField), 2);
        assert_eq!(exit(Code::Internal), 1);
        assert_eq!(
            ["succeeded", "failed", "cancelled", "running"].map(exit_of_state),
            [Some(0), Some(3), Some(4), None]
        );
    }
}
