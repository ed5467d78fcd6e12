//! Projects, their quotas, keys and blobs.

use crate::projects::{Key, Project};
use crate::state::World;
use forge_event::*;

impl World {
    pub(super) fn project_created(&mut self, e: &ProjectCreated) {
        let id = ProjectId::from_event(self.batch.index);
        self.projects.projects.insert(id, Project::of(e, self.batch.index));
        self.batch.set_project(id);
    }

    /// A lower quota takes nothing back that is in use.
    pub(super) fn quota_set(&mut self, e: &QuotaSet) {
        self.added.budgets.set(e);
        let index = self.batch.index;
        self.update_project(e.project, |project| {
            project.quota = e.quota;
            project.quota_set = index;
        });
        self.update_payable(e.project);
        self.batch.set_project(e.project);
    }

    pub(super) fn key_created(&mut self, e: &KeyCreated) {
        let key = Key {
            label: e.label.clone(),
            scopes: e.scopes.clone(),
            project: e.project,
            expires_at: e.expires_at,
            digest: e.digest,
            revoked: None,
        };
        self.projects.keys.insert(KeyId::from_event(self.batch.index), key);
        self.batch.metadata.project = e.project;
    }

    pub(super) fn key_revoked(&mut self, e: &KeyRevoked) {
        if let Some(key) = self.projects.keys.get_mut(&e.key) {
            key.revoked = key.revoked.or(Some(self.batch.index));
            self.batch.metadata.project = key.project;
        }
    }

    pub(super) fn blob_recorded(&mut self, e: &BlobRecorded) {
        if self.projects.blobs.record(e, self.batch.index)
            && let Some(project) = self.projects.projects.get_mut(&e.project)
        {
            project.blob_bytes += e.bytes;
            project.blob_count += 1;
        }
        self.batch.set_project(e.project);
    }

    /// Removes the blobs that only this job needed, such as inputs of its later stages.
    pub(super) fn remove_blobs_of(&mut self, job: JobId, id: ProjectId) {
        let removed = self.projects.blobs.remove_of_job(job, id);
        if let Some(project) = self.projects.projects.get_mut(&id).filter(|_| !removed.is_empty()) {
            project.blob_bytes -= removed.iter().sum::<u64>();
            project.blob_count -= removed.len() as u64;
        }
    }
}
