//! Invitations: one line that gives a colleague, or a machine, all that it needs to join a hub.

use super::contexts::{Context, Contexts};
use crate::terminal::fail::Failure;
use crate::terminal::output::shell_word;
use anyhow::Context as _;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use forge_api::agent::Enrolment;
use forge_api::project::Project;
use forge_api::requests::EnrolmentRequest;
use forge_client::{Client, Config, Request};
use forge_event::Digest;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::time::Duration;

/// The name of the provider that stands for a team's own machines, and of the context for its hub.
pub const TEAM: &str = forge_projections::genesis::TEAM;
const PREFIX: &str = "fi_";
/// Timeout for the test request that finds out whether a URL's certificate is from the hub's CA or a public one.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The hub's URLs, its CA certificate and an API key, which a colleague pastes as one string to connect. It must be
/// kept as secret as the key.
#[derive(Serialize, Deserialize)]
pub struct Invitation {
    pub urls: Vec<String>,
    pub ca_pem: Option<String>,
    pub key: String,
}

impl Invitation {
    /// Returns an invitation with the `urls` that work from another machine. Loopback URLs are left out, unless there
    /// are no others.
    ///
    /// A client trusts either the hub's CA or the system's. So if a reverse proxy has a certificate that the
    /// system trusts, the invitation names only that proxy, and no CA.
    pub async fn for_colleague(mut urls: Vec<String>, ca_pem: Option<String>, key: String) -> Invitation {
        if let Some(ca_pem) = &ca_pem {
            let probes = urls.iter().filter(|url| url.starts_with("https://")).map(|url| async move {
                let is_public = !responds(url, Some(ca_pem)).await && responds(url, None).await;
                if is_public { Some(url.clone()) } else { None }
            });
            let public = Vec::from_iter(join_all(probes).await.into_iter().flatten());
            if !public.is_empty() {
                return Invitation { urls: public, ca_pem: None, key };
            }
        }
        if !urls.iter().all(|url| is_loopback(url)) {
            urls.retain(|url| !is_loopback(url));
        }
        Invitation { urls, ca_pem, key }
    }

    pub fn encode(&self) -> String {
        PREFIX.to_owned()
            + &BASE64_URL_SAFE_NO_PAD
                .encode(serde_json::to_vec(self).expect("an invitation consists of strings, so it can be serialized"))
    }

    pub fn decode(text: &str) -> Result<Invitation, Failure> {
        if let Some(encoded) = text.trim().strip_prefix(PREFIX)
            && let Ok(bytes) = BASE64_URL_SAFE_NO_PAD.decode(encoded)
            && let Ok(invitation) = serde_json::from_slice::<Invitation>(&bytes)
            && !invitation.urls.is_empty()
        {
            return Ok(invitation);
        }
        Err(Failure::usage("the invitation is corrupt or incomplete")
            .with_fix("copy the whole line that `forge invite NAME` has printed"))
    }

    /// Stores the CA certificate next to the contexts, and returns the context that refers to it.
    pub fn into_context(self) -> Result<Context, Failure> {
        let mut context = Context { urls: self.urls, key: Some(self.key), ..Context::default() };
        if let Some(pem) = self.ca_pem {
            let directory = std::path::absolute(Contexts::directory()?).context("finding the configuration")?;
            let path =
                directory.join(format!("ca-{}.pem", forge_event::digest::hex(&Digest::of(pem.as_bytes()).0[..16])));
            let written = std::fs::create_dir_all(&directory)
                .and_then(|()| forge_hub::node::data_dir::write_private(&path, pem.as_bytes()));
            written.with_context(|| format!("writing {}", path.display()))?;
            context.ca = Some(path);
        }
        Ok(context)
    }
}

fn is_loopback(url: &str) -> bool {
    let Ok(url) = reqwest::Url::parse(url) else { return false };
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Returns whether a hub responds at `url` with a trusted certificate. With `ca_pem`, only that CA is trusted, and
/// without it the system's CAs are.
async fn responds(url: &str, ca_pem: Option<&str>) -> bool {
    let config = Config { nodes: vec![url.into()], ca_pem: ca_pem.map(Into::into), ..Config::default() };
    let Ok(client) = Client::new(config) else { return false };
    client.set_timeout(Some(PROBE_TIMEOUT));
    client.send(Request { retry_for: Duration::ZERO, ..Request::get("/version") }).await.is_ok()
}

/// A shell command that a colleague, or a machine's owner, pastes to join the hub.
#[derive(Serialize)]
pub struct Line {
    pub command: String,
    /// The ID of the API key or enrolment token that the command contains.
    pub id: String,
    pub expires_at: Option<String>,
    /// A warning to print with the command: what anyone who has the command can do, and for how long.
    pub notice: String,
}

/// Describes when an invitation expires, to the minute.
pub fn until(expires_at: &Option<String>) -> String {
    match expires_at.as_ref().and_then(|time| time.rsplit_once(':')) {
        Some((minute, _seconds)) => format!("until {} UTC", minute.replace('T', " ")),
        None => "until it is revoked".into(),
    }
}

/// Returns the ID of the provider of the team's own machines, which is created if necessary.
pub async fn team_provider(client: &Client) -> Result<String, Failure> {
    let providers = client.list::<forge_api::agent::Provider>("/v1/providers", usize::MAX).await?.data;
    let provider = match providers.into_iter().find(|provider| provider.name == TEAM) {
        Some(provider) => provider.into_inner(),
        None => client.post("/v1/providers", &forge_api::requests::ProviderRequest { name: TEAM.into() }).await?,
    };
    Ok(provider.id)
}

/// Creates a reusable enrolment token, and returns the shell command with which any number of machines can join as
/// agents for `project`.
pub async fn for_machines(client: &Client, project: &Project, ttl: Option<String>) -> Result<Line, Failure> {
    let provider = team_provider(client).await?;
    client.allow_provider(&project.id, &provider).await?;
    let request = EnrolmentRequest {
        provider,
        name: Some(TEAM.into()),
        reusable: Some(true),
        ttl,
        ..EnrolmentRequest::default()
    };
    let Enrolment { id, token, expires_at, .. } = client.post("/v1/agents/enrolments", &request).await?;
    // The command passes the token in an environment variable, because other users of the agent's machine can see
    // arguments in `ps`.
    let token = token.context("the hub returned no token")?;
    let command = format!("FORGE_AGENT_TOKEN={token} forge agent run --allow-project {}", shell_word(&project.name));
    let notice = format!(
        "With `install` instead of `run`, the agent survives logout and reboot.\n\
         Treat this line like a password: its holder can read your jobs' data and run code in your Python clients.\n\
         It adds machines {}. If it leaks, run `forge invite revoke {id} --with-agents`.",
        until(&expires_at)
    );
    Ok(Line { command, id, expires_at, notice })
}
