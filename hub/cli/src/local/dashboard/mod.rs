//! Serves a hub's dashboard on loopback, to a browser that has neither an API key nor the hub's certificate.

mod gateway;
mod listener;

use anyhow::{Context, Result};
use forge_client::Client;
use gateway::Gateway;
use listener::OwnConnections;

/// A local port that relays the pages of a hub.
pub struct LocalDashboard {
    listener: OwnConnections,
    gateway: Gateway,
}

impl LocalDashboard {
    /// Listens on `port`, or on any free one if that is 0. The browser acts with the API key `key`, and is first shown
    /// `page`, such as `jobs/j7`, or else the overview.
    ///
    /// # Errors
    /// Fails if the port is taken or the key is malformed.
    pub async fn bind(client: Client, key: &str, port: u16, page: Option<String>) -> Result<LocalDashboard> {
        let listener = OwnConnections::bind(port)
            .await
            .context("cannot listen on the dashboard's local port; choose another `--port`")?;
        let gateway = Gateway::new(client, key, listener.address, page)?;
        Ok(LocalDashboard { listener, gateway })
    }

    /// Returns the secret link that lets a browser in.
    pub fn link(&self) -> String {
        self.gateway.link()
    }

    /// Serves until the future is dropped.
    ///
    /// # Errors
    /// Fails if the listener does.
    pub async fn serve(self) -> Result<()> {
        axum::serve(self.listener, self.gateway.router()).await.context("serving the dashboard")
    }
}
