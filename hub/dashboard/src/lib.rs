//! The web dashboard: server-rendered pages on top of the REST API.
//!
//! Every page calls the REST API of its own node with the logged-in user's API key, so it can show and do exactly what
//! that key allows.

mod api;
mod assets;
mod cache;
mod charts;
mod clock;
mod components;
mod forms;
mod layout;
mod links;
mod live;
mod login;
mod pages;
mod result_table;
mod security;
mod session;
mod session_store;
mod time_travel;
mod tokens;

pub use live::Health;
pub use login::LoginLinks;
pub use security::problem_page;

use axum::Router;
use axum::http::Extensions;
use axum::middleware::from_fn_with_state;
use axum::routing::{get, post};
use cache::ResponseCache;
use forge_event::{EventIndex, Timestamp};
use live::Throttle;
use session_store::SessionStore;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

/// Maximum number of result arrays held in memory at once.
const ARRAYS_MAX: usize = 2;

/// What the dashboard needs from the node that serves it.
pub struct Node {
    /// The REST API, without the request limits and audit logging that the node already applies to page requests.
    pub api: Router,
    /// Copies the node's per-request context from a page request to the API requests made on its behalf.
    pub copy_context: fn(&Extensions, &mut Extensions),
    /// Resets the deadline in a per-request context, as if the request had just arrived.
    pub renew_deadline: fn(&mut Extensions),
    /// Index of the last event that the node has applied.
    pub applied: watch::Receiver<EventIndex>,
    /// Signals that running shards have made progress. Progress adds no event to the log, so `applied` does not show
    /// it.
    pub progress: watch::Receiver<()>,
    /// Returns how the cluster is doing, as far as this node knows. That adds no event to the log either.
    pub health: Box<dyn Fn() -> Health + Send + Sync>,
    pub now: Box<dyn Fn() -> Timestamp + Send + Sync>,
    pub login_links: LoginLinks,
    /// The directory in which login sessions are stored, so that they survive a restart. With `None`, they are kept
    /// only in memory.
    pub sessions_dir: Option<PathBuf>,
    /// Whether cookies get the `Secure` attribute.
    pub serves_tls: bool,
    /// Whether the node serves a read-only exported log.
    pub is_export: bool,
    /// Cancelled when the node shuts down.
    pub shutdown: CancellationToken,
}

/// State shared by all requests.
struct Site {
    node: Node,
    throttle: Throttle,
    cache: ResponseCache,
    sessions: SessionStore,
    /// Limits how many result arrays are in memory at once for drawing images, because each can take 100 MB.
    arrays: Arc<Semaphore>,
}

