//! A command's connection to a hub: the context, the client, and the lookup of IDs.

pub mod blob;
pub mod blob_transfer;
pub mod body;
pub mod client;
pub mod contexts;
pub mod failed_attempts;
pub mod idempotency;
pub mod ids;

use crate::arguments::global::Global;
use crate::terminal::fail::CommandResult;
use crate::terminal::output::{self, Column};
use body::Body;
use client::{Client, Request};
use serde::de::DeserializeOwned;

/// What a command needs to talk to a hub.
pub struct Session {
    pub client: Client,
    pub global: Global,
}

impl Session {
    /// Sends a request and prints the object that it returns.
    pub async fn print<T: DeserializeOwned>(&self, request: Request, columns: &[Column<T>]) -> CommandResult {
        let body: Body<T> = self.client.json(request).await?;
        output::object(self.global.output, &body, columns);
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
        output::list(self.global.output, &page, &page.data, columns);
        if page.next_page_token.is_some() {
            output::hint(self.global.output, &format!("showing the first {limit}; use --limit to see more"));
        }
        Ok(0)
    }
}
