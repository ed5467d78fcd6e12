//! A job's shards and their attempts.

use super::attempts;
use crate::bodies;
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::Problem;
use forge_api::page::{Page, PageParams};
use forge_api::shard::{Shard, ShardState};
use forge_event::{EventIndex, Run, ShardId};

/// Maximum number of shards scanned for one filtered page. A job can have 2³² shards, few of which may match.
const SCAN_MAX: u64 = 20_000;

/// Lists the shards of a job that have been planned so far.
#[utoipa::path(get, path = "/v1/jobs/{id}/shards", operation_id = "listShards", tag = "jobs",
    params(("id" = String, Path), ("state" = Option<String>, Query, description = "Comma-separated states"),
        ("begun" = Option<bool>, Query, description = "Only shards with at least one attempt"), PageParams),
    responses((status = 200, body = Page<Shard>)), security(("key" = ["read-jobs"])))]
pub async fn list(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let paging = PageRequest::parse(&request, &["state", "begun"], Direction::Ascending)?;
    let states = request.parameter_list_of("state", &ShardState::ALL.map(ShardState::name))?;
    let begun = request.parameter_list_of("begun", &["true", "false"])?.is_some_and(|begun| begun == ["true"]);
    let view = request.view().await?.fixed().with_job(&id)?;
    let (job, shard_count, upto) =
        view.find(|w| request.job(w, &id).map(|(id, job)| (id, job.shard_count, EventIndex(w.head.events))))?;
    // Without a filter, one extra shard is enough to tell whether there is a next page.
    let window_length = if states.is_some() || begun { SCAN_MAX } else { paging.limit as u64 + 1 };
    // Page keys are one-based shard numbers, so that "after 0" selects the first page.
    let (first, last) = paging.window(1, shard_count, window_length);
    if first > last {
        let empty: Page<Shard> = Page { data: Vec::new(), next_page_token: None, as_of_index: upto.0 };
        return Ok(view.mark(response::with_log_index(response::json(StatusCode::OK, &empty), upto)));
    }
    let shard_of_key = |key: u64| u32::try_from(key - 1).expect("a job has fewer than 2^32 shards");
    let window = Run { first: shard_of_key(first), last: shard_of_key(last) };
    let history = attempts::read(&request, &view, job, window).await?;

    let page = view.read(|world| {
        let (_, record) = request.job(world, &id)?;
        let running = view.running_shards(job, world);
        let shards = paging.in_order(first..=last).filter_map(|key| {
            let shard = ShardId { job, shard: shard_of_key(key) };
            let shard = bodies::shard(shard, record, world, &running, &history, request.may_see_agents())?;
            let matches_state = states.as_ref().is_none_or(|states| states.contains(&shard.state.name()));
            let matches_begun = !begun || !shard.attempts.is_empty();
            if matches_state && matches_begun { Some((key, shard)) } else { None }
        });
        let mut page = paging.page_of(shards, upto.0);
        let (window_end, has_more) = if paging.descending { (first, first > 1) } else { (last, last < shard_count) };
        // A filter may leave the page short although shards remain. The next page then starts after this window.
        if page.next_page_token.is_none() && has_more {
            page.next_page_token = Some(paging.token(window_end));
        }
        Ok::<_, Problem>(page)
    })?;
    let response =
        response::with_upgrade_warning(response::json(StatusCode::OK, &page), request.hub(), EventIndex(job.0));
    Ok(view.mark(response::with_log_index(response, upto)))
}

/// Returns a shard or task with all its attempts.
#[utoipa::path(get, path = "/v1/shards/{id}", operation_id = "getShard", tag = "jobs", params(("id" = String, Path)),
    responses((status = 200, body = Shard)), security(("key" = ["read-jobs"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let missing = || Problem::not_found(format!("shard {id}"));
    let shard: ShardId = id.parse().map_err(|_| missing())?;
    let view = request.view().await?.fixed().with_job(&shard.job.to_string())?;
    view.find(|world| match request.job(world, &shard.job.to_string()) {
        Ok((_, record)) if u64::from(shard.shard) < record.shard_count => Ok(()),
        _ => Err(missing()),
    })?;
    let history = attempts::read(&request, &view, shard.job, Run { first: shard.shard, last: shard.shard }).await?;
    let shown = view.read(|world| {
        let (_, record) = request.job(world, &shard.job.to_string()).map_err(|_| missing())?;
        let running = view.running_shards(shard.job, world);
        bodies::shard(shard, record, world, &running, &history, request.may_see_agents()).ok_or_else(missing)
    })?;
    let response =
        response::with_upgrade_warning(response::json(StatusCode::OK, &shown), request.hub(), EventIndex(shard.job.0));
    Ok(view.mark(response::with_log_index(response, view.index())))
}
