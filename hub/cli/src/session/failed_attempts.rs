//! Collects the failed attempts of one request, and summarizes them as a single error.

use crate::terminal::fail::{Failure, UNAVAILABLE};
use forge_api::{Code, Problem};
use reqwest::Response;
use serde_json::Value;
use std::collections::BTreeMap;

/// The cause recorded for a node that has not responded yet.
pub const TIMEOUT_CAUSE: &str = "timed out";

#[derive(Default)]
pub struct FailedAttempts {
    /// The most informative problem so far.
    pub problem: Option<Problem>,
    /// The latest connection error of each unresponsive node, by URL.
    pub no_response: BTreeMap<String, String>,
    /// Whether any attempt may have been applied.
    unknown: bool,
}

impl FailedAttempts {
    pub fn add_problem(&mut self, problem: Problem) {
        // A problem with the request is more useful than a missing leader, which is more useful than one node's state.
        let rank = |problem: &Problem| match problem.code {
            Code::Draining | Code::ReplicaBehind => 0,
            Code::NoLeader => 1,
            _ => 2,
        };
        self.unknown |= problem.code.outcome() == "unknown";
        if self.problem.as_ref().is_none_or(|before| rank(&problem) >= rank(before)) {
            self.problem = Some(problem);
        }
    }

    pub fn add_no_response(&mut self, url: &str, cause: String, unknown: bool) {
        self.unknown |= unknown;
        self.no_response.insert(url.to_owned(), cause);
    }

    /// Returns whether every node failed because of a misconfigured URL or certificate, so retrying is pointless.
    pub fn is_permanent(&self) -> bool {
        self.problem.is_none()
            && !self.no_response.is_empty()
            && self.no_response.values().all(|cause| misconfiguration(cause).is_some())
    }

    /// Describes why there is no response yet, or returns `None` if no node has failed. `pending` is the number of
    /// attempts still in flight.
    pub fn summary(&self, nodes: usize, pending: usize) -> Option<String> {
        let missing = self.no_response.len().saturating_sub(pending);
        // The remaining nodes cannot form a quorum, even if they have not reported that yet.
        let no_majority = missing < nodes && missing * 2 > nodes;
        let missing = (missing > 0).then(|| format!("{missing} of {nodes} nodes unreachable"));
        let problem = match &self.problem {
            Some(problem) if problem.code != Code::NoLeader => Some(problem.detail.clone()),
            Some(_) => Some("no leader".to_owned()),
            None => no_majority.then(|| "no leader".to_owned()),
        };
        match (problem, missing) {
            (Some(problem), Some(missing)) => Some(format!("{problem}: {missing}")),
            (problem, missing) => problem.or(missing),
        }
    }

    /// Builds the final error. `context` is the name of the context that was used.
    pub fn into_failure(self, context: &str) -> Failure {
        let wrong = self.no_response.iter().find_map(|(url, cause)| Some((url, misconfiguration(cause)?)));
        let each =
            || self.no_response.iter().map(|(url, cause)| format!("{url}: {cause}")).collect::<Vec<_>>().join("; ");
        let timed_out = self.no_response.values().filter(|cause| *cause == TIMEOUT_CAUSE).count();
        let failure = match (self.problem.clone(), wrong) {
            (Some(problem), _) => problem.into(),
            (None, Some((url, (why, fix)))) => {
                Failure::new(UNAVAILABLE, "unreachable", format!("cannot connect to {url}: {why}")).with_fix(fix)
            }
            // Most nodes are down, and the rest timed out before they could report that there is no leader.
            (None, None) if timed_out > 0 && timed_out * 2 < self.no_response.len() => {
                let why = self.summary(self.no_response.len(), timed_out).unwrap_or_default();
                Failure::new(UNAVAILABLE, Code::NoLeader.name(), format!("{why} ({})", each()))
            }
            (None, None) => {
                let each = if self.no_response.is_empty() { TIMEOUT_CAUSE.into() } else { each() };
                let detail = format!("could not reach the hub (context \"{context}\"): {each}");
                Failure::new(UNAVAILABLE, "unreachable", detail)
                    .with_fix("start a local hub with `forge dev`, or switch hubs with `forge context use NAME`")
            }
        };
        let failure = match failure.code() == Code::NoLeader.name() {
            true => failure
                .with_fix("run `forge cluster status` to see which nodes are down, and restart them")
                .with_fix("if a majority of nodes is permanently lost, see `forge hub recover --help`"),
            false => failure,
        };
        if self.unknown { failure.with_outcome_unknown(true) } else { failure }
    }
}

