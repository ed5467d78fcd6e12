//! REST handlers, one file per resource, and the route table.

mod activity;
mod agents;
mod archive;
mod audit;
mod backup;
pub(super) mod blob_download;
mod blob_upload;
mod blob_usage;
mod blobs;
mod books;
mod cluster;
mod convergence;
pub(super) mod docs;
mod enrolments;
mod events;
mod explain;
mod group_changes;
mod groups;
mod health;
mod job_changes;
mod job_deletion;
mod job_list;
mod jobs;
mod keys;
mod ledger;
mod log;
mod payouts;
mod pools;
mod prices;
mod project_consent;
mod project_retention;
mod projects;
mod providers;
mod pruning;
mod receipts;
mod result;
mod retention;
mod scheduling;
mod shards;
mod statements;
mod task_log;
mod tasks;
mod usage;
mod users;
mod verification;
mod worker_groups;

use crate::ingress::description;
use crate::ingress::state::RestState;
use forge_api::problem::ProblemBody;
use serde_json::Value;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::openapi::{InfoBuilder, OpenApiBuilder};
use utoipa::{PartialSchema, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

/// The OpenAPI description, including the internal operations. `hub/interfaces/openapi.json` is its checked-in copy.
pub fn openapi() -> Value {
    description::complete(&routes().split_for_parts().1)
}

pub(super) fn routes() -> OpenApiRouter<RestState> {
    let info = InfoBuilder::new().title("Forge Hub").version("1");
    let mut description = OpenApiBuilder::new().info(info.build()).build();
    let scheme = HttpBuilder::new().scheme(HttpAuthScheme::Bearer).description(Some("An API key: `fk_…`"));
    let components = description.components.get_or_insert_with(Default::default);
    components.add_security_scheme("key", SecurityScheme::Http(scheme.build()));
    let mut schemas = vec![(ProblemBody::name().into(), ProblemBody::schema())];
    ProblemBody::schemas(&mut schemas);
    components.schemas.extend(schemas);
    OpenApiRouter::with_openapi(description)
        .routes(routes!(jobs::plan))
        .routes(routes!(jobs::submit, job_list::list))
        .routes(routes!(job_list::summary))
        .routes(routes!(groups::show, group_changes::delete))
        .routes(routes!(group_changes::cancel))
        .routes(routes!(activity::show))
        .routes(routes!(jobs::show, job_changes::change, job_deletion::delete))
        .routes(routes!(job_changes::cancel))
        .routes(routes!(job_changes::close))
        .routes(routes!(job_changes::keep_alive))
        .routes(routes!(tasks::changes::cancel))
        .routes(routes!(job_changes::pause))
        .routes(routes!(job_changes::resume))
        .routes(routes!(job_changes::retry))
        .routes(routes!(tasks::disputes::list))
        .routes(routes!(jobs::watch))
        .routes(routes!(result::show))
        .routes(routes!(archive::download))
        .routes(routes!(receipts::of_job))
        .routes(routes!(audit::of_job))
        .routes(routes!(convergence::show))
        .routes(routes!(events::all))
        .routes(routes!(tasks::list, tasks::additions::add))
        .routes(routes!(tasks::summary))
        .routes(routes!(tasks::show))
        .routes(routes!(tasks::invocation::show))
        .routes(routes!(tasks::invocation::inputs))
        .routes(routes!(tasks::files::download))
        .routes(routes!(tasks::files::download_all))
        .routes(routes!(tasks::files::changes))
        .routes(routes!(tasks::files::inputs))
        .routes(routes!(tasks::files::input))
        .routes(routes!(tasks::values))
        .routes(routes!(task_log::show))
        .routes(routes!(worker_groups::retire))
        .routes(routes!(shards::list))
        .routes(routes!(shards::show))
        .routes(routes!(explain::job))
        .routes(routes!(explain::shard))
        .routes(routes!(explain::attempt))
        .routes(routes!(explain::agent))
        .routes(routes!(agents::tasks))
        .routes(routes!(usage::show))
        .routes(routes!(projects::create, projects::list))
        .routes(routes!(projects::show, projects::change, projects::delete))
        .routes(routes!(project_retention::show, project_retention::set))
        .routes(routes!(project_consent::allow, project_consent::disallow))
        .routes(routes!(project_consent::open, project_consent::close))
        .routes(routes!(projects::issue))
        .routes(routes!(projects::revoke))
        .routes(routes!(projects::quota, projects::set_quota))
        .routes(routes!(keys::create, keys::list))
        .routes(routes!(keys::show, keys::revoke))
        .routes(routes!(keys::approve))
        .routes(routes!(keys::invite))
        .routes(routes!(keys::accept))
        .routes(routes!(users::list))
        .routes(routes!(users::allow, users::disallow))
        .routes(routes!(users::show, users::change, users::remove))
        .routes(routes!(providers::create, providers::list))
        .routes(routes!(providers::show))
        .routes(routes!(books::earnings))
        .routes(routes!(books::held))
        .routes(routes!(receipts::of_provider))
        .routes(routes!(payouts::request))
        .routes(routes!(payouts::list))
        .routes(routes!(payouts::confirm))
        .routes(routes!(payouts::reject))
        .routes(routes!(agents::list))
        .routes(routes!(agents::summary))
        .routes(routes!(agents::show))
        .routes(routes!(agents::enrol, enrolments::list))
        .routes(routes!(enrolments::revoke))
        .routes(routes!(pools::list))
        .routes(routes!(pools::poll))
        .routes(routes!(agents::drain))
        .routes(routes!(agents::undrain))
        .routes(routes!(agents::retire))
        .routes(routes!(agents::quarantine))
        .routes(routes!(agents::release))
        .routes(routes!(agents::remove))
        .routes(routes!(agents::settle))
        .routes(routes!(agents::clear))
        .routes(routes!(users::claim))
        .routes(routes!(verification::show, verification::change))
        .routes(routes!(blobs::exists))
        .routes(routes!(blobs::sign))
        .routes(routes!(blob_usage::show))
        .routes(routes!(blob_upload::create, blobs::list))
        .routes(routes!(blob_upload::put, blob_download::get, blobs::delete))
        .routes(routes!(blob_download::block_hashes))
        .routes(routes!(ledger::accounts))
        .routes(routes!(books::spending))
        .routes(routes!(prices::show, prices::change))
        .routes(routes!(statements::statement))
        .routes(routes!(cluster::show))
        .routes(routes!(cluster::summary))
        .routes(routes!(cluster::invite))
        .routes(routes!(cluster::list_tokens))
        .routes(routes!(cluster::revoke_token))
        .routes(routes!(cluster::remove))
        .routes(routes!(cluster::transfer))
        .routes(routes!(cluster::start_upgrade))
        .routes(routes!(retention::show, retention::change))
        .routes(routes!(scheduling::show, scheduling::set))
        .routes(routes!(backup::stream))
        .routes(routes!(backup::object))
        .routes(routes!(log::digest))
        .routes(routes!(log::read))
        .routes(routes!(log::export))
        .routes(routes!(pruning::show, pruning::prune))
        .routes(routes!(health::livez))
        .routes(routes!(health::readyz))
        .routes(routes!(health::metrics))
        .routes(routes!(health::version))
        .routes(routes!(docs::error))
}
