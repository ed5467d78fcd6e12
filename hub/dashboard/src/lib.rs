//! The dashboard: web pages that show what the REST API answers.
//!
//! Every page asks the REST API of its own node, with the API key of the person who is logged in. So a page can show and do
//! exactly what that key can.

mod api;
mod assets;
mod cache;
mod charts;
mod clock;
mod components;
mod layout;
mod live;
mod login;
mod pages;
mod security;
mod session;
mod spec_form;
mod time_travel;

pub use login::LoginLinks;
pub use security::problem_page;

use axum::Router;
use axum::http::Extensions;
use axum::routing::{get, post};
use cache::ResponseCache;
use forge_event::{EventIndex, Timestamp};
use live::Throttle;
use std::ops::Deref;
use std::sync::Arc;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

/// Arrays that pages hold in memory at once.
const ARRAYS_MAX: usize = 2;

/// What the pages need from the node that serves them.
pub struct Node {
    /// The REST API, without the limits and the audit trail that the node applies to the pages themselves.
    pub api: Router,
    /// Copies what the node keeps about the request for a page to a request that the page makes.
    pub copy_context: fn(&Extensions, &mut Extensions),
    /// Index of the last event that the node has applied.
    pub applied: watch::Receiver<EventIndex>,
    pub now: Box<dyn Fn() -> Timestamp + Send + Sync>,
    pub login_links: LoginLinks,
    pub serves_tls: bool,
    /// The pages show an exported log, which does not change.
    pub is_export: bool,
    /// Cancelled when the node shuts down.
    pub shutdown: CancellationToken,
}

/// What all requests share.
struct Site {
    node: Node,
    throttle: Throttle,
    cache: ResponseCache,
    /// Permits for arrays in memory, each of which may take 100 MB.
    arrays: Arc<Semaphore>,
}

impl Deref for Site {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

/// The pages and their files.
pub fn routes(node: Node) -> Router {
    let site = Arc::new(Site {
        node,
        throttle: Throttle::default(),
        cache: ResponseCache::default(),
        arrays: Arc::new(Semaphore::new(ARRAYS_MAX)),
    });
    Router::new()
        .route("/", get(pages::overview::show))
        .route("/jobs", get(pages::jobs::show))
        .route("/jobs.csv", get(pages::csv::show))
        .route("/jobs/new", get(pages::new_job::show).post(pages::new_job::submit))
        .route("/jobs/{id}", get(pages::job::show))
        .route("/jobs/{id}/cancel", post(pages::job::cancel))
        .route("/jobs/{id}/pause", post(pages::job::pause))
        .route("/jobs/{id}/resume", post(pages::job::resume))
        .route("/jobs/{id}/retry", post(pages::job::retry))
        .route("/jobs/{id}/result", get(pages::files::result))
        .route("/jobs/{id}/shards", get(pages::shard_list::show))
        .route("/jobs/{id}/shards/{number}", get(pages::shard::show))
        .route("/jobs/{id}/images/{section}/{panel}", get(pages::result::image))
        .route("/files", post(pages::files::upload))
        .route("/files/{digest}", get(pages::files::blob))
        .route("/agents", get(pages::agents::show))
        .route("/agents/{id}", get(pages::agent::show))
        .route("/agents/{id}/{verb}", post(pages::agent::change))
        .route("/providers", get(pages::providers::show))
        .route("/providers/{id}", get(pages::providers::one))
        .route("/providers/{id}/payouts", post(pages::providers::request))
        .route("/payouts/{id}/{verb}", post(pages::providers::end))
        .route("/ledger", get(pages::ledger::show))
        .route("/log", get(pages::log::show))
        .route("/cluster", get(pages::cluster::show))
        .route("/cluster/leader", post(pages::cluster::transfer))
        .route("/cluster/invite", post(pages::cluster::invite))
        .route("/login", get(login::show).post(login::log_in))
        .route("/logout", post(login::log_out))
        .route("/settings", post(login::change_settings))
        .route("/ui/changes", get(live::stream))
        .route("/ui/{file}", get(assets::show))
        .layer(axum::middleware::from_fn_with_state(site.clone(), security::protect))
        .with_state(site)
}
