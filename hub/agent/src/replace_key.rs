//! Gives an agent a new key pair. The old key signs the new one, so it needs no token, and the agent stays who it is.

use crate::enrol::{EnrolError, Enrolled, try_hubs};
use crate::fleet::{Fleet, StartError};
use crate::store::{KEY_FILE, Stored};
use forge_event::signing;
use forge_network::{Identity, IdentityError};
use forge_protocol::{AgentToHub, EnrolRejection};
use std::io;
use std::path::{Path, PathBuf};

/// The new key until the hub knows it.
const NEW_KEY_FILE: &str = "agent.key.new";

/// Why an agent keeps its key. Nothing is lost: the same command continues.
#[derive(Debug, thiserror::Error)]
pub enum ReplaceKeyError {
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Key(#[from] IdentityError),
    #[error(
        "the agent is running, or ended without signing its last results: start it, stop it with Ctrl-C, and try again"
    )]
    Running,
    #[error("the hub refused the new key: {}", .0.code())]
    Refused(EnrolRejection),
    #[error(transparent)]
    Hub(EnrolError),
    #[error("cannot replace {path}")]
    File { path: PathBuf, source: io::Error },
}

impl Fleet {
    /// Replaces the key in the agent's folder `data`. The agent must not be running.
    ///
    /// # Errors
    /// [`ReplaceKeyError`].
    pub async fn replace_key(&self, data: &Path) -> Result<Enrolled, ReplaceKeyError> {
        let stored = Stored::load(data).map_err(StartError::from)?;
        let (path, new_path) = (data.join(KEY_FILE), data.join(NEW_KEY_FILE));
        let old = Identity::load(&path).map_err(StartError::from)?;
        // An earlier try may have reached the hub, which then knows this key already.
        if !new_path.exists() {
            Identity::generate().save(&new_path)?;
        }
        let new = Identity::load(&new_path)?;
        let signature = old.sign(&signing::key_message(stored.agent, &new.public_key()));
        let request = AgentToHub::ReplaceKey { agent: stored.agent, signature };
        let answer = try_hubs(self, &new, &request, &stored.hubs, &mut false).await;
        let known = answer.map_err(|failure| match failure {
            EnrolError::Refused(EnrolRejection::Connected) => ReplaceKeyError::Running,
            EnrolError::Refused(refusal) => ReplaceKeyError::Refused(refusal),
            other => ReplaceKeyError::Hub(other),
        })?;
        std::fs::rename(&new_path, &path).map_err(|source| ReplaceKeyError::File { path, source })?;
        Ok(Enrolled { agent: known.agent, provider: known.provider })
    }
}
