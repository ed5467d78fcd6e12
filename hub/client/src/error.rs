//! Why a call has failed.

use crate::failed_attempts::FailedAttempts;
use forge_api::{Code, Problem};
use forge_event::Digest;
use std::path::{Path, PathBuf};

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
    let bytes = response.bytes().await.unwrap_or_default();
    let body: Option<serde_json::Value> = serde_json::from_slice(&bytes).ok();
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
