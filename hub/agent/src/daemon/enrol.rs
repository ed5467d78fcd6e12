//! Enrolment: exchanges a token for an agent identity.

use super::agent::{PAUSE_MAX, PAUSE_MIN};
use super::connect_deadline::ConnectDeadline;
use super::dial::DialError;
use super::fleet::Fleet;
use crate::data_dir::{KEY_FILE, StoreError, Stored};
use crate::machine::disk::private_folder;
use crate::session::{End, Phase};
use crate::work::activity::{OutageLog, with_causes};
use forge_event::{AgentId, EventIndex, ProviderId, signing};
use forge_network::{Identity, IdentityError};
use forge_protocol::message::HubAddress;
use forge_protocol::{
    ALPN_ENROL, AgentToHub, Assembler, EnrolRejection, Greeting, HubToAgent, Token, TokenError, TokenKind, limits,
};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// Timeout for the hub's response, which includes committing the enrolment.
const RESPONSE_DEADLINE: Duration = Duration::from_secs(15);
/// How many attempts are made to send a request to the hub's nodes before giving up.
const ROUNDS: u32 = 5;
const ROUND_PAUSE: Duration = Duration::from_millis(500);

/// The identity of a newly enrolled agent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Enrolled {
    pub agent: AgentId,
    pub provider: ProviderId,
}

/// Why an agent could not enrol.
#[derive(Debug, thiserror::Error)]
pub enum EnrolError {
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error("this token is for a hub node (`forge hub init --join`), not an agent")]
    NodeToken,
    #[error("the data directory {folder} already belongs to {agent}; choose another directory")]
    Enrolled { folder: PathBuf, agent: AgentId },
    #[error("the hub did not enrol the agent: {}", .0.explanation())]
    Rejected(EnrolRejection),
    #[error("the hub rejected the agent: {0}")]
    Incompatible(String),
    #[error("no hub is reachable")]
    Unreachable(#[source] DialError),
    #[error("the hub at {address} did not respond; run the same command again")]
    NoResponse { address: String },
    #[error("gave up trying to enrol: {0}")]
    TimedOut(String),
    #[error("cannot create the data directory {path}")]
    Folder { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Key(#[from] IdentityError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl EnrolError {
    /// The problem code, if the hub rejected the request.
    pub fn code(&self) -> Option<&'static str> {
        match self {
            EnrolError::Rejected(rejection) => Some(rejection.code()),
            _ => None,
        }
    }
}

impl Fleet {
    /// Generates a key pair in `data` and enrols it with `token`.
    ///
    /// If the hub rejects the token, the key is deleted. If the response is lost, the key is kept, so that a retry
    /// returns the same agent.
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
        let key_path = data.join(KEY_FILE);
        let is_new_key = !key_path.exists();
        let key = load_or_generate_key(&key_path)?;
        let mut may_be_enrolled = false;
        let request = AgentToHub::Enrol { secret: token.secret };
        let response = try_hubs(self, &key, &request, &token.hubs, &mut may_be_enrolled).await;
        // If a response was lost, the key may already be enrolled and a retry must reuse it.
        if response.is_err() && !may_be_enrolled && is_new_key {
            let _ = fs::remove_file(&key_path);
            if is_new_folder {
                let _ = fs::remove_dir(data);
            }
        }
        let enrolled = save(response?, &token, token.hubs.clone(), data)?;
        Stored::add_addresses(data, &token)?;
        Ok(enrolled)
    }

    /// Enrols the key in the existing directory `data`, trying until a hub accepts or rejects the token, or `timeout`
    /// has passed. An agent that the directory belonged to is replaced.
    ///
    /// The key is always kept, so that repeating this after a crash does not use the token again.
    pub(crate) async fn enrol_when_reachable(
        &self,
        token: &Token,
        data: &Path,
        timeout: Option<Duration>,
    ) -> Result<(), EnrolError> {
        let connect_deadline = ConnectDeadline::new(timeout, Instant::now());
        let key = load_or_generate_key(&data.join(KEY_FILE))?;
        let earlier = Stored::load(data).ok();
        // The cluster's nodes may have changed since the token was created, so also try any that this data directory
        // remembers from an earlier enrolment.
        let mut hubs = token.hubs.clone();
        hubs.extend(earlier.iter().flat_map(|stored| &stored.hubs).filter(|hub| !token.hubs.contains(hub)).cloned());
        let request = AgentToHub::Enrol { secret: token.secret };
        let mut outages = OutageLog::default();
        let mut pause = PAUSE_MIN;
        let mut round = 0;
        tracing::info!(hub = %hubs[round], "enrolling this agent with the hub");
        let response = loop {
            let hub = &hubs[round % hubs.len()];
            let why = match try_hub(self, &key, &request, &hubs, round).await {
                Ok(response) => break response,
                Err(EnrolError::Unreachable(error)) => with_causes(&error),
                Err(EnrolError::NoResponse { address }) => {
                    format!("{address} accepted the connection but did not respond")
                }
                Err(EnrolError::Rejected(rejection @ EnrolRejection::Unavailable)) => rejection.explanation().into(),
                Err(error) => return Err(error),
            };
            if connect_deadline.has_passed(Instant::now()) {
                return Err(EnrolError::TimedOut(why));
            }
            outages.cannot("enrol", &hub.to_string(), &why);
            // Full jitter, because a whole fleet may be waiting for the same hub.
            tokio::time::sleep(rand::random_range(Duration::ZERO..pause)).await;
            pause = (pause * 2).min(PAUSE_MAX);
            round += 1;
        };
        if earlier.is_none_or(|earlier| earlier.agent != response.agent) {
            let Enrolled { agent, provider } = save(response, token, hubs, data)?;
            tracing::info!(%agent, %provider, "enrolled");
        }
        Ok(())
    }
}

