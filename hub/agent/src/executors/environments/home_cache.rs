//! The folders that tasks see as `~/.cache`. They are kept and evicted like environments, and share their disk space.

use super::{Environments, Installed, Recipe, unwritable};
use crate::attempt::{Attempt, Placement};
use crate::machine::disk;
use crate::runner::HomeCache;
use forge_kernels::host::Stop;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Environments {
    /// Returns the cache of a task's submitter, which is not evicted while someone holds it. A verified task has none,
    /// because its result must not depend on what its machine has run before.
    ///
    /// # Errors
    /// If the folder cannot be created.
    pub(in crate::executors) fn home_cache(&self, attempt: &Attempt) -> Result<Option<Arc<Installed>>, Stop> {
        let submitter = attempt.terms().and_then(|terms| terms.submitter);
        let Some(submitter) = submitter.filter(|_| !attempt.is_verified()) else { return Ok(None) };
        let Placement { project, incarnation, .. } = attempt.placement();
        let key = (project, Recipe::HomeCache { incarnation, submitter });

        let mut cache = self.cache();
        let known = cache.environments.extract_if(.., |(other, _)| *other == key).next();
        let folder = match known {
            // The agent's owner may have deleted it, or a task may have changed its mode.
            Some((_, folder)) if fs::set_permissions(folder.prefix(), Permissions::from_mode(0o755)).is_ok() => folder,
            damaged => {
                if let Some((_, folder)) = damaged {
                    folder.discard();
                }
                Arc::new(self.builder.save(&key, self.builder.create().map_err(unwritable)?)?)
            }
        };
        folder.may_have_grown.store(true, Ordering::Relaxed);
        cache.environments.push((key, folder.clone()));
        Ok(Some(folder))
    }

    /// Returns how a sandbox gets one of these caches.
    pub(in crate::executors) fn grant(&self, folder: &Installed) -> HomeCache {
        HomeCache { source: folder.prefix().to_string_lossy().into_owned(), bytes_max: self.builder.bytes_max }
    }

    /// Updates the sizes of the caches. Gives up one that exceeds the limit by itself, and on a full disk the idle ones.
    pub(super) fn measure_home_caches(&self) {
        let mut caches = self.cache().environments.clone();
        caches.retain(|((_, recipe), _)| recipe.is_home_cache());
        for (_, folder) in caches {
            // The list has one reference, and this loop another.
            let is_in_use = || Arc::strong_count(&folder) > 2;
            if folder.may_have_grown.swap(false, Ordering::Relaxed) {
                folder.may_have_grown.fetch_or(is_in_use(), Ordering::Relaxed);
                folder.measure();
            }
            let is_in_the_way = folder.bytes() > 0 && !is_in_use() && disk::is_full(folder.folder());
            if is_in_the_way || folder.bytes() > self.builder.bytes_max {
                tracing::info!(mib = folder.bytes() >> 20, "evicting a `~/.cache` of tasks");
                self.cache().environments.retain(|(_, held)| !Arc::ptr_eq(held, &folder));
                folder.discard();
            }
        }
    }
}
