//! Admission of idempotency keys, and of facts about projects and blobs.
//!
//! A *fact* is an event that reports something from outside, and admission checks it before it enters the log. A client
//! sends an *idempotency key* so that a repeated request takes effect only once. Such keys are remembered for a day,
//! and are unique within a *scope*: the project or the provider of the API key. In a `RequestOrigin`, `key` is the API
//! key and `idempotency` is the idempotency key. A *blob* is a stored file, addressed by its digest.

use super::{IDEMPOTENCY_COUNT_MAX, Project, Tenants, USER_IDEMPOTENCY_COUNT_MAX};
use crate::rejection::{Admitted, Rejection, check_name, ensure};
use forge_event::{BlobRecorded, Elapsed, Event, EventIndex, Fact, ProjectId, RequestOrigin};

impl Tenants {
    /// Returns the event of an earlier request with the same idempotency key.
    ///
    /// # Errors
    /// If the key was used for a different request.
    pub fn earlier_commit(&self, by: &RequestOrigin, now: Elapsed) -> Result<Option<EventIndex>, Rejection> {
        let Some(idempotency) = by.idempotency else { return Ok(None) };
        let Some(first) = self.prior_request(self.idempotency_scope(by.key), idempotency, now) else { return Ok(None) };
        ensure(first.request == by.request, || Rejection::IdempotencyKeyReuse { first: first.index })?;
        Ok(Some(first.index))
    }

    /// Checks that a request's idempotency key is unused, and that its user and project have room for it.
    pub(crate) fn admit_request(&self, by: &RequestOrigin, now: Elapsed) -> Admitted {
        let Some(idempotency) = by.idempotency else { return Ok(()) };
        let scope = self.idempotency_scope(by.key);
        if let Some(prior) = self.prior_request(scope, idempotency, now) {
            return Err(Rejection::IdempotencyKeyReuse { first: prior.index });
        }
        let scope_count = self.request_counts.get(&scope).copied().unwrap_or(0);
        let user_count = self.user_of(by.key).map_or(0, |user| self.idempotency_key_count(user));
        let has_room = scope_count < IDEMPOTENCY_COUNT_MAX && user_count < USER_IDEMPOTENCY_COUNT_MAX;
        // At the limit, an expired key can still make room, because recording this request removes it.
        ensure(has_room || self.expired_request(scope, now).is_some(), || Rejection::IdempotencyFull)
    }

    pub(crate) fn key_of(&self, fact: &Fact) -> Option<&super::Key> {
        self.key(fact.origin?.key?)
    }

    pub(crate) fn require(&self, id: ProjectId) -> Result<&Project, Rejection> {
        self.project(id).ok_or_else(|| Rejection::not_found(id))
    }

    /// Returns a project if the request may act on it. Other projects are reported as not found.
    pub(crate) fn require_access(&self, by: Option<&RequestOrigin>, id: ProjectId) -> Result<&Project, Rejection> {
        let key = by.and_then(|by| self.key(by.key?));
        ensure(key.is_none_or(|key| key.sees(Some(id))), || Rejection::not_found(id))?;
        self.require(id)
    }

    /// Checks a fact about projects or blobs.
    pub(crate) fn admit(&self, fact: &Fact) -> Admitted {
        match &fact.event {
            Event::ProjectCreated(e) => {
                check_name("/name", &e.name)?;
                check_weight(e.weight)
            }
            Event::ProjectChanged(e) => {
                self.require(e.project)?;
                if let Some(name) = &e.name {
                    check_name("/name", name)?;
                }
                e.weight.map_or(Ok(()), check_weight)
            }
            Event::QuotaSet(e) => {
                let current = self.require(e.project)?.quota_set;
                // This is a compare-and-swap: `replaces` is the event that set the quota which the client has seen.
                ensure(e.replaces.is_none_or(|seen| seen == current), || Rejection::StaleEtag { current })
            }
            Event::ProjectRetentionSet(e) => self.require_access(fact.origin.as_ref(), e.project).map(drop),
            Event::BlobRecorded(e) => {
                self.require_access(fact.origin.as_ref(), e.project)?;
                self.admit_blob(e)
            }
            other => unreachable!("{} is not a fact about tenants", other.name()),
        }
    }

    /// Checks a blob's names, and that it agrees with what the project already has.
    fn admit_blob(&self, e: &BlobRecorded) -> Admitted {
        if let Some(name) = &e.name {
            check_name("/name", name)?;
        }
        if let Some(media_type) = &e.media_type {
            check_name("/media_type", media_type)?;
        }
        if let Some(existing) = self.blobs.get(e.project, &e.digest) {
            return ensure(existing.bytes == e.bytes, || {
                Rejection::internal("the project already has a blob with this digest, but with a different size")
            });
        }
        // A request that skipped its upload relied on the project having the blob. It has been deleted since and its
        // contents may be gone, so reject the request.
        ensure(!e.is_reused, || Rejection::not_found(alloc::format!("blob {}", e.digest)))
    }

    /// Checks that a project has room for one more blob.
    pub(crate) fn check_blob_quota(&self, e: &BlobRecorded) -> Admitted {
        let project = self.require(e.project)?;
        let bytes_max = project.blob_bytes_max();
        let count_max = project.blob_count_max();
        let used = self.blobs.usage(e.project);
        // A blob that a job writes may take the project beyond its quota, so `room` can be more than the quota leaves.
        let room = self.blob_quota_left(e.project, e.job);
        ensure(e.bytes <= room.bytes && room.blobs > 0, || Rejection::QuotaExceeded {
            detail: alloc::format!(
                "a blob of {} bytes would exceed the quota of project `{}`: {} of {bytes_max} bytes and {} of {count_max} \
                 blobs are in use",
                e.bytes,
                project.name,
                used.bytes,
                used.count,
            ),
        })
    }
}

fn check_weight(weight: u16) -> Admitted {
    ensure((1..=1000).contains(&weight), || Rejection::out_of_range("/weight", "must be between 1 and 1000"))
}
