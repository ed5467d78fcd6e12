//! CSV export of the job list, and of any other list.

use super::jobs::Params;
use crate::api::{Api, with_query};
use crate::security::PageResult;
use crate::session::Session;
use axum::body::Body;
use axum::extract::Query;
use forge_api::Problem;
use forge_api::csv::{JOB_HEADING, job_row};
use forge_api::job::Job;
use forge_api::page::Page;
use futures::{StreamExt, TryStreamExt, stream};
use serde::de::DeserializeOwned;
use std::io;

pub const PAGE_SIZE: &str = "500";

/// Exports the jobs that match the filters.
pub async fn show(session: Session, Query(params): Query<Params>) -> PageResult {
    let period = params.period(&session.clock);
    let path = with_query("/v1/jobs", params.filters(&period).into_iter().chain([("limit", PAGE_SIZE)]));
    let rows = |jobs: Vec<Job>| jobs.iter().map(job_row).collect::<String>();
    let body = of_list(session.api, path, JOB_HEADING.into(), rows).await?;
    Ok(super::files::csv("jobs.csv", body))
}

/// Streams every page of the API list at `path` as CSV: first `heading`, then the text that `rows` makes of each page.
/// `path` must already have a query string. If a later page fails, the download is aborted.
pub async fn of_list<T: DeserializeOwned + Send + 'static>(
    api: Api,
    path: String,
    heading: String,
    rows: impl Fn(Vec<T>) -> String + Send + 'static,
) -> Result<Body, Problem> {
    // Fetch the first page before streaming, so that an invalid filter gets an error page and not a broken download.
    let first: Page<T> = api.get(&path).await?;
    let rest = stream::try_unfold((api, path, first.next_page_token), |(mut api, path, token)| async move {
        let Some(token) = token else { return Ok(None) };
        api.renew_deadline();
        let page: Page<T> = api.get(format!("{path}&page_token={token}")).await?;
        Ok::<_, Problem>(Some((page.data, (api, path, page.next_page_token))))
    });
    let pages = stream::iter([Ok(first.data)]).chain(rest);
    let text = stream::iter([Ok(heading)]).chain(pages.map_ok(rows));
    Ok(Body::from_stream(text.map_err(|problem: Problem| io::Error::other(problem.detail))))
}
