//! Uploads and downloads of blobs. A broken transfer continues at another node.

use crate::client::Client;
use crate::fail::{Failure, OTHER};
use crate::failed_attempts::problem_of;
use forge_api::{Code, Problem};
use forge_event::Digest;
use reqwest::{Method, Response, StatusCode};
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncSeekExt, AsyncWriteExt};

/// Time for a whole upload, or until a download starts: a node may first have to fetch the blob. The hub has the same limit.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4 * 3600);
/// Time until the next part of a download.
const PART_TIMEOUT: Duration = Duration::from_secs(120);

fn file_failure(file: &Path, error: &std::io::Error) -> Failure {
    Failure::new(OTHER, "file", format!("{}: {error}", file.display()))
}

impl Client {
    /// Uploads a file, and resumes a partial upload; gives the file's length in bytes.
    ///
    /// # Errors
    /// The hub's problem, that no node responds, or that the file cannot be used.
    pub async fn put_blob(&self, digest: &str, file: &Path) -> Result<u64, Failure> {
        let length = tokio::fs::metadata(file).await.map_err(|e| file_failure(file, &e))?.len();
        self.at_any_node(RESPONSE_TIMEOUT, async |_| self.put_rest(digest, file, length).await).await?;
        Ok(length)
    }

    async fn put_rest(&self, digest: &str, file: &Path, length: u64) -> Result<(), Failure> {
        let path = format!("/v1/blobs/{digest}");
        let existing = self.within(RESPONSE_TIMEOUT, self.request_to_current_node(Method::HEAD, &path).send()).await?;
        if existing.status().is_success() {
            return Ok(());
        }
        let offset = existing.headers().get("upload-offset").and_then(|v| v.to_str().ok()?.parse::<u64>().ok());
        let from = offset.filter(|from| *from <= length).unwrap_or(0);
        let mut open = tokio::fs::File::open(file).await.map_err(|e| file_failure(file, &e))?;
        open.seek(std::io::SeekFrom::Start(from)).await.map_err(|e| file_failure(file, &e))?;
        let request = self
            .request_to_current_node(Method::PUT, &path)
            .header("content-type", "application/octet-stream")
            .header("content-length", length - from)
            .header("upload-offset", from)
            .body(open);
        let response = self.within(RESPONSE_TIMEOUT, request.send()).await?;
        checked(response).await.map(drop)
    }

    /// Downloads a blob into a file and checks its digest; gives its length in bytes.
    ///
    /// # Errors
    /// The hub's problem, that no node responds, or that the file cannot be used.
    pub async fn get_blob(&self, digest: &Digest, file: &Path) -> Result<u64, Failure> {
        let partial = file.with_extension("part");
        let (mut hasher, mut at) = (blake3::Hasher::new(), 0u64);
        let mut out = tokio::fs::File::create(&partial).await.map_err(|e| file_failure(&partial, &e))?;
        let received = self.at_any_node(RESPONSE_TIMEOUT, async |failed_count| {
            let before = at;
            let received = self.get_rest(digest, &mut out, &mut hasher, &mut at).await;
            if at > before {
                *failed_count = 0;
            }
            received
        });
        if let Err(failure) = received.await {
            drop(tokio::fs::remove_file(&partial).await);
            return Err(failure);
        }
        out.sync_all().await.map_err(|e| file_failure(&partial, &e))?;
        if hasher.finalize().as_bytes() != &digest.0 {
            drop(tokio::fs::remove_file(&partial).await);
            return Err(Failure::new(OTHER, "digest-mismatch", "the downloaded bytes do not have the blob's digest"));
        }
        tokio::fs::rename(&partial, file).await.map_err(|e| file_failure(file, &e))?;
        Ok(at)
    }

    async fn get_rest(
        &self,
        digest: &Digest,
        out: &mut tokio::fs::File,
        hasher: &mut blake3::Hasher,
        at: &mut u64,
    ) -> Result<(), Failure> {
        let mut request = self.request_to_current_node(Method::GET, &format!("/v1/blobs/{digest}"));
        if *at > 0 {
            request = request.header("range", format!("bytes={at}-"));
        }
        let response = self.within(RESPONSE_TIMEOUT, request.send()).await?;
        if response.status() == StatusCode::RANGE_NOT_SATISFIABLE {
            // The last attempt broke at the end of the blob.
            return Ok(());
        }
        let mut response = checked(response).await?;
        while let Some(chunk) = self.within(PART_TIMEOUT, response.chunk()).await? {
            hasher.update(&chunk);
            out.write_all(&chunk).await.map_err(|e| Failure::new(OTHER, "file", e.to_string()))?;
            *at += chunk.len() as u64;
        }
        Ok(())
    }

    /// Length of a blob; `None` if the project does not have it. Units: bytes.
    ///
    /// # Errors
    /// The hub's problem, or that no node responds.
    pub async fn stat_blob(&self, digest: &str) -> Result<Option<u64>, Failure> {
        let path = format!("/v1/blobs/{digest}");
        self.at_any_node(RESPONSE_TIMEOUT, async |_| {
            let response =
                self.within(RESPONSE_TIMEOUT, self.request_to_current_node(Method::HEAD, &path).send()).await?;
            match response.status() {
                StatusCode::NOT_FOUND => Ok(None),
                status if status.is_success() => {
                    Ok(response.headers().get("content-length").and_then(|v| v.to_str().ok()?.parse().ok()))
                }
                // The response to HEAD has no body that could say more.
                StatusCode::SERVICE_UNAVAILABLE => {
                    Err(Problem::new(Code::BlobStoreUnavailable, "the nodes that may have the blob do not answer")
                        .into())
                }
                status => Err(Problem::new(Code::Internal, format!("the hub responded with {status}")).into()),
            }
        })
        .await
    }
}

/// The response if it is a success, else the hub's problem.
async fn checked(response: Response) -> Result<Response, Failure> {
    if response.status().is_success() { Ok(response) } else { Err(problem_of(response).await.into()) }
}
