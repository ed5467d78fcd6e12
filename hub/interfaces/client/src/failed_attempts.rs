//! Collects the failed attempts of one request, and summarizes them as a single error.

use forge_api::{Code, Problem};
use std::collections::BTreeMap;
use std::fmt;

/// The cause recorded for a node that has not responded yet.
pub const TIMEOUT_CAUSE: &str = "timed out";

/// The errors from all attempts at a request that has not succeeded.
#[derive(Debug, Default)]
pub struct FailedAttempts {
    /// The most informative error response that any node has sent so far.
    pub problem: Option<Problem>,
    /// The latest connection error of each unresponsive node, by URL.
    pub no_response: BTreeMap<String, String>,
    /// Whether the hub may have applied the request, although the client got no confirmation.
    pub is_outcome_unknown: bool,
    /// The client's idempotency key, if it makes repeating a write with an unknown outcome safe.
    pub idempotency_key: Option<String>,
}

/// Returns whether a `no_leader` problem says that the cluster has a leader, which only this node cannot reach.
pub(crate) fn names_leader(problem: &Problem) -> bool {
    problem.more.contains_key("leader")
}

impl FailedAttempts {
    /// Records an error response, which replaces the previous one unless that is more informative.
    pub(crate) fn add_problem(&mut self, problem: Problem) {
        // A problem with the request is more useful than a missing leader, which is more useful than one node's state.
        let rank = |problem: &Problem| match problem.code {
            Code::Draining | Code::ReplicaBehind => 0,
            Code::NoLeader => 1,
            _ => 2,
        };
        self.is_outcome_unknown |= problem.code.outcome() == "unknown";
        if self.problem.as_ref().is_none_or(|previous| rank(&problem) >= rank(previous)) {
            self.problem = Some(problem);
        }
    }

    pub(crate) fn add_no_response(&mut self, url: &str, cause: String, may_have_applied: bool) {
        self.is_outcome_unknown |= may_have_applied;
        self.no_response.insert(url.to_owned(), cause);
    }

    /// Returns whether every node failed because of a misconfigured URL or certificate, so retrying is pointless.
    pub(crate) fn is_permanent(&self) -> bool {
        self.problem.is_none()
            && !self.no_response.is_empty()
            && self.no_response.values().all(|cause| Misconfiguration::of(cause).is_some())
    }

    /// Describes why there is no response yet, or returns `None` if no node has failed. `pending` is the number of
    /// attempts still in flight.
    pub(crate) fn summary(&self, node_count: usize, pending: usize) -> Option<String> {
        // `no_response` also lists the attempts in flight, which have not failed yet.
        let unreachable_count = self.no_response.len().saturating_sub(pending);
        // If most nodes but not all are unreachable, the rest have no leader, even if they have not said so yet.
        let is_quorum_lost = unreachable_count < node_count && unreachable_count * 2 > node_count;
        let mut parts = Vec::new();
        match &self.problem {
            Some(problem) if problem.code != Code::NoLeader || names_leader(problem) => {
                parts.push(problem.detail.clone())
            }
            None if !is_quorum_lost => {}
            _ => parts.push("no leader".to_owned()),
        }
        if unreachable_count > 0 {
            parts.push(format!("{unreachable_count} of {node_count} nodes unreachable"));
        }
        if parts.is_empty() { None } else { Some(parts.join(": ")) }
    }

    /// Returns a node whose URL or certificate is wrong, and the mistake. Returns `None` if there is no such node, or
    /// if any node has sent an error response.
    pub fn misconfiguration(&self) -> Option<(&str, Misconfiguration)> {
        if self.problem.is_some() {
            return None;
        }
        self.no_response.iter().find_map(|(url, cause)| Some((&**url, Misconfiguration::of(cause)?)))
    }

    /// Returns whether the cluster seems to have no leader: either a node has reported that, or most nodes are down and
    /// the rest have timed out.
    pub fn is_leaderless(&self) -> bool {
        match &self.problem {
            Some(problem) => problem.code == Code::NoLeader && !names_leader(problem),
            None if self.misconfiguration().is_some() => false,
            None => {
                // `no_response` lists both the nodes that timed out and those that are down.
                let silent_count = self.timed_out_count();
                silent_count > 0 && 2 * silent_count < self.no_response.len()
            }
        }
    }

    /// Lists why each unresponsive node has not responded.
    pub(crate) fn causes(&self) -> String {
        self.no_response.iter().map(|(url, cause)| format!("{url}: {cause}")).collect::<Vec<_>>().join("; ")
    }

    fn timed_out_count(&self) -> usize {
        self.no_response.values().filter(|cause| *cause == TIMEOUT_CAUSE).count()
    }
}

impl fmt::Display for FailedAttempts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let causes = self.causes();
        match (&self.problem, self.misconfiguration()) {
            (Some(problem), _) => problem.fmt(f),
            (_, Some((url, why))) => write!(f, "cannot connect to {url}: {why}"),
            _ if self.is_leaderless() => {
                write!(
                    f,
                    "{} ({causes})",
                    self.summary(self.no_response.len(), self.timed_out_count()).unwrap_or_default()
                )
            }
            _ => write!(f, "could not reach the hub: {causes}"),
        }
    }
}

/// A mistake in a URL or certificate, which no retry will fix.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Misconfiguration {
    #[error("the server certificate is not signed by a trusted CA")]
    UntrustedCa,
    #[error("the server certificate is not valid for this host name")]
    WrongHostName,
    #[error("the server requires TLS")]
    TlsRequired,
    #[error("the server does not use TLS")]
    TlsUnsupported,
}

impl Misconfiguration {
    /// Recognises a misconfiguration by its error message, which is the only way in which `reqwest` exposes it.
    fn of(cause: &str) -> Option<Misconfiguration> {
        let patterns = [
            ("UnknownIssuer", Self::UntrustedCa),
            ("certificate not valid for name", Self::WrongHostName),
            ("invalid HTTP version parsed", Self::TlsRequired),
            ("InvalidContentType", Self::TlsUnsupported),
        ];
        patterns.into_iter().find(|(pattern, _)| cause.contains(pattern)).map(|(_, found)| found)
    }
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
        assert!(failed.is_leaderless(), "{failed}");
    }

    #[test]
    fn timeout_with_majority_down_is_reported_as_no_leader() {
        let is_leaderless = |causes: &[&str]| {
            let mut failed = FailedAttempts::default();
            for (at, cause) in causes.iter().enumerate() {
                failed.add_no_response(&format!("https://n{at}"), (*cause).into(), false);
            }
            failed.is_leaderless()
        };
        assert!(is_leaderless(&["connection refused", TIMEOUT_CAUSE, "connection refused"]));
        assert!(!is_leaderless(&["connection refused", TIMEOUT_CAUSE, TIMEOUT_CAUSE]));
        assert!(!is_leaderless(&["connection refused"; 3]));
    }
}
