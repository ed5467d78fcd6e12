//! Enrolment tokens. The state has only their digests.
//!
//! An agent presents a token once, in order to join a provider's agents. A token is *reusable* unless it is limited to
//! one use, and *spent* once it has reached its limit. A token *ends* when it is spent, revoked or expired. A day after
//! its end it is *forgotten* (removed from the state), but a reusable token stays while any of its agents do. An
//! *anchor* is an agent that the operator trusts to settle disputes about results.

use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use crate::rejection::{Admitted, Rejection, check_name, ensure};
use alloc::string::String;
use forge_event::{AgentEnrolled, Digest, DurationMs, EnrolmentCreated, EventIndex, ProviderId, Timestamp};
use serde::{Deserialize, Serialize};

pub use forge_contract::states::EnrolmentState;

/// How long an enrolment token stays in the state after it has stopped working. During that time it is still listed,
/// and a retry of the request that created it can still be answered.
const ENDED_KEPT: DurationMs = DurationMs(86_400_000);

/// A token with which agents enrol.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Enrolment {
    pub provider: ProviderId,
    /// Whether agents that enrol with the token become anchors: agents that the operator trusts to settle disputes
    /// about results.
    pub anchor: bool,
    pub name: Option<String>,
    pub expires_at: Option<Timestamp>,
    /// Maximum number of agents that may enrol with the token, or `None` for no limit.
    pub uses_max: Option<u32>,
    pub use_count: u64,
    /// For a reusable token, the number of its agents that are still in the state. The token is kept while any are.
    agent_count: u32,
    is_revoked: bool,
    token_digest: Digest,
    /// When the token stops or stopped working, or `None` if it may work forever.
    ends_at: Option<Timestamp>,
}

impl Enrolment {
    /// Returns the record of an unused token.
    pub fn new(
        EnrolmentCreated { provider, anchor, name, expires_at, uses_max, token_digest }: EnrolmentCreated,
    ) -> Self {
        Enrolment {
            provider,
            anchor,
            name,
            expires_at,
            uses_max,
            use_count: 0,
            agent_count: 0,
            is_revoked: false,
            token_digest,
            ends_at: None,
        }
    }

    /// Returns whether the token was created for more than one agent.
    pub fn is_reusable(&self) -> bool {
        self.uses_max != Some(1)
    }

    /// Returns whether the token can be used at time `at`, and if not, why.
    pub fn state(&self, at: Timestamp) -> EnrolmentState {
        if self.is_revoked {
            EnrolmentState::Revoked
        } else if self.is_spent() {
            EnrolmentState::Spent
        } else if self.expires_at.is_some_and(|expiry| expiry <= at) {
            EnrolmentState::Expired
        } else {
            EnrolmentState::Active
        }
    }

    fn is_spent(&self) -> bool {
        self.uses_max.is_some_and(|max| self.use_count >= max.into())
    }
}

/// The tokens that work, or did until recently. Each is identified by its `enrolment.created` event.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Enrolments {
    enrolments: CowMap<EventIndex, Enrolment>,
    by_token: CowMap<Digest, EventIndex>,
    by_end: CowSet<(Timestamp, EventIndex)>,
    counts: CowMap<ProviderId, u32>,
}

impl_root!(Enrolments { enrolments, by_token, by_end, counts });

impl Enrolments {
    /// Returns the token that the event `id` created.
    pub fn get(&self, id: EventIndex) -> Option<&Enrolment> {
        self.enrolments.get(&id)
    }

