//! A command's connection to a hub: the context, the client, and the lookup of IDs.

pub mod contexts;
pub mod ids;
pub mod invitation;

use crate::arguments::global::Global;
use crate::arguments::time::now;
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::notices::Notices;
use crate::terminal::output::{self, Column};
use contexts::Context;
use forge_api::blob::{DIGESTS_MAX, ExistsRequest, MissingBlobs};
use forge_api::project::Key;
use forge_client::{Body, Client, Config, Request, RetryPolicy};
use forge_event::KeyId;
use forge_event::{Digest, Timestamp, UserId};
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

/// Whether asking the hub which blobs are missing also protects the existing blobs from deletion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExistingBlobs {
    /// The blobs are kept for the next job, so that the client need not upload them again.
    Pin,
    LeaveAlone,
}

/// What a command needs to talk to a hub.
pub struct Session {
    pub client: Client,
    pub global: Global,
    pub notices: Arc<Notices>,
    /// The ID of the API key, unless there is none or it is malformed.
    pub key_id: Option<KeyId>,
}

impl Session {
    /// Creates the client for a context, without connecting yet.
    ///
    /// # Errors
    /// Fails if a URL is invalid or the CA file cannot be loaded.
    pub fn new(context: &Context, global: Global) -> Result<Session, Failure> {
        let nodes = context.nodes();
        let notices = Arc::new(Notices::new(global.format, global.verbose));
        let ca = context.ca.as_ref().map(|path| {
            std::fs::read(path).map_err(|e| {
                Failure::usage(format!("failed to read CA file {}: {e}", path.display())).with_fix(
                    "if that hub was deleted, start another with `forge dev`, or switch with `forge context use`",
                )
            })
        });
        let client = Client::new(Config {
            nodes,
            prefers_nearest: true,
            ca_pem: ca.transpose()?,
            key: context.key.clone(),
            at: global.at.clone(),
            idempotency_key: global.idempotency_key.clone(),
            observer: Some(notices.clone()),
            ..Config::default()
        })?;
        if let Some(project) = &global.in_project {
            client.select_project(project);
        }
        // Workflow engines set this variable so that their `forge` commands wait through a hub outage, instead of
        // failing a workflow that is under way.
        if std::env::var_os("FORGE_WAIT_FOR_HUB").is_some_and(|value| value == "1") {
            client.set_retry_policy(RetryPolicy::Unlimited);
        }
        let key_id = context.key.as_deref().and_then(|key| Some(forge_api::key::parse(key).ok()?.id));
        Ok(Session { client, global, notices, key_id })
    }

    /// Warns if the current user has other API keys, because anyone who has such a key can act as that user.
    ///
    /// This exposes an attack: the inviter could accept the invitation, keep the resulting key, and send the invited
    /// person a second invitation for the same user.
    pub async fn warn_of_other_keys(&self) {
        let keys = match self.client.list::<Key>("/v1/keys?state=active,invited", usize::MAX).await {
            Ok(page) => page.data,
            Err(error) => return output::warn(&format!("cannot check whether your user has other keys: {error}")),
        };
        // An administrator's list has the keys of other users too.
        let own_id = self.key_id.map(|id| id.to_string());
        let Some(own) = keys.iter().find(|key| Some(&key.id) == own_id.as_ref()) else { return };
        let others = keys.iter().filter(|key| key.user == own.user && key.id != own.id);
        let others = Vec::from_iter(others.map(|key| format!("{} (created {})", key.id, key.created_at)));
        if !others.is_empty() {
            output::warn(&format!("your user has other keys, whose holders can act as you: {}", others.join(", ")));
            output::err(
                "  help: see `forge key list`, and revoke any key that is not yours with `forge key revoke ID`",
            );
        }
    }

    /// Returns the time that responses refer to: the current time, unless `--at` was given.
    pub fn as_of(&self) -> Timestamp {
        self.notices.as_of.get().copied().unwrap_or_else(now)
    }

    /// Makes the command wait through any outage once the hub has accepted its next request. Call it before submitting
    /// or looking up a job that the command waits for, follows or saves.
    pub fn stay_with_job(&self) {
        if self.client.retry_policy() == RetryPolicy::Limited {
            self.client.set_retry_policy(RetryPolicy::OnceAccepted);
        }
    }

    /// Returns the ID of the key's user.
    pub async fn user(&self) -> Result<UserId, Failure> {
        let user: forge_api::user::User = self.client.json(Request::get("/v1/users/self")).await?;
        user.id.parse().map_err(|_| anyhow::anyhow!("the hub has sent an invalid user ID").into())
    }

    /// Returns those of the blobs that the project does not have.
    pub async fn missing_blobs(
        &self,
        digests: &[Digest],
        existing: ExistingBlobs,
    ) -> Result<BTreeSet<Digest>, Failure> {
        let mut missing = BTreeSet::new();
        for digests in digests.chunks(DIGESTS_MAX) {
            let request = Request::post(
                "/v1/blobs/exists",
                &ExistsRequest { digests: digests.to_vec(), claim: Some(existing == ExistingBlobs::Pin) },
            );
            let response: MissingBlobs = self.client.json(request).await?;
            missing.extend(response.missing.iter().flat_map(|digest| digest.parse::<Digest>()));
        }
        Ok(missing)
    }

    /// Sends a request and prints the object that it returns.
    pub async fn print<T: DeserializeOwned>(&self, request: Request, columns: &[Column<T>]) -> CommandResult {
        let body: Body<T> = self.client.json(request).await?;
        output::object(self.global.format, &body, columns);
        Ok(0)
    }

    /// Prints up to `limit` items of the list at `path`.
    pub async fn print_list<T: DeserializeOwned>(
        &self,
        path: &str,
        limit: usize,
        columns: &[Column<T>],
    ) -> CommandResult {
        let page = self.client.list::<T>(path, limit).await?;
        output::list(self.global.format, &page, &page.data, columns);
        if page.next_page_token.is_some() {
            output::hint(self.global.format, &format!("showing the first {limit}; use --limit to see more"));
        }
        Ok(0)
    }
}

/// Returns the absolute path in an XDG `variable`, or else the `default` folder in the user's home directory.
pub fn xdg_folder(variable: &str, default: &str) -> Option<PathBuf> {
    match std::env::var_os(variable).map(PathBuf::from) {
        Some(path) if path.is_absolute() => Some(path),
        _ => Some(std::env::home_dir()?.join(default)),
    }
}
