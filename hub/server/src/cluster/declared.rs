//! Lets a node without data find its place in a *declared* cluster, whose nodes all start with the same list of names
//! and the same [secret](super::secret).
//!
//! A node with an empty disk cannot tell by itself whether the cluster is new, or whether it has lost its data. If it
//! guesses wrong, it founds a second cluster beside the real one. Asking a majority is not enough: if hub1 and hub2
//! have both lost their disks, hub3 has the only copy of the cluster, and may be out of reach. So the node asks all the
//! names, again and again, until one of these rules lets it go on:
//!
//! | The answers | What the node does |
//! |---|---|
//! | Some node has data | It [joins](super::join) through that node, as soon as the cluster has a leader |
//! | All nodes answer, and none has data | The node whose name sorts first founds the cluster. The others then join it |
//! | Anything else | It waits, and logs why |
//!
//! The node is among those that it asks. The name at which its own key answers is its own, so it needs no option for
//! that.
//!
//! # Why the founder asks twice
//!
//! The answers of one round come at different times. Suppose that hub2 answers "empty", and then joins hub3, which has
//! data. If hub3 now loses its disk and answers "empty" too, the round looks unanimous although hub2 has the cluster.
//! So the founder asks a second time, and requires the same answers from the same processes. A process never goes from
//! having data to having none, so all disks were empty at the moment between the two rounds.
//!
//! # Invariants
//!
//! * A node draws a new key whenever it starts without data, and so gets a new ID. It has forgotten its votes and its
//!   acknowledgements, and Raft would be unsafe if it came back under its old ID.
//! * A new cluster accepts no work until all its nodes vote, so no write is acknowledged by the founder's disk alone.
//!   The [rules](forge_projections::cluster::Cluster::awaited_voter_count) enforce that.

use super::join::{self, FRAME_TIMEOUT, JoinError, JoinRequest, JoinResponse, Presence, Stage};
use super::secret::Declaration;
use bytes::Bytes;
use forge_event::Addresses;
use forge_network::{Inbox, JoinTransport, PublicKey, round_trips};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

/// Timeout for connecting to a node and getting its answer.
const ANSWER_TIMEOUT: Duration = round_trips(5);
const ROUND_PAUSE: Duration = Duration::from_millis(500);
/// How often the reason why this node is still waiting is logged again, if it has not changed.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// How a node without data enters its cluster: by founding it or by joining it. `address` is the node's own entry in
/// the configured list of nodes.
#[derive(Debug)]
pub enum Entry {
    /// The node has to create the cluster. The shared cluster secret contains what it needs for that.
    Found { address: String },
    /// The node has been admitted.
    Joined { address: String, welcome: JoinResponse },
}

/// Why a node without data is waiting.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
enum Wait {
    #[error("none of the declared names leads to this node yet: {0}")]
    OwnName(String),
    #[error("no node that answers has data, and a cluster is founded only if all of them answer: {0}")]
    Absent(String),
    #[error("{0} and {1} lead to the same node; declare each node once")]
    SameNode(String, String),
    #[error("{0} was started with another list of nodes; give all nodes the same list")]
    OtherList(String),
    #[error("{0} is joining a cluster, so a new one must not be founded")]
    Joining(String),
    #[error("no node has data, so {0} is going to found the cluster")]
    Founder(String),
    #[error(
        "no node has data, but the secret was made with `--existing`, and cannot found a cluster. Check that the nodes' \
         disks are mounted, restore a backup, or make new secrets for a new cluster"
    )]
    CannotFound,
    #[error(
        "a cluster exists, but has no leader. This node joins once a majority of its voters is running. If they have \
         lost their disks for good, see \"Loss of quorum\" in the manual"
    )]
    NoLeader,
    #[error("cannot join through {0}: {1}")]
    Refused(String, String),
    #[error("a node gave a different answer when it was asked again whether it has data")]
    Changed,
}

/// For each address in the configured list of nodes, that node's answer to whether it has data, or why it did not
/// answer.
pub(super) type Answers = BTreeMap<String, Result<Presence, String>>;

/// What a node without data does after asking all listed nodes: found the cluster, or join it through one of these
/// addresses.
#[derive(PartialEq, Eq, Debug)]
enum Step {
    Found,
    JoinThrough(Vec<String>),
}

