//! CSV export of the job list.

use super::jobs::Params;
use crate::api::with_query;
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Query;
use forge_api::csv::{JOB_HEADING, job_row};
use forge_api::job::Job;
use forge_api::page;

/// The export is truncated after this many rows.
const ROWS_MAX: usize = 20_000;

/// Exports the jobs that match the filters.
pub async fn show(session: Session, Query(params): Query<Params>) -> PageResult {
    let period = params.period(&session.clock);
    let mut token = String::new();
    let mut text = String::from(JOB_HEADING);
    let mut count = 0;
    while count < ROWS_MAX {
        let filters = params.filters(&period).into_iter().chain([("limit", "500"), ("page_token", &*token)]);
        let jobs: page::Page<Job> = session.api.get(with_query("/v1/jobs", filters)).await?;
        text.extend(jobs.data.iter().map(job_row));
        count += jobs.data.len();
        match jobs.next_page_token {
            Some(next) => token = next,
            None => break,
        }
    }
    Ok(super::files::csv("jobs.csv", text.into()))
}
