//! Keeps the values of a job's environment variables out of the log, and from everyone but its submitter.

use crate::budget::Meter;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiError;
use crate::ingress::work;
use crate::storage::blobs::{Owner, View};
use forge_adapters::command::variables::{self, HIDDEN, Variables};
use forge_adapters::encoding;
use forge_api::{Code, Problem};
use forge_event::{Digest, JobId, JobSubmitted};
use forge_projections::adapter::Fault;
use forge_projections::jobs::Job;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tokio::runtime::Handle;

/// The fields of a job's spec that hold its environment variables.
#[derive(Default, Deserialize)]
struct Environment {
    env: BTreeMap<String, String>,
    env_values: Option<Digest>,
}

impl Environment {
    fn of(fact: &JobSubmitted) -> Environment {
        if !forge_adapters::has_tasks(&fact.kind) {
            return Environment::default();
        }
        serde_json::from_slice(&fact.spec).unwrap_or_default()
    }
}

/// Moves the values of a validated submission's environment variables into a private blob, and leaves placeholders in
/// its spec.
///
/// # Errors
/// 422 if a value was copied from someone else's job, or any error from the blob store.
pub async fn hide(request: &ApiRequest, fact: &mut JobSubmitted) -> Result<(), ApiError> {
    let Environment { env, .. } = Environment::of(fact);
    if env.is_empty() {
        return Ok(());
    }
    if let Some((name, _)) = env.iter().find(|(_, value)| *value == HIDDEN) {
        let detail = format!("the value of `{name}` is known only to the owner of the original job");
        let problem = Problem::new(Code::InvalidRequest, detail);
        return Err(problem.with_fix("submit a new job with your own value").into());
    }

    let mut spec: Value = serde_json::from_slice(&fact.spec).expect("a checked spec is JSON");
    spec["env"] = env.keys().map(|name| (name.as_str(), HIDDEN)).collect();
    let key = request.key;
    let contents = encoding::encode(&Variables { salt: request.salt(), env });
    let upload = move |view: View<'_>| view.upload(key, None, &mut [Ok(contents.clone())].into_iter());
    spec["env_values"] = json!(with_view(request, fact, upload).await?);

    // Check the changed spec again to get its encoding and its list of input blobs.
    let adapter = request.hub().adapters().adapter(&fact.kind, fact.adapter_version).expect("it has checked the spec");
    let checked = adapter.check_spec(&spec, None).expect("hiding its values leaves a spec valid");
    fact.spec = checked.spec;
    fact.inputs = checked.inputs;
    Ok(())
}

/// Returns a job's environment variables with their real values. Returns `None` unless the caller owns the job and the
/// job still holds a blob of values.
///
/// # Errors
/// Any error from the blob store.
pub async fn reveal(request: &ApiRequest, id: JobId, job: &Job) -> Result<Option<Value>, ApiError> {
    let Environment { env, env_values } = Environment::of(&job.submitted);
    let project = job.project();
    let is_held = |digest| request.hub().read(|world| world.tenants.blobs().is_held_by(project, &digest, id));
    let owner = request.hub().read(|world| world.tenants.user_of(job.by.key));
    if owner != request.user || !env_values.is_some_and(is_held) {
        return Ok(None);
    }
    let read = move |mut view: View<'_>| {
        let mut env = env.clone();
        view.owner = Owner::TasksOf(project, id);
        variables::reveal(&mut env, env_values, &view).map(|()| Some(json!(env)))
    };
    with_view(request, &job.submitted, read).await
}

/// Runs `call` on the blobs of a submission's project, within the node's budget.
async fn with_view<T: Send + 'static>(
    request: &ApiRequest,
    &JobSubmitted { project, .. }: &JobSubmitted,
    call: impl Fn(View<'_>) -> Result<T, Fault> + Send + Sync + 'static,
) -> Result<T, ApiError> {
    let store = request.rest.blobs.clone();
    let runtime = Handle::current();
    let work = move |meter: &Meter| call(View::new(&store, runtime.clone(), meter, project, None));
    Ok(work::run(request, Some(project), work)
        .await?
        .map_err(|fault| super::dependencies::failure("/spec/env", fault))?)
}