/// Decides from the nodes' answers whether this node, which has `own_key`, founds the cluster, joins it or keeps
/// waiting. Also returns the node's own address among the listed ones. Performs no I/O.
fn decide(declaration: &Declaration, own_key: PublicKey, answers: &Answers) -> Result<(String, Step), Wait> {
    let present = || answers.iter().filter_map(|(address, answer)| Some((address, answer.as_ref().ok()?)));
    let absent = answers.iter().filter_map(|(address, answer)| Some(format!("{address} {}", answer.as_ref().err()?)));
    let absent = Vec::from_iter(absent).join("; ");

    let Some((own_address, _)) = present().find(|(_, presence)| presence.public_key == own_key) else {
        let cause = if absent.is_empty() { "all of them lead to other nodes".into() } else { absent };
        return Err(Wait::OwnName(cause));
    };
    let members = present().filter(|(_, presence)| presence.stage == Stage::Member);
    let members = Vec::from_iter(members.map(|(address, _)| address.clone()));
    if !members.is_empty() {
        return Ok((own_address.clone(), Step::JoinThrough(members)));
    }

    if !absent.is_empty() {
        return Err(Wait::Absent(absent));
    }
    let mut addresses_by_key = BTreeMap::new();
    for (address, presence) in present() {
        if let Some(other) = addresses_by_key.insert(presence.public_key, address) {
            return Err(Wait::SameNode(other.clone(), address.clone()));
        }
        match &presence.stage {
            Stage::Empty { nodes } if *nodes == declaration.nodes => {}
            // With different lists, two nodes could each take themselves for the founder.
            Stage::Empty { .. } => return Err(Wait::OtherList(address.clone())),
            Stage::Joining | Stage::Member => return Err(Wait::Joining(address.clone())),
        }
    }
    let founder = declaration.nodes.first().expect("the node's own address is declared");
    if declaration.secret.founding.is_none() {
        Err(Wait::CannotFound)
    } else if founder != own_address {
        Err(Wait::Founder(founder.clone()))
    } else {
        Ok((own_address.clone(), Step::Found))
    }
}

/// A node that has no data yet.
pub struct Newcomer<'a> {
    pub declaration: &'a Declaration,
    /// The transport to the other nodes. It must connect with the node's own key, and accept connections both for that
    /// key and for the key that is derived from the cluster secret.
    pub transport: &'a dyn JoinTransport,
    /// The node's own key, which must be new.
    pub public_key: PublicKey,
    /// Returns the addresses that the node advertises, given its own entry in the configured list of nodes.
    pub addresses_at: &'a (dyn Fn(&str) -> Addresses + Sync),
}

impl Newcomer<'_> {
    /// Waits until the node has joined the cluster or may found it. Meanwhile, answers the nodes that ask on `inbox`.
    ///
    /// The caller then has to store the node's data. The node gives no answer until it runs with that data.
    pub async fn enter(&self, mut inbox: Inbox) -> Entry {
        let is_joining = AtomicBool::new(false);
        tokio::select! { biased;
            never = self.answer_others(&mut inbox, &is_joining) => match never {},
            entry = self.keep_trying(&is_joining) => entry,
        }
    }

    async fn answer_others(&self, inbox: &mut Inbox, is_joining: &AtomicBool) -> Infallible {
        while let Some(mut incoming) = inbox.recv().await {
            let Ok(Ok(Some(frame))) = timeout(FRAME_TIMEOUT, incoming.link.recv()).await else { continue };
            if !self.declaration.secret.is_proof(&frame) {
                continue;
            }
            let stage = if is_joining.load(Ordering::Relaxed) {
                Stage::Joining
            } else {
                Stage::Empty { nodes: self.declaration.nodes.clone() }
            };
            join::respond(incoming.link, &Presence { public_key: self.public_key, stage }).await;
        }
        std::future::pending().await
    }

    async fn keep_trying(&self, is_joining: &AtomicBool) -> Entry {
        let mut logged: Option<(Wait, Instant)> = None;
        loop {
            let reason = match self.try_once(is_joining).await {
                Ok(entry) => return entry,
                Err(reason) => reason,
            };
            if logged.as_ref().is_none_or(|(last, at)| *last != reason || at.elapsed() >= REMINDER_INTERVAL) {
                info!("this node has no data, and is waiting: {reason}");
                logged = Some((reason, Instant::now()));
            }
            sleep(ROUND_PAUSE).await;
        }
    }

    async fn try_once(&self, is_joining: &AtomicBool) -> Result<Entry, Wait> {
        let answers = ask_all(self.declaration, self.transport).await;
        let (address, step) = decide(self.declaration, self.public_key, &answers)?;
        match step {
            Step::Found => {
                let is_confirmed = ask_all(self.declaration, self.transport).await == answers;
                if is_confirmed { Ok(Entry::Found { address }) } else { Err(Wait::Changed) }
            }
            Step::JoinThrough(members) => {
                // The join request may succeed at any moment, so until it has ended, this node must not tell others
                // that it has no data.
                is_joining.store(true, Ordering::Relaxed);
                let joined = self.join_through(&members, &address).await;
                is_joining.store(joined.is_ok(), Ordering::Relaxed);
                Ok(Entry::Joined { address, welcome: joined? })
            }
        }
    }

    /// Asks each of `members` in turn to admit this node.
    async fn join_through(&self, members: &[String], own_address: &str) -> Result<JoinResponse, Wait> {
        let secret = &self.declaration.secret;
        let mut reason = Wait::NoLeader;
        for member in members {
            let request = JoinRequest { secret: secret.proof(), addresses: (self.addresses_at)(own_address) };
            let joined = match self.transport.join(member, secret.identity().public_key()).await {
                Ok(link) => join::request(link, request).await,
                Err(error) => Err(JoinError::Link(error.to_string())),
            };
            match joined {
                Ok(welcome) => return Ok(welcome),
                Err(JoinError::NoLeader) => {}
                Err(error) => reason = Wait::Refused(member.clone(), error.to_string()),
            }
        }
        Err(reason)
    }
}

