//! Enrolment: exchanges a one-time token for an agent identity.

use crate::disk::private_folder;
use crate::fleet::{DialError, Fleet};
use crate::store::{KEY_FILE, StoreError, Stored};
use forge_event::{AgentId, ProviderId, signing};
use forge_network::{Identity, IdentityError};
use forge_protocol::message::HubAddress;
use forge_protocol::{
    ALPN_ENROL, AgentToHub, Assembler, EnrolRejection, HubToAgent, Token, TokenError, TokenKind, frame, limits,
};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time for a hub to answer. It must commit the enrolment first.
const ANSWER_DEADLINE: Duration = Duration::from_secs(15);
/// Attempts with all hubs of the token, and the pause between them.
const ROUNDS: u32 = 5;
const ROUND_PAUSE: Duration = Duration::from_millis(500);

/// A new agent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Enrolled {
    pub agent: AgentId,
    pub provider: ProviderId,
}

#[derive(Debug, thiserror::Error)]
pub enum EnrolError {
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error("this token admits a hub node (`forge hub init --join`), not an agent")]
    NodeToken,
    #[error("{folder} belongs to {agent} already: choose another folder")]
    Enrolled { folder: PathBuf, agent: AgentId },
    #[error("the hub refused the token: {}", .0.code())]
    Refused(EnrolRejection),
    #[error("no hub answered; the last one")]
    Unreachable(#[source] DialError),
    #[error("the hub at {address} broke off; run the same command again")]
    BrokenOff { address: String },
    #[error("cannot make {path}")]
    Folder { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Key(#[from] IdentityError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl EnrolError {
    /// The code of the hub's refusal.
    pub fn code(&self) -> Option<&'static str> {
        match self {
            EnrolError::Refused(refusal) => Some(refusal.code()),
            _ => None,
        }
    }
}

impl Fleet {
    /// Creates a key pair in `data`, and enrols it with `token`.
    ///
    /// If the hub refuses, the key is removed. If the answer is lost, it is kept: a retry with the same key gets the same
    /// agent.
    ///
    /// # Errors
    /// [`EnrolError`].
    pub async fn enrol(&self, token: &str, data: &Path) -> Result<Enrolled, EnrolError> {
        let token: Token = token.parse()?;
        if token.kind != TokenKind::Agent {
            return Err(EnrolError::NodeToken);
        }
        match Stored::load(data) {
            Ok(stored) => return Err(EnrolError::Enrolled { folder: data.into(), agent: stored.agent }),
            Err(StoreError::NotEnrolled { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        let is_new_folder = !data.exists();
        private_folder(data).map_err(|source| EnrolError::Folder { path: data.into(), source })?;
        let path = data.join(KEY_FILE);
        let is_new_key = !path.exists();
        if is_new_key {
            Identity::generate().save(&path)?;
        }
        let key = Identity::load(&path)?;
        let mut may_be_enrolled = false;
        let request = AgentToHub::Enrol { secret: token.secret };
        let answer = try_hubs(self, &key, &request, &token.hubs, &mut may_be_enrolled).await;
        // If an answer was lost, the key may already be enrolled, and a retry must use it again.
        if answer.is_err() && !may_be_enrolled && is_new_key {
            let _ = fs::remove_file(&path);
            if is_new_folder {
                let _ = fs::remove_dir(data);
            }
        }
        let answer = answer?;
        let forge_protocol::Enrolled { agent, provider, cluster, hubs } = answer;
        let hubs = if hubs.is_empty() { token.hubs } else { hubs };
        Stored { agent, provider, cluster, hubs, position: 0, chain: signing::START }.save(data)?;
        Ok(Enrolled { agent, provider })
    }
}

/// Sends a request about `key`. Sets `may_be_enrolled` if a hub may have enrolled the key although no answer came.
pub(crate) async fn try_hubs(
    fleet: &Fleet,
    key: &Identity,
    request: &AgentToHub,
    hubs: &[HubAddress],
    may_be_enrolled: &mut bool,
) -> Result<forge_protocol::Enrolled, EnrolError> {
    let mut last = EnrolError::Refused(EnrolRejection::Unavailable);
    for round in 0..ROUNDS {
        if round > 0 {
            tokio::time::sleep(ROUND_PAUSE).await;
        }
        for hub in hubs {
            match try_hub(fleet, key, request, hub).await {
                Ok(enrolled) => return Ok(enrolled),
                Err(error @ EnrolError::Refused(refusal)) if refusal != EnrolRejection::Unavailable => {
                    return Err(error);
                }
                Err(error) => {
                    *may_be_enrolled |= matches!(error, EnrolError::BrokenOff { .. } | EnrolError::Refused(_));
                    last = error;
                }
            }
        }
    }
    Err(last)
}

async fn try_hub(
    fleet: &Fleet,
    key: &Identity,
    request: &AgentToHub,
    hub: &HubAddress,
) -> Result<forge_protocol::Enrolled, EnrolError> {
    let connection = fleet.connect(key, ALPN_ENROL, hub).await.map_err(EnrolError::Unreachable)?;
    let exchange = async {
        let (mut send, mut recv) = connection.open_bi().await.ok()?;
        send.write_all(&frame::encode(request)).await.ok()?;
        send.finish().ok()?;
        let bytes = recv.read_to_end(limits::FRAME_BYTES_MAX).await.ok()?;
        let mut assembler = Assembler::new();
        assembler.push(&bytes);
        assembler.next::<HubToAgent>().ok()?
    };
    let answer = tokio::time::timeout(ANSWER_DEADLINE, exchange).await.ok().flatten();
    connection.close(forge_protocol::CloseCode::Done.number().into(), b"done");
    match answer {
        Some(HubToAgent::Enrolled(enrolled)) => Ok(enrolled),
        Some(HubToAgent::EnrolRejected(refusal)) => Err(EnrolError::Refused(refusal)),
        _ => Err(EnrolError::BrokenOff { address: hub.address.clone() }),
    }
}
