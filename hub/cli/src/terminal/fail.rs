//! Command failures and their exit codes. Scripts rely on the codes, so they must not change.

use super::diagnostics;
use super::output::{self, Format};
use super::retry_command::retry_command;
use super::systemd;
use forge_api::job::JobState;
use forge_api::remedy::Suggestion;
use forge_api::{Code, Problem};
use forge_client::{Error, FailedAttempts, Misconfiguration};
use owo_colors::Style;
use serde_json::{Value, json};
use tracing::Level;

pub const OTHER: u8 = 1;
pub const USAGE: u8 = 2;
pub const JOB_FAILED: u8 = 3;
pub const JOB_CANCELLED: u8 = 4;
pub const NOT_FOUND: u8 = 5;
pub const AUTH: u8 = 6;
pub const CONFLICT: u8 = 7;
pub const UNAVAILABLE: u8 = 8;
pub const VERIFICATION: u8 = 9;
/// Exit code of `forge audit verify` if it found no fault, but a part of the log can only be verified by another
/// release.
pub const PARTLY_VERIFIED: u8 = 10;
/// Exit code if the cluster works, but one of its nodes, or a connection between nodes, needs attention.
pub const DEGRADED: u8 = 11;
/// A node's storage failed (`EX_IOERR` in `sysexits.h`).
pub const STORAGE_FAILED: u8 = 74;
/// The program of `forge run` exceeded its memory limit.
pub const OUT_OF_MEMORY: u8 = 123;
pub const TIMED_OUT: u8 = 124;
/// `forge run` itself failed, as opposed to its program. `timeout` and `docker run` use the same code.
pub const RUN_FAILED: u8 = 125;
/// No agent could start the program of `forge run`.
pub const NOT_STARTED: u8 = 127;
pub const INTERRUPTED: u8 = 130;

/// The error code for a failure to connect to any node.
pub const UNREACHABLE: &str = "unreachable";

/// The exit code of a command that ran to completion, or its failure.
pub type CommandResult = Result<u8, Failure>;

/// Why a command failed: a problem reported by the hub, or an error detected by the CLI.
#[derive(Debug)]
pub struct Failure {
    pub exit: u8,
    /// The machine-readable error code. Empty for a failure that prints nothing.
    code: String,
    detail: String,
    fixes: Vec<String>,
    is_outcome_unknown: bool,
    idempotency_key: Option<String>,
    /// The hub's response, if the failure came from the hub.
    problem: Option<Box<Problem>>,
}

impl Failure {
    /// Creates a failure that the CLI detected itself.
    pub fn new(exit: u8, code: &str, detail: impl Into<String>) -> Failure {
        let code = code.into();
        let detail = detail.into();
        Failure {
            exit,
            code,
            detail,
            fixes: Vec::new(),
            is_outcome_unknown: false,
            idempotency_key: None,
            problem: None,
        }
    }

    /// Creates a usage error.
    pub fn usage(detail: impl Into<String>) -> Failure {
        Failure::new(USAGE, "usage", detail)
    }

    pub fn not_found(detail: impl Into<String>) -> Failure {
        Failure::new(NOT_FOUND, Code::NotFound.name(), detail)
    }

    /// Creates a failure that only sets the exit code.
    pub fn silent(exit: u8) -> Failure {
        Failure::new(exit, "", "")
    }

    pub fn with_fix(mut self, fix: impl Into<String>) -> Failure {
        self.fixes.push(fix.into());
        self
    }

    /// Adds the hub's suggestions as fixes.
    pub fn with_remedies(self, steps: &[Suggestion]) -> Failure {
        steps.iter().map(Suggestion::for_cli).fold(self, Failure::with_fix)
    }

    /// Puts `context` before the message.
    pub fn with_context(mut self, context: &str) -> Failure {
        self.detail = format!("{context}: {}", self.detail);
        if let Some(problem) = &mut self.problem {
            problem.detail.clone_from(&self.detail);
        }
        self
    }

    /// Replaces the hub's suggestions, which refer to JSON fields, with `fixes` if there are any.
    pub fn with_fixes_from(mut self, fixes: impl FnOnce(&Problem) -> Vec<String>) -> Failure {
        if let Some(fixes) = self.problem.as_deref().map(fixes).filter(|fixes| !fixes.is_empty()) {
            self.fixes = fixes;
        }
        self
    }