impl Deref for Site {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

/// The [`routes`] that upload or download a file, and so need the deadline of a transfer.
pub const TRANSFER_ROUTES: [&str; 4] =
    ["/files", "/files/{digest}", "/jobs/{id}/input", "/jobs/{id}/tasks/{number}/file"];
/// The [`routes`] that delete jobs. They need a longer request deadline, because a deletion waits for the jobs' last
/// results to be signed by their agents.
pub const DELETION_ROUTES: [&str; 2] = ["/jobs/{id}/delete", "/groups/{id}/delete"];

/// Returns the router for all pages and static assets.
///
/// # Examples
/// ```
/// use forge_dashboard::{LoginLinks, Node};
/// use forge_event::{EventIndex, Timestamp};
///
/// let api = axum::Router::new();
/// let (_sender, applied) = tokio::sync::watch::channel(EventIndex(0));
/// let dashboard = forge_dashboard::routes(Node {
///     api: api.clone(),
///     copy_context: |_, _| (),
///     renew_deadline: |_| (),
///     applied,
///     progress: tokio::sync::watch::channel(()).1,
///     health: Box::new(|| forge_dashboard::Health { has_quorum: true, nodes: Vec::new() }),
///     now: Box::new(|| Timestamp(0)),
///     login_links: LoginLinks::default(),
///     sessions_dir: None,
///     serves_tls: false,
///     is_export: false,
///     shutdown: Default::default(),
/// });
/// assert!(api.merge(dashboard).has_routes());
/// ```
pub fn routes(node: Node) -> Router {
    let sessions = SessionStore::open(node.sessions_dir.clone());
    let site = Arc::new(Site {
        node,
        throttle: Throttle::default(),
        cache: ResponseCache::default(),
        sessions,
        arrays: Arc::new(Semaphore::new(ARRAYS_MAX)),
    });
    let pages = Router::new()
        .route("/", get(pages::overview::show))
        .route("/usage", get(pages::usage::show))
        .route("/jobs", get(pages::jobs::show))
        .route("/jobs.csv", get(pages::csv::show))
        .route("/jobs/new", get(pages::new_job::show).post(pages::new_job::submit))
        .route("/jobs/{id}", get(pages::job::show))
        .route("/jobs/{id}/cancel", post(pages::job::cancel))
        .route("/jobs/{id}/delete", post(pages::job::delete))
        .route("/jobs/{id}/labels", post(pages::labels::save))
        .route("/jobs/{id}/pause", post(pages::job::pause))
        .route("/jobs/{id}/resume", post(pages::job::resume))
        .route("/jobs/{id}/retry", post(pages::job::retry))
        .route("/jobs/{id}/result", get(pages::files::result))
        .route("/jobs/{id}/audit", get(pages::audit::show))
        .route("/jobs/{id}/receipt", get(pages::files::job_receipt))
        .route("/jobs/{id}/shards", get(pages::shard_list::show))
        .route("/jobs/{id}/shards/{number}", get(pages::shard::show))
        .route("/jobs/{id}/shards/{number}/attempts/{attempt}", get(pages::assignment::show))
        .route("/jobs/{id}/images/{section}/{panel}", get(pages::result::image))
        .route("/jobs/{id}/tasks", get(pages::command::task::find))
        .route("/jobs/{id}/tasks.csv", get(pages::command::tasks::csv))
        .route("/jobs/{id}/tasks/{number}", get(pages::command::task::show))
        .route("/jobs/{id}/tasks/{number}/file", get(pages::command::task::file))
        .route("/jobs/{id}/tasks/{number}/logs/{stream}", get(pages::command::logs::download))
        .route("/groups/{id}", get(pages::group::show))
        .route("/groups/{id}/cancel", post(pages::group::cancel))
        .route("/groups/{id}/delete", post(pages::group::delete))
        .route("/groups/{id}/retry", post(pages::group::retry))
        .route("/groups/{id}/jobs.csv", get(pages::group::csv))
        .route("/jobs/{id}/input", get(pages::files::input))
        .route("/files", post(pages::files::upload))
        .route("/files/{digest}", get(pages::files::blob))
        .route("/agents", get(pages::agents::show))
        .route("/agents/new", get(pages::enrolment::show).post(pages::enrolment::create))
        .route("/enrolments/{id}/revoke", post(pages::enrolment::revoke))
        .route("/agents/{id}", get(pages::agent::show))
        .route("/agents/{id}/{verb}", post(pages::agent::change))
        .route("/providers", get(pages::providers::list))
        .route("/providers/{id}", get(pages::providers::show))
        .route("/providers/{id}/receipt", get(pages::files::provider_receipt))
        .route("/providers/{id}/payments", get(pages::payments::show))
        .route("/providers/{id}/payouts", post(pages::providers::request_payout))
        .route("/payouts/{id}/{verb}", post(pages::providers::settle_payout))
        .route("/providers/{id}/earnings.csv", get(pages::providers::download_earnings))
        .route("/providers/{id}/held.csv", get(pages::providers::download_held))
        .route("/ledger", get(pages::ledger::show))
        .route("/ledger.csv", get(pages::ledger::download))
        .route("/log", get(pages::log::show))
        .route("/log/{index}", get(pages::event::show))
        .route("/cluster", get(pages::cluster::show))
        .route("/cluster/leader", post(pages::cluster::transfer))
        .route("/cluster/invite", post(pages::cluster::invite))
        .route("/login", get(login::show).post(login::log_in))
        .route("/logout", post(login::log_out))
        .route("/settings", post(login::change_settings))
        .route("/ui/changes", get(live::stream))
        .route("/ui/{file}", get(assets::show))
        .with_state(site.clone());
    pages
        .clone()
        .layer(from_fn_with_state((site.clone(), pages), forms::action::show_rejected))
        .layer(from_fn_with_state(site, security::protect))
}
