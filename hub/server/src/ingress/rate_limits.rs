//! Rate limits per API key, user, project and provider. Each node counts independently, since the limits exist to
//! protect that node.

use super::limits::RestLimits;
use super::response::{self, ApiError};
use axum::http::{HeaderMap, HeaderName};
use forge_api::{Code, Problem};
use forge_event::{KeyId, PoolPolled, ProjectId, ProviderId, UserId, codec};
use governor::clock::DefaultClock;
use governor::middleware::StateInformationMiddleware;
use governor::state::keyed::HashMapStateStore;
use governor::{Quota, RateLimiter};
use std::hash::Hash;
use std::num::NonZeroU32;

// Source: draft-ietf-httpapi-ratelimit-headers.
const RATE_LIMIT: HeaderName = HeaderName::from_static("ratelimit");
const RATE_LIMIT_POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");

/// Limit on the data, in KiB per second, that one provider's pools may add to the log. A pool starts machines on
/// demand, and polls the hub to report on them.
const POLL_KIB_PER_SECOND: NonZeroU32 = NonZeroU32::new(2).unwrap();
/// The burst that is allowed beyond `POLL_KIB_PER_SECOND`. It has room for several polls of the largest size.
const POLL_BURST_KIB: NonZeroU32 = NonZeroU32::new(2048).unwrap();

/// This node's rate limiters: for requests by key, user and project, and for pool polls by provider.
pub struct RateLimits {
    limits: RestLimits,
    keys: Limiter<KeyId>,
    users: Limiter<UserId>,
    projects: Limiter<ProjectId>,
    polls: Limiter<ProviderId>,
}

type Limiter<K> = RateLimiter<K, HashMapStateStore<K>, DefaultClock, StateInformationMiddleware>;

/// A caller's remaining quota in the current second.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Remaining {
    limits: RestLimits,
    key: u32,
    project: Option<u32>,
}

impl RateLimits {
    pub fn new(limits: RestLimits) -> RateLimits {
        let polls = Quota::per_second(POLL_KIB_PER_SECOND).allow_burst(POLL_BURST_KIB);
        RateLimits {
            limits,
            keys: limiter(limits.requests_per_key),
            users: limiter(requests_per_user(limits)),
            projects: limiter(limits.requests_per_project),
            polls: RateLimiter::hashmap(polls).with_middleware(),
        }
    }

    /// Counts a poll from a provider's pool of on-demand machines against that provider's rate limit, before the poll
    /// is written to the log. Each poll counts by its size in whole KiB.
    ///
    /// # Errors
    /// 429 if that limit is exceeded.
    pub fn count_poll(&self, poll: &PoolPolled) -> Result<(), ApiError> {
        let kib = NonZeroU32::new(codec::encoded_len(poll).div_ceil(1024) as u32).expect("a poll is not empty");
        if matches!(self.polls.check_key_n(&poll.provider, kib), Ok(Ok(_))) {
            return Ok(());
        }
        let detail = format!(
            "the pools of provider {} exceeded their limit of {POLL_KIB_PER_SECOND} KiB of recorded polls per second \
             on this node",
            poll.provider
        );
        Err(Problem::new(Code::RateLimited, detail).into())
    }

    /// Counts a request against the rate limits of its API key, user and project. Returns the remaining quota, and
    /// whether the request is allowed.
    ///
    /// # Errors
    /// 429 if a limit is exceeded.
    pub fn count(
        &self,
        key: KeyId,
        user: Option<UserId>,
        project: Option<ProjectId>,
    ) -> (Remaining, Result<(), ApiError>) {
        // A quota is the number of requests that were left before this one, so 0 means that the limit is exceeded.
        let key_quota = take_quota(&self.keys, &key);
        // A request that exceeds one limit does not count against the wider ones.
        if key_quota > 0
            && project.is_some()
            && let Some(user) = user
            && take_quota(&self.users, &user) == 0
        {
            let limit = requests_per_user(self.limits);
            let detail = format!("user {user} exceeded {limit} requests per second, half of the project's limit");
            let remaining = Remaining { limits: self.limits, key: key_quota - 1, project: Some(0) };
            return (remaining, Err(Problem::new(Code::RateLimited, detail).into()));
        }
        // If the key is over its limit, the project is not charged. The stand-in quota of 1 is reported as 0 remaining.
        let project_quota = project.map(|project| if key_quota > 0 { take_quota(&self.projects, &project) } else { 1 });
        let remaining = Remaining {
            limits: self.limits,
            key: key_quota.saturating_sub(1),
            project: project_quota.map(|left| left.saturating_sub(1)),
        };
        let exceeded = match (key_quota, project_quota) {
            (0, _) => format!(
                "key {key} exceeded its limit of {} requests per second on this node",
                self.limits.requests_per_key
            ),
            (_, Some(0)) => {
                let project = project.unwrap_or_default();
                format!(
                    "project {project} exceeded its limit of {} requests per second on this node",
                    self.limits.requests_per_project
                )
            }
            _ => return (remaining, Ok(())),
        };
        (remaining, Err(Problem::new(Code::RateLimited, exceeded).into()))
    }
}

