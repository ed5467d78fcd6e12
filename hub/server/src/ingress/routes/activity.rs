//! Throughput during the last hour.

use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use forge_api::activity::{Activity, Minute};
use forge_event::Permission;

/// Returns per-minute counts of completed shards and jobs for the last hour.
///
/// With `all`, the counts cover the whole cluster, and include spot checks.
#[utoipa::path(get, path = "/v1/activity", operation_id = "getActivity", tag = "jobs", params(("all" = Option<bool>, Query, description = "Cover the whole cluster; requires `cluster:admin` or `audit:read`")),
    responses((status = 200, body = Activity)), security(("key" = ["read-jobs"])))]
pub async fn show(request: ApiRequest) -> ApiResult {
    let all = request.parameter_list_of("all", &["true", "false"])?.is_some_and(|all| all == ["true"]);
    if all {
        request.require(Permission::ObserveCluster)?;
    }
    let project = if all { None } else { Some(request.project()?) };
    let hub = request.hub();
    let minutes = request.rest.activity.of(project, hub.clock().now());
    let data = minutes.into_iter().map(|(at, counts)| Minute {
        at: at.to_string(),
        shards: counts.shards,
        jobs_succeeded: counts.jobs_succeeded,
        jobs_failed: counts.jobs_failed,
        checks: all.then_some(counts.checks),
    });
    let data: Vec<Minute> = data.collect();
    request.respond(|world| Ok(Activity { data: data.clone(), as_of_index: world.head.events })).await
}