    /// Returns all tokens, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (EventIndex, &Enrolment)> {
        self.enrolments.iter().map(|(id, enrolment)| (*id, enrolment))
    }

    /// Returns the token that has this digest.
    pub fn with_token(&self, token: &Digest) -> Option<(EventIndex, &Enrolment)> {
        let id = *self.by_token.get(token)?;
        Some((id, self.get(id)?))
    }

    /// Returns the number of tokens that belong to a provider.
    pub(crate) fn count_of(&self, provider: ProviderId) -> u32 {
        self.counts.get(&provider).copied().unwrap_or(0)
    }

    /// Returns the token that is due to be removed from the state next, and the time of its removal.
    pub(crate) fn next_to_forget(&self) -> Option<(Timestamp, EventIndex)> {
        self.by_end.first().map(|(end, id)| (end.after(ENDED_KEPT), *id))
    }

    /// Checks that a token which is being created is unique and can be used.
    pub(super) fn admit_new(&self, e: &EnrolmentCreated, now: Timestamp) -> Admitted {
        if let Some(name) = &e.name {
            check_name("/name", name)?;
        }
        // Only a single-use token may enrol an anchor. Reusable tokens leak through machine images and job scripts, and
        // whoever controls an anchor decides which results count as correct.
        ensure(!e.anchor || e.uses_max == Some(1), || {
            Rejection::out_of_range("/anchor", "a reusable token cannot enrol anchors; create a token for each anchor")
        })?;
        let is_usable = e.expires_at.is_none_or(|expiry| expiry > now) && e.uses_max != Some(0);
        ensure(is_usable && !self.by_token.contains(&e.token_digest), || {
            Rejection::internal(
                "a new enrolment token must be unique, must not have expired, and must allow at least one use",
            )
        })
    }

    /// Checks that an agent may enrol with the token that it presents, and returns the token.
    pub(super) fn admit_use(&self, e: &AgentEnrolled, at: Timestamp) -> Result<&Enrolment, Rejection> {
        let enrolment = self.get(e.enrolment).ok_or(Rejection::TokenUnknown)?;
        match enrolment.state(at) {
            EnrolmentState::Active => {}
            EnrolmentState::Spent => return Err(Rejection::EnrolmentSpent),
            EnrolmentState::Expired | EnrolmentState::Revoked | EnrolmentState::Unknown => {
                return Err(Rejection::TokenUnknown);
            }
        }
        ensure((enrolment.provider, enrolment.anchor) == (e.provider, e.anchor), || {
            Rejection::internal("the agent's provider or anchor flag differs from that of its enrolment token")
        })?;
        Ok(enrolment)
    }

    pub(super) fn create(&mut self, id: EventIndex, e: &EnrolmentCreated) {
        self.enrolments.insert(id, Enrolment::new(e.clone()));
        *self.counts.get_or_default(e.provider) += 1;
        self.by_token.insert(e.token_digest, id);
        if let Some(expiry) = e.expires_at {
            self.end_by(id, expiry);
        }
    }

    /// Counts an agent's enrolment with the token `id` at time `at`, and returns whether the token is reusable.
    pub(super) fn record_use(&mut self, id: EventIndex, at: Timestamp) -> bool {
        let enrolment = self.enrolment_mut(id);
        enrolment.use_count += 1;
        let is_reusable = enrolment.is_reusable();
        // Only a reusable token has to stay in the state for its agents, so only such a token counts them.
        if is_reusable {
            enrolment.agent_count += 1;
        }
        if enrolment.is_spent() {
            self.end_by(id, at);
        }
        // This also cancels a scheduled removal, if a reusable token has just gained its only agent.
        self.schedule_removal(id);
        is_reusable
    }

    /// Records that an agent which enrolled with the reusable token `id` has been removed from the state. Once its last
    /// agent is gone, a token that has stopped working can be removed too.
    pub(super) fn forget_agent(&mut self, id: EventIndex) {
        self.enrolment_mut(id).agent_count -= 1;
        self.schedule_removal(id);
    }

    pub(super) fn revoke(&mut self, id: EventIndex, at: Timestamp) {
        self.enrolment_mut(id).is_revoked = true;
        self.end_by(id, at);
    }

    /// Removes a token from the state and from the indexes.
    pub(super) fn forget(&mut self, id: EventIndex) {
        // The token may be gone already: a pool's machine removes its token when it ends, which can be after the token
        // has expired and been forgotten.
        let Some(enrolment) = self.enrolments.remove(&id) else { return };
        *self.counts.get_or_default(enrolment.provider) -= 1;
        self.by_token.remove(&enrolment.token_digest);
        if let Some(end) = enrolment.ends_at {
            self.by_end.remove(&(end, id));
        }
    }

    /// Records that a token stops working at `at`, unless it does so earlier.
    fn end_by(&mut self, id: EventIndex, at: Timestamp) {
        let enrolment = self.enrolment_mut(id);
        let end = enrolment.ends_at.map_or(at, |end| end.min(at));
        if let Some(old) = enrolment.ends_at.replace(end) {
            self.by_end.remove(&(old, id));
        }
        self.schedule_removal(id);
    }

    /// Schedules a token's removal from the state, if it has an end time and none of its agents remain.
    fn schedule_removal(&mut self, id: EventIndex) {
        let Enrolment { ends_at, agent_count, .. } = *self.enrolment_mut(id);
        if let Some(end) = ends_at {
            self.by_end.set_member((end, id), agent_count == 0);
        }
    }

    fn enrolment_mut(&mut self, id: EventIndex) -> &mut Enrolment {
        self.enrolments.get_mut(&id).expect("events refer only to known tokens")
    }
}