    pub fn with_outcome_unknown(self, is_outcome_unknown: bool) -> Failure {
        Failure { is_outcome_unknown, ..self }
    }

    /// Returns whether the request may have been applied.
    pub fn is_outcome_unknown(&self) -> bool {
        self.is_outcome_unknown
    }

    /// Suggests a command that retries the request with the same idempotency key.
    pub fn with_retry_command(mut self, idempotency_key: &str, command: String) -> Failure {
        self.idempotency_key = Some(idempotency_key.into());
        self.fixes.insert(0, command);
        self
    }

    pub fn is_retryable(&self) -> bool {
        self.exit == UNAVAILABLE
    }

    /// Returns the exit code of this failure for `forge run` without `--each`. That command passes on the exit code of
    /// the user's program, so its own failures become 125, except for usage errors and codes from 123 up.
    pub fn exit_of_run(&self) -> u8 {
        if self.exit == USAGE || self.exit >= OUT_OF_MEMORY { self.exit } else { RUN_FAILED }
    }

    pub fn code(&self) -> &str {
        &self.code
    }

    pub fn detail(&self) -> &str {
        &self.detail
    }

    pub fn fixes(&self) -> &[String] {
        &self.fixes
    }

    /// Prints the failure to stderr, as text or, with `-o json`, as a problem document.
    pub fn print(&self, format: Format) {
        // An empty code marks a silent failure, which only sets the exit code.
        if self.code.is_empty() {
            return;
        }
        let advice = output::join(&self.fixes, "", |fix| format!("; {fix}"));
        systemd::set_status(&format!("{}{advice}", self.detail));
        if format.is_json() {
            return output::styled_at(Level::ERROR, Style::new(), "", &self.to_json().to_string());
        }
        let heading = format!("error[{}]", self.code);
        output::styled_at(Level::ERROR, Style::new().red().bold(), &heading, &format!(": {}", self.detail));
        // The first field error is already in `detail`.
        for error in self.problem.iter().flat_map(|problem| &problem.errors).skip(1) {
            output::err(&format!("  {}: {}", error.pointer, error.detail));
        }
        for fix in &self.fixes {
            output::styled_at(Level::ERROR, Style::new().green(), "  help:", &format!(" {fix}"));
        }
        if self.is_outcome_unknown {
            let advice = if self.idempotency_key.is_some() { "; the command above retries it safely" } else { "" };
            output::err(&format!("  note: the request may have been applied{advice}"));
        }
        if let Some(id) = self.problem.as_ref().and_then(|problem| problem.more.get("request_id")?.as_str()) {
            output::err(&format!("  request ID: {id}    see /docs/errors/{} on the hub", self.code));
        }
    }

    /// Returns the hub's problem document, or one of the same form, with this failure's outcome and fixes.
    fn to_json(&self) -> Value {
        let Failure { code, detail, .. } = self;
        let mut document = match &self.problem {
            Some(problem) => problem.to_value(),
            None => json!({
                "type": format!("/docs/errors/{code}"), "status": null, "code": code, "title": code, "detail": detail,
                "retryable": self.exit == UNAVAILABLE,
            }),
        };
        document["outcome"] = if self.is_outcome_unknown { "unknown" } else { "not_applied" }.into();
        document["suggestions"] = self.fixes.iter().map(|fix| json!(self.suggestion(fix))).collect();
        if let Some(key) = &self.idempotency_key {
            document["idempotency_key"] = key.as_str().into();
        }
        diagnostics::with_options(document)
    }