impl Remaining {
    /// Sets the `RateLimit` and `RateLimit-Policy` headers.
    pub fn write(self, headers: &mut HeaderMap) {
        let Remaining { limits, key, project } = self;
        let per_key = limits.requests_per_key;
        let per_project = limits.requests_per_project;
        // `q` is the quota per window of `w` seconds, and `r` is what remains of it for the next `t` seconds.
        let mut policy = format!("\"key\";q={per_key};w=1");
        let mut left = format!("\"key\";r={key};t=1");
        if let Some(project) = project {
            policy += &format!(", \"project\";q={per_project};w=1");
            left += &format!(", \"project\";r={project};t=1");
        }
        response::set_header(headers, RATE_LIMIT_POLICY, &policy);
        response::set_header(headers, RATE_LIMIT, &left);
    }
}

/// Returns one user's share of a project's rate. The limit per key is not enough, because users can create keys.
fn requests_per_user(limits: RestLimits) -> NonZeroU32 {
    NonZeroU32::new(limits.requests_per_project.get() / 2).unwrap_or(NonZeroU32::MIN)
}

fn limiter<K: Hash + Eq + Clone>(per_second: NonZeroU32) -> Limiter<K> {
    RateLimiter::hashmap(Quota::per_second(per_second)).with_middleware()
}

/// Counts a request. Returns the quota that was left before it, which is 0 if it exceeds the limit.
fn take_quota<K: Hash + Eq + Clone>(limiter: &Limiter<K>, who: &K) -> u32 {
    limiter.check_key(who).map_or(0, |state| state.remaining_burst_capacity().saturating_add(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ingress::LimitsConfig;

    #[test]
    fn user_with_many_keys_leaves_requests_for_colleagues() {
        let set = LimitsConfig { requests_per_project: NonZeroU32::new(4), ..LimitsConfig::default() };
        let rates = RateLimits::new(RestLimits::of(&set, 100));
        let is_accepted = |key, user| rates.count(KeyId(key), Some(UserId(user)), Some(ProjectId(4))).1.is_ok();
        assert!((1..100).filter(|key| is_accepted(*key, 1)).count() < 99);
        assert!(is_accepted(100, 2));
    }

    #[test]
    fn requests_count_against_both_key_and_project() {
        let limit = NonZeroU32::new;
        let set =
            LimitsConfig { requests_per_key: limit(3), requests_per_project: limit(4), ..LimitsConfig::default() };
        let rates = RateLimits::new(RestLimits::of(&set, 100));
        let one = KeyId(1);
        let other = KeyId(2);
        let project = Some(ProjectId(4));
        let first = rates.count(one, None, project);
        assert!(first.1.is_ok());
        let mut headers = HeaderMap::new();
        first.0.write(&mut headers);
        assert_eq!(headers[RATE_LIMIT_POLICY], "\"key\";q=3;w=1, \"project\";q=4;w=1");
        assert_eq!(headers[RATE_LIMIT], "\"key\";r=2;t=1, \"project\";r=3;t=1");
        assert!(rates.count(one, None, project).1.is_ok() && rates.count(one, None, project).1.is_ok());
        let over = rates.count(one, None, project).1.expect_err("the key's limit is 3");
        assert!(over.0.detail.contains("key k1"), "{}", over.0.detail);
        assert!(rates.count(other, None, project).1.is_ok());
        let over = rates.count(other, None, project).1.expect_err("the project's limit is 4");
        assert!(over.0.detail.contains("project p4"), "{}", over.0.detail);
        assert!(rates.count(other, None, None).1.is_ok(), "a cluster key has no project limit");
    }
}
