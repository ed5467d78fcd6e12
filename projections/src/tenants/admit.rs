//! Authorisation of facts, and admission of those about projects, keys and blobs.

use super::{IDEMPOTENCY_COUNT_MAX, Project, Tenants, provider_keys};
use crate::agents::Agents;
use crate::rejection::{Admitted, Rejection, check_name, ensure};
use forge_event::*;

impl Tenants {
    /// Checks that the API key behind a fact may cause it, and that its idempotency key is unused.
    pub(crate) fn authorise(&self, fact: &Fact, now: Clocks, agents: &Agents) -> Admitted {
        let scope = match &fact.event {
            // The hub itself records a job's intermediate blobs.
            Event::BlobRecorded(e) if e.job.is_some() => None,
            Event::BlobRecorded(e) if e.is_private => Some(Scope::JobsWrite),
            // A node creates an admin key for whoever can write to its data directory.
            Event::KeyCreated(e) if fact.origin.is_none() && e.scopes.contains(&Scope::ClusterAdmin) => None,
            // It also deletes what has expired.
            Event::BlobDeleted(_) | Event::JobDeleted(_) if fact.origin.is_none() => None,
            // The hub closes a job whose client has vanished.
            Event::JobChanged(e) if fact.origin.is_none() && e.changes == [JobChange::Closed] => None,
            Event::ProjectRetentionSet(_) | Event::ProjectConsentSet(_)
                if self.key_of(fact).is_some_and(|key| key.has(Scope::ClusterAdmin)) =>
            {
                Some(Scope::ClusterAdmin)
            }
            event => event.scope(),
        };
        let by = fact.origin.unwrap_or_default();
        if let Some(id) = by.key {
            let key = self.key(id).filter(|key| key.is_live(now.at)).ok_or(Rejection::KeyNotLive(id))?;
            let scope = scope.ok_or_else(|| Rejection::internal("a request cannot cause this fact"))?;
            match key.provider {
                Some(provider) => provider_keys::authorise(provider, &fact.event, scope, agents)?,
                None => ensure(key.has(scope), || Rejection::Forbidden { scope })?,
            }
        } else {
            // The first batch creates the first key.
            let is_exempt = self.keys.is_empty();
            ensure(scope.is_none() || is_exempt, || Rejection::internal("this fact requires an API key"))?;
        }
        let Some(idempotency) = by.idempotency else { return Ok(()) };
        let scope = self.idempotency_scope(by.key);
        if let Some(prior) = self.prior_request(scope, idempotency, now.elapsed) {
            return Err(Rejection::IdempotencyKeyReuse { first: prior.index });
        }
        let count = self.request_counts.get(&scope).copied().unwrap_or(0);
        ensure(count < IDEMPOTENCY_COUNT_MAX || self.expired_request(scope, now.elapsed).is_some(), || {
            Rejection::IdempotencyFull
        })
    }

    fn key_of(&self, fact: &Fact) -> Option<&super::Key> {
        self.key(fact.origin?.key?)
    }

    pub(crate) fn require(&self, id: ProjectId) -> Result<&Project, Rejection> {
        self.project(id).ok_or_else(|| Rejection::not_found(id))
    }

    /// Returns a project if the request may act on it. Other projects are reported as not found.
    pub(crate) fn require_access(&self, by: Option<&RequestOrigin>, id: ProjectId) -> Result<&Project, Rejection> {
        let key = by.and_then(|by| self.key(by.key?));
        ensure(key.is_none_or(|key| key.project == Some(id) || key.has(Scope::ClusterAdmin)), || {
            Rejection::not_found(id)
        })?;
        self.require(id)
    }

    /// Checks a fact about projects, keys or blobs.
    pub(crate) fn admit(&self, fact: &Fact) -> Admitted {
        match &fact.event {
            Event::ProjectCreated(e) => {
                check_name("/name", &e.name)?;
                check_weight(e.weight)
            }
            Event::ProjectChanged(e) => {
                self.require(e.project)?;
                e.name.as_deref().map_or(Ok(()), |name| check_name("/name", name))?;
                e.weight.map_or(Ok(()), check_weight)
            }
            Event::QuotaSet(e) => {
                let current = self.require(e.project)?.quota_set;
                ensure(e.replaces.is_none_or(|seen| seen == current), || Rejection::StaleEtag { current })
            }
            Event::ProjectRetentionSet(e) => {
                self.require_access(fact.origin.as_ref(), e.project)?;
                // Retention deletes uploads as well as jobs.
                let may_delete_blobs = |key: &super::Key| key.has(Scope::Blobs) || key.has(Scope::ClusterAdmin);
                ensure(self.key_of(fact).is_some_and(may_delete_blobs), || Rejection::Forbidden { scope: Scope::Blobs })
            }
            Event::KeyCreated(e) if e.provider.is_some() => {
                check_name("/label", &e.label)?;
                ensure(e.scopes.is_empty() && e.project.is_none(), || {
                    Rejection::out_of_range("/provider", "a provider key cannot have scopes or a project")
                })
            }
            Event::KeyCreated(e) => {
                check_name("/label", &e.label)?;
                ensure(!e.scopes.is_empty() && e.scopes.is_sorted_by(|a, b| a < b), || {
                    Rejection::out_of_range("/scopes", "must list at least one scope, without duplicates")
                })?;
                e.project.map_or(Ok(()), |project| self.require(project).map(drop))
            }
            Event::KeyRevoked(e) => {
                let key = self.key(e.key).ok_or_else(|| Rejection::not_found(e.key))?;
                ensure(key.revoked.is_none(), || {
                    Rejection::invalid_transition("revoke the key", "it is already revoked")
                })?;
                // A key that expires would only postpone the lockout.
                ensure(!key.is_permanent_admin() || self.permanent_admins.len() > 1, || {
                    let reason =
                        "it is the last key with `cluster:admin` that does not expire; create another one first";
                    Rejection::invalid_transition("revoke the key", reason)
                })
            }
            Event::BlobRecorded(e) => {
                self.require_access(fact.origin.as_ref(), e.project)?;
                self.admit_blob(e)
            }
            other => unreachable!("{} is not a fact about tenants", other.name()),
        }
    }

    fn admit_blob(&self, e: &BlobRecorded) -> Admitted {
        e.name.as_deref().map_or(Ok(()), |name| check_name("/name", name))?;
        e.media_type.as_deref().map_or(Ok(()), |media_type| check_name("/media_type", media_type))?;
        if let Some(known) = self.blobs.get(e.project, &e.digest) {
            return ensure(known.bytes == e.bytes, || Rejection::internal("the blob is recorded with another size"));
        }
        // The blob has been deleted since the request found it, and its contents may be gone.
        ensure(!e.is_reused, || Rejection::not_found(alloc::format!("blob {}", e.digest)))
    }

    /// Checks that a project has room for one more blob.
    pub(crate) fn check_blob_quota(&self, e: &BlobRecorded) -> Admitted {
        let project = self.require(e.project)?;
        let bytes_max = project.blob_bytes_max();
        let count_max = project.blob_count_max();
        let used = self.blobs.usage(e.project);
        let fits = e.bytes <= bytes_max.saturating_sub(used.bytes) && used.count < count_max;
        ensure(fits, || Rejection::QuotaExceeded {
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
