//! Key rotation. The current key signs the new one, so no token is needed and the agent keeps its identity.

use super::enrol::{EnrolError, Enrolled, try_hubs};
use super::fleet::{Fleet, StartError};
use crate::data_dir::{KEY_FILE, Stored};
use forge_event::signing;
use forge_network::{Identity, IdentityError};
use forge_protocol::{AgentToHub, EnrolRejection};
use std::io;
use std::path::{Path, PathBuf};

/// The file that holds the agent's new key until the hub has confirmed the replacement.
const NEW_KEY_FILE: &str = "agent.key.new";

/// Why a key could not be replaced. It is always safe to retry.
#[derive(Debug, thiserror::Error)]
pub enum ReplaceKeyError {
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Key(#[from] IdentityError),
    #[error(
        "the agent is running, or exited without signing its last results: start it, stop it with Ctrl-C, and try again"
    )]
    Running,
    #[error("the hub rejected the new key: {}", .0.code())]
    Rejected(EnrolRejection),
    #[error(transparent)]
    Hub(EnrolError),
    #[error("cannot replace the agent's key file {path}")]
    File { path: PathBuf, source: io::Error },
}

impl Fleet {
    /// Replaces the key of the agent in the directory `data`. The agent must not be running.
    ///
    /// # Errors
    /// [`ReplaceKeyError`].
    pub async fn replace_key(&self, data: &Path) -> Result<Enrolled, ReplaceKeyError> {
        let stored = Stored::load(data).map_err(StartError::from)?;
        let path = data.join(KEY_FILE);
        let new_path = data.join(NEW_KEY_FILE);
        let old_key = Identity::load(&path).map_err(StartError::from)?;
        // Reuse the key from an earlier attempt, which may have reached the hub.
        if !new_path.exists() {
            Identity::generate().save(&new_path)?;
        }
        let new_key = Identity::load(&new_path)?;
        let signature = old_key.sign(&signing::key_message(stored.agent, &new_key.public_key()));
        let request = AgentToHub::ReplaceKey { agent: stored.agent, signature };
        // The new key's file is kept after any failure, so this flag is not needed afterwards.
        let mut may_be_enrolled = false;
        let response = try_hubs(self, &new_key, &request, &stored.hubs, &mut may_be_enrolled).await;
        let enrolled = response.map_err(|failure| match failure {
            EnrolError::Rejected(EnrolRejection::Connected) => ReplaceKeyError::Running,
            EnrolError::Rejected(rejection) => ReplaceKeyError::Rejected(rejection),
            other => ReplaceKeyError::Hub(other),
        })?;
        std::fs::rename(&new_path, &path).map_err(|source| ReplaceKeyError::File { path, source })?;
        Ok(Enrolled { agent: enrolled.agent, provider: enrolled.provider })
    }
}