fn load_or_generate_key(path: &Path) -> Result<Identity, IdentityError> {
    if !path.exists() {
        Identity::generate().save(path)?;
    }
    Identity::load(path)
}

/// Writes `agent.toml` for a newly enrolled agent. If the hub's response lists no node addresses, the addresses in
/// `dialled`, which the agent tried, are saved instead.
fn save(
    response: forge_protocol::Enrolled,
    token: &Token,
    dialled: Vec<HubAddress>,
    data: &Path,
) -> Result<Enrolled, EnrolError> {
    let forge_protocol::Enrolled { agent, provider, cluster, hubs } = response;
    let hubs = if hubs.is_empty() { dialled } else { hubs };
    Stored {
        agent,
        provider,
        cluster,
        cluster_alias: if token.cluster == cluster { None } else { Some(token.cluster) },
        hubs,
        fallback_url: None,
        incarnation: EventIndex(0),
        position: 0,
        chain: signing::START,
    }
    .save(data)?;
    Ok(Enrolled { agent, provider })
}

/// Sends `request` to each hub in turn. Sets `may_be_enrolled` if a hub may have enrolled `key` without confirming it.
pub(crate) async fn try_hubs(
    fleet: &Fleet,
    key: &Identity,
    request: &AgentToHub,
    hubs: &[HubAddress],
    may_be_enrolled: &mut bool,
) -> Result<forge_protocol::Enrolled, EnrolError> {
    let mut last_error = EnrolError::Rejected(EnrolRejection::Unavailable);
    for round in 0..ROUNDS {
        if round > 0 {
            tokio::time::sleep(ROUND_PAUSE).await;
        }
        match try_hub(fleet, key, request, hubs, round as usize).await {
            Ok(enrolled) => return Ok(enrolled),
            Err(error @ EnrolError::Incompatible(_)) => return Err(error),
            Err(error @ EnrolError::Rejected(rejection)) if rejection != EnrolRejection::Unavailable => {
                return Err(error);
            }
            Err(error) => {
                *may_be_enrolled |= matches!(error, EnrolError::NoResponse { .. } | EnrolError::Rejected(_));
                last_error = error;
            }
        }
    }
    Err(last_error)
}

/// Sends `request` to one hub. Each `round` prefers a different hub, in case one is reachable but cannot serve it.
async fn try_hub(
    fleet: &Fleet,
    key: &Identity,
    request: &AgentToHub,
    hubs: &[HubAddress],
    round: usize,
) -> Result<forge_protocol::Enrolled, EnrolError> {
    let is_preferred = |hub: &HubAddress| *hub == hubs[round % hubs.len()];
    let (connection, hub) =
        fleet.dialer().connect(key, ALPN_ENROL, hubs, is_preferred).await.map_err(EnrolError::Unreachable)?;
    let exchange = async {
        let (mut send, mut recv) = connection.open_bi().await.ok()?;
        send.write_all(&Greeting::of_agent().followed_by(request)).await.ok()?;
        send.finish().ok()?;
        let bytes = recv.read_to_end(limits::FRAME_BYTES_MAX).await.ok()?;
        let mut assembler = Assembler::new();
        assembler.push(&bytes);
        assembler.next::<HubToAgent>().ok()?
    };
    let response = tokio::time::timeout(RESPONSE_DEADLINE, exchange).await.ok().flatten();
    if let End::Incompatible(reason) = End::of(&connection, Phase::Handshake) {
        return Err(EnrolError::Incompatible(reason));
    }
    connection.close(forge_protocol::CloseCode::Done.number().into(), b"done");
    match response {
        Some(HubToAgent::Enrolled(enrolled)) => Ok(enrolled),
        Some(HubToAgent::EnrolRejected(rejection)) => Err(EnrolError::Rejected(rejection)),
        _ => Err(EnrolError::NoResponse { address: hub.to_string() }),
    }
}