/// Returns an explanation and a fix if `cause` points to a misconfigured URL or certificate.
///
/// `reqwest` exposes these cases only through its error messages.
fn misconfiguration(cause: &str) -> Option<(&'static str, &'static str)> {
    let known = [
        (
            "UnknownIssuer",
            "the server certificate is not signed by a trusted CA",
            "pass the cluster's CA with `--ca DIR/ca.pem`, where DIR is a node's data directory",
        ),
        (
            "certificate not valid for name",
            "the server certificate is not valid for this host name",
            "use an address that the node listens on, or start the node with `--tls-name HOST`",
        ),
        (
            "invalid HTTP version parsed",
            "the server requires TLS",
            "use https:// in the URL, and pass `--ca DIR/ca.pem`",
        ),
        ("InvalidContentType", "the server does not use TLS", "check the port, or use http:// in the URL"),
    ];
    known.into_iter().find(|(pattern, ..)| cause.contains(pattern)).map(|(_, why, fix)| (why, fix))
}

/// Reads the problem document of an error response. A response without one probably did not come from a hub.
pub async fn problem_of(response: Response) -> Problem {
    let status = response.status().as_u16();
    let bytes = response.bytes().await.unwrap_or_default();
    let body: Option<Value> = serde_json::from_slice(&bytes).ok();
    body.as_ref().and_then(Problem::from_value).unwrap_or_else(|| {
        let code = if status == 503 { Code::NoLeader } else { Code::Internal };
        let detail = format!("unexpected HTTP {status} response; check that the URL points to a hub");
        let mut problem = Problem::new(code, detail);
        problem.status = status;
        problem
    })
}

/// Returns the root cause of an error, such as `connection refused`.
pub fn cause_of(error: &reqwest::Error) -> String {
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
    causes.last().map(ToString::to_string).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_leader_takes_precedence_over_unreachable_nodes() {
        let mut failed = FailedAttempts::default();
        failed.add_no_response("https://a", "connection refused".into(), false);
        assert_eq!(failed.summary(3, 0).as_deref(), Some("1 of 3 nodes unreachable"));
        failed.add_problem(Problem::new(Code::NoLeader, "no leader is known"));
        failed.add_no_response("https://b", "connection refused".into(), false);
        failed.add_no_response("https://c", TIMEOUT_CAUSE.into(), false);
        assert_eq!(failed.summary(3, 1).as_deref(), Some("no leader: 2 of 3 nodes unreachable"));
        assert_eq!(failed.into_failure("x").code(), "no-leader");
    }

    #[test]
    fn timeout_with_majority_down_is_reported_as_no_leader() {
        let of = |causes: &[&str]| {
            let mut failed = FailedAttempts::default();
            for (at, cause) in causes.iter().enumerate() {
                failed.add_no_response(&format!("https://n{at}"), (*cause).into(), false);
            }
            failed.into_failure("x").code().to_owned()
        };
        assert_eq!(of(&["connection refused", TIMEOUT_CAUSE, "connection refused"]), "no-leader");
        assert_eq!(of(&["connection refused", TIMEOUT_CAUSE, TIMEOUT_CAUSE]), "unreachable");
        assert_eq!(of(&["connection refused"; 3]), "unreachable");
    }
}