/// Asks the node at each declared address whether it has data.
pub(super) async fn ask_all(declaration: &Declaration, transport: &dyn JoinTransport) -> Answers {
    let ask_in_time = async |address: &String| {
        let answer = timeout(ANSWER_TIMEOUT, ask(declaration, transport, address)).await;
        let answer = answer.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        (address.clone(), answer.map_err(|error| describe_failure(&error)))
    };
    join_all(declaration.nodes.iter().map(ask_in_time)).await.into_iter().collect()
}

async fn ask(declaration: &Declaration, transport: &dyn JoinTransport, address: &str) -> io::Result<Presence> {
    let mut link = transport.join(address, declaration.secret.identity().public_key()).await?;
    link.send(Bytes::copy_from_slice(&declaration.secret.proof().0)).await?;
    let frame = link.recv().await?.ok_or(io::ErrorKind::ConnectionReset)?;
    super::decode_frame(&frame)
}

/// Says why a node has not answered. The text is meant to follow the node's address, as in `hub2 does not answer
/// over UDP`.
fn describe_failure(error: &io::Error) -> String {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        // The handshake has failed, which it does if the node cannot present the secret's identity.
        Some(quinn::ConnectionError::TransportError(_)) => "was started with another secret, or with none".into(),
        _ if error.kind() == io::ErrorKind::TimedOut => "does not answer over UDP".into(),
        _ => format!("cannot be reached ({error})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::secret::{ClusterSecret, Founding};
    use forge_event::Digest;

    fn declaration() -> Declaration {
        let founding = Founding {
            ca_pem: String::new(),
            ca_key_pem: String::new(),
            admin_key: Digest([1; 32]),
            agent_token: Digest([2; 32]),
        };
        Declaration {
            nodes: ["a", "b", "c"].map(String::from).into(),
            secret: ClusterSecret::new([0; 32], Some(founding)),
        }
    }

    /// Returns the answers of a, b and c, each of which is `empty`, `joining`, `member`, `silent`, or `alone` if it is
    /// empty and has declared only itself. A node's key repeats the letter of its name.
    fn answers(words: &str) -> Answers {
        let answer = |(address, word): (String, &str)| {
            let stage = match word {
                "empty" => Ok(Stage::Empty { nodes: declaration().nodes }),
                "alone" => Ok(Stage::Empty { nodes: [address.clone()].into() }),
                "joining" => Ok(Stage::Joining),
                "member" => Ok(Stage::Member),
                _ => Err("is silent".to_owned()),
            };
            let public_key = [address.as_bytes()[0]; 32];
            (address, stage.map(|stage| Presence { public_key, stage }))
        };
        declaration().nodes.into_iter().zip(words.split(' ')).map(answer).collect()
    }

    fn step_of(node: u8, words: &str) -> Result<Step, Wait> {
        decide(&declaration(), [node; 32], &answers(words)).map(|(_, step)| step)
    }

    #[test]
    fn only_the_first_node_founds_and_only_if_all_are_empty() {
        assert_eq!(step_of(b'a', "empty empty empty"), Ok(Step::Found));
        assert_eq!(step_of(b'b', "empty empty empty"), Err(Wait::Founder("a".into())));
        assert_eq!(step_of(b'a', "empty empty silent"), Err(Wait::Absent("c is silent".into())));
        assert_eq!(step_of(b'a', "empty joining empty"), Err(Wait::Joining("b".into())));
        assert_eq!(step_of(b'a', "empty empty alone"), Err(Wait::OtherList("c".into())));
        assert!(matches!(step_of(b'z', "empty empty empty"), Err(Wait::OwnName(_))));
    }

    #[test]
    fn one_member_is_enough_to_try_joining() {
        assert_eq!(step_of(b'a', "empty silent member"), Ok(Step::JoinThrough(vec!["c".into()])));
    }

    #[test]
    fn two_names_of_one_node_found_nothing() {
        let mut answers = answers("empty empty empty");
        answers.insert("c".into(), answers["a"].clone());
        assert_eq!(decide(&declaration(), [b'a'; 32], &answers), Err(Wait::SameNode("a".into(), "c".into())));
    }

    #[test]
    fn secret_for_an_existing_cluster_founds_nothing() {
        let declaration = Declaration { secret: ClusterSecret::new([0; 32], None), ..declaration() };
        assert_eq!(decide(&declaration, [b'a'; 32], &answers("empty empty empty")), Err(Wait::CannotFound));
    }
}
