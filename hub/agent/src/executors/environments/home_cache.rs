//! The folders that sandboxed tasks see as `~/.cache`, one for each API key that submits jobs. They are kept and
//! evicted like software environments, and count against the same limit on disk space.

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
    /// Returns the folder that a task sees as `~/.cache`, which is shared by all tasks that were submitted with the
    /// same API key. It is not evicted while the returned value is held. Returns `None` for a verified task, because
    /// its result must not depend on what its machine has run before.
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

    /// Returns the settings with which a sandbox provides `folder` as its `~/.cache`: the folder's path and its size
    /// limit.
    pub(in crate::executors) fn grant(&self, folder: &Installed) -> HomeCache {
        HomeCache { source: folder.prefix().to_string_lossy().into_owned(), bytes_max: self.builder.bytes_max }
    }

    /// Measures the `~/.cache` folders of tasks again. Deletes any folder that alone exceeds the size limit and, if the
    /// disk is full, the folders that no task is using.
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
                tracing::info!(
                    mib = folder.bytes() >> 20,
                    "evicting a `~/.cache` folder that tasks use, because it is too large or the disk is full"
                );
                self.cache().environments.retain(|(_, held)| !Arc::ptr_eq(held, &folder));
                folder.discard();
            }
        }
    }
}
