//! Why a call has failed.

use crate::failed_attempts::FailedAttempts;
use forge_api::{Code, Problem};
use forge_event::Digest;
use std::path::{Path, PathBuf};

/// Timeout for reading the body of an error response, which is only a few packets long.
const PROBLEM_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(15);

/// The result of a call.
pub type Result<T> = std::result::Result<T, Error>;

/// Why a call has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The hub responded with an error.
    #[error(transparent)]
    Problem(Problem),
    /// No node gave a definitive response in time.
    #[error("{0}")]
    Unavailable(Box<FailedAttempts>),
    /// A streaming response broke off.
    #[error("connection lost: {0}")]
    ConnectionLost(String),
    #[error("invalid response from the hub: {0}")]
    InvalidResponse(String),
    #[error("checksum mismatch in download of {0}")]
    DigestMismatch(Digest),
    /// A local file could not be read or written.
    #[error("{}: {error}", path.display())]
    File { path: PathBuf, error: std::io::Error },
    /// A URL or the CA is invalid.
    #[error("{0}")]
    Config(String),
}

impl Error {
    pub(crate) fn file(path: &Path) -> impl Fn(std::io::Error) -> Error + Copy {
        move |error| Error::File { path: path.into(), error }
    }
}

/// Reads the problem document of an error response. A response without one probably did not come from a hub.
pub(crate) async fn problem_of(response: reqwest::Response) -> Problem {
    let status = response.status().as_u16();
    let bytes = tokio::time::timeout(PROBLEM_TIMEOUT, response.bytes())
        .await
        .ok()
        .and_then(|read| read.ok())
        .unwrap_or_default();
    let body: Option<serde_json::Value> = serde_json::from_slice(&bytes).ok();
    body.as_ref().and_then(Problem::from_value).unwrap_or_else(|| {
        let (code, advice) = match status {
            413 => (Code::PayloadTooLarge, "raise the proxy's limit on request bodies"),
            502 | 504 => (Code::OutcomeUnknown, "check that the proxy can reach the hub"),
            503 => (Code::NoLeader, "check that the URL points to a hub"),
            _ => (Code::Internal, "check that the URL points to a hub"),
        };
        let detail = format!("unexpected HTTP {status} response; {advice}");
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
