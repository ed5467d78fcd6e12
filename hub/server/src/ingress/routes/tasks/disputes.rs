//! Reports on tasks that were run more than once for verification, and gave different results.

use super::open;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use crate::records::tasks::disputes;
use axum::extract::Path;
use forge_api::dispute::Disputes;

/// Lists the tasks that gave different results when they were run again for verification, and says what differed.
#[utoipa::path(get, path = "/v1/jobs/{id}/disputes", operation_id = "listDisputes", tag = "tasks",
    params(("id" = String, Path)), responses((status = 200, body = Disputes)), security(("key" = ["read-jobs"])))]
pub async fn list(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let (view, table) = open(&request, &id).await?;
    let found = table.query(&request, disputes::list).await?;
    Ok(view.json(table.index, &found))
}
