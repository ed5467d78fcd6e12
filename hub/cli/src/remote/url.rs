//! Inputs that are named by a URL.

use super::bucket::{self, Bucket};
use super::{IDLE_TIMEOUT, RemoteFile, unreadable};
use crate::terminal::fail::Failure;
use futures::TryStreamExt;
use reqwest::{Client, Error, header};
use std::sync::LazyLock;

static CLIENT: LazyLock<reqwest::Result<Client>> = LazyLock::new(|| {
    let name = concat!("forge/", env!("CARGO_PKG_VERSION"));
    Client::builder().user_agent(name).referer(false).connect_timeout(IDLE_TIMEOUT).read_timeout(IDLE_TIMEOUT).build()
});

pub fn is_url(text: &str) -> bool {
    text.split_once("://").is_some_and(|(scheme, _)| scheme.chars().all(|c| c.is_ascii_alphanumeric()))
}

/// Returns `HOST/PATH`, without the user and the query, which may be credentials.
pub fn location(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    // An S3 URL has no query, so `?` and `#` are part of its key.
    let rest = if url.starts_with(bucket::SCHEME) { rest } else { rest.split(['?', '#']).next().unwrap_or_default() };
    let authority = rest.split('/').next().unwrap_or_default();
    match authority.rfind('@') {
        Some(user_end) => &rest[user_end + 1..],
        None => rest,
    }
}

/// Rejects a URL that [`files`] cannot read.
pub fn check(url: &str) -> Result<(), Failure> {
    let scheme = url.split("://").next().unwrap_or_default();
    match scheme {
        "s3" => Ok(()),
        "http" | "https" if location(url).contains('/') && !location(url).ends_with('/') => Ok(()),
        "http" | "https" => {
            Err(Failure::usage(format!("{} does not name a file", location(url)))
                .with_fix("give each file its own URL"))
        }
        _ => Err(Failure::usage(format!("unsupported URL scheme `{scheme}`; expected https, http or s3"))),
    }
}

/// Returns the file that a URL names, or all objects below an S3 prefix. Each comes with its path relative to the URL,
/// which is empty if the URL names the file itself.
pub async fn files(url: &str) -> Result<Vec<(String, RemoteFile)>, Failure> {
    if url.starts_with(bucket::SCHEME) {
        return Bucket::open(url)?.files().await;
    }
    // The HEAD request only supplies a version for caching. Its failure is ignored, because a presigned URL allows only
    // GET. If the URL is really broken, the download reports that.
    let head = client(url)?.head(url).send().await.and_then(reqwest::Response::error_for_status).ok();
    let version = head.and_then(|head| {
        // A weak ETag does not promise the same bytes.
        let tag = head.headers().get(header::ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/"))?;
        Some(format!("{url} {} {tag:?}", location(head.url().as_str())))
    });
    Ok(vec![(String::new(), web_file(url, location(url), version)?)])
}

/// Returns a file on a web server without sending a request. `name` is for messages.
pub fn web_file(url: &str, name: &str, version: Option<String>) -> Result<RemoteFile, Failure> {
    let client = client(url)?;
    let url = url.to_owned();
    Ok(RemoteFile::new(name.into(), version, async move || {
        let response = client.get(url).send().await.and_then(reqwest::Response::error_for_status);
        Ok(response.map_err(Error::without_url)?.bytes_stream().map_err(Error::without_url))
    }))
}

fn client(url: &str) -> Result<&'static Client, Failure> {
    CLIENT.as_ref().map_err(|error| unreadable(location(url), error))
}