    /// Converts a fix to a suggestion for JSON output. If the fix came from the hub, the hub's original suggestion is
    /// returned, which includes its wording for other clients.
    fn suggestion(&self, fix: &str) -> Suggestion {
        let mut from_hub = self.problem.iter().flat_map(|problem| &problem.suggestions);
        from_hub.find(|step| step.for_cli() == fix).cloned().unwrap_or_else(|| Suggestion::plain(fix))
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Failure {
        let failure = Failure::new(exit_of(&problem), problem.code.name(), &problem.detail);
        let is_outcome_unknown = problem.code.outcome() == "unknown";
        Failure { fixes: problem.fixes_for_cli(), is_outcome_unknown, problem: Some(Box::new(problem)), ..failure }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let (exit, code) = match error {
            Error::Problem(problem) => return problem.into(),
            Error::Unavailable(failed) => return unavailable(&failed),
            Error::ConnectionLost(_) => (UNAVAILABLE, "connection_lost"),
            Error::InvalidResponse(_) => (OTHER, "invalid_response"),
            Error::DigestMismatch(_) => (OTHER, "digest_mismatch"),
            Error::File { .. } => (OTHER, "file"),
            Error::Config(_) => (USAGE, "usage"),
        };
        Failure::new(exit, code, error.to_string())
    }
}

/// Builds the failure for a request that no node has completed despite retries, with advice for the likely cause.
fn unavailable(failed: &FailedAttempts) -> Failure {
    use Misconfiguration::*;
    let fixes: &[&str] = match failed.misconfiguration().map(|(_, wrong)| wrong) {
        Some(UntrustedCa) => &["pass the cluster's CA with `--ca DIR/ca.pem`, where DIR is a node's data directory"],
        Some(WrongHostName) => &["use an address that the node listens on, or start the node with `--tls-name HOST`"],
        Some(TlsRequired) => &["use https:// in the URL, and pass `--ca DIR/ca.pem`"],
        Some(TlsUnsupported) => &["check the port, or use http:// in the URL"],
        None if failed.is_leaderless() => &[
            "run `forge cluster status` to see which nodes are down, and restart them",
            "if at least half of the nodes are permanently lost, see `forge hub recover --help`",
        ],
        None if failed.problem.is_some() => &[],
        None => &[
            "check that the hub is running, or set FORGE_WAIT_FOR_HUB=1 to wait for it",
            "if the hub has a new address, run `forge context set --url URL`",
            "to use another hub, start one with `forge dev`, or switch with `forge context use NAME`",
        ],
    };
    let code = if failed.is_leaderless() { Code::NoLeader.name() } else { UNREACHABLE };
    let failure = match failed.problem.clone() {
        Some(problem) => Failure::from(problem),
        None => Failure::new(UNAVAILABLE, code, failed.to_string()),
    };
    let failure =
        fixes.iter().copied().fold(failure, Failure::with_fix).with_outcome_unknown(failed.is_outcome_unknown);
    match &failed.idempotency_key {
        Some(key) => failure.with_retry_command(key, retry_command(key)),
        None => failure,
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.code, self.detail)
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
        (Code::Recalled, _) => VERIFICATION,
        (_, 401 | 403) => AUTH,
        (_, 404 | 410) => NOT_FOUND,
        (_, 409 | 412) => CONFLICT,
        (_, 400 | 405 | 413 | 415 | 422) => USAGE,
        (_, 429 | 503 | 504) => UNAVAILABLE,
        _ => OTHER,
    }
}

/// Returns the exit code for a job in a terminal state, or `None` if the job is still active.
pub fn exit_of_state(state: JobState) -> Option<u8> {
    match state {
        JobState::Succeeded => Some(0),
        JobState::Failed => Some(JOB_FAILED),
        JobState::Cancelled => Some(JOB_CANCELLED),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_stable() {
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
            PARTLY_VERIFIED,
            OUT_OF_MEMORY,
            TIMED_OUT,
            RUN_FAILED,
            NOT_STARTED,
            INTERRUPTED,
        ];
        assert_eq!(all, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 123, 124, 125, 127, 130]);
        let exit = |code| Failure::from(Problem::new(code, "x")).exit;
        assert_eq!(exit(Code::NotFound), 5);
        assert_eq!(exit(Code::EnrolmentSpent), 6);
        assert_eq!(exit(Code::InvalidTransition), 7);
        assert_eq!(exit(Code::IdempotencyKeyReuse), 7);
        assert_eq!(exit(Code::NoLeader), 8);
        assert_eq!(exit(Code::UnknownField), 2);
        assert_eq!(exit(Code::Recalled), 9);
        assert_eq!(exit(Code::Internal), 1);
        assert_eq!(
            [JobState::Succeeded, JobState::Failed, JobState::Cancelled, JobState::Running].map(exit_of_state),
            [Some(0), Some(3), Some(4), None]
        );
    }
}
