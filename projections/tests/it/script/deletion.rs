//! The commands about blobs, deletion and retention. A blob's digest is that of its name.

use super::{Command, Runner, milliseconds};
use forge_event::{
    BlobDeleted, BlobRecorded, Digest, DurationMs, Event, EventIndex, Fact, JobDeleted, JobInputsListed,
    ProjectDeleted, ProjectId, ProjectRetentionSet,
};

impl Runner {
    /// Returns the fact for a command about blobs, deletion or retention, or `None` for any other command.
    pub(super) fn deletion_fact(&self, command: &Command<'_>) -> Option<Fact> {
        let world = &self.hub.leader.world;
        let project = command.options.get("project").map_or(ProjectId(4), |name| self.projects[*name]);
        let blob = |name: &str| {
            let digest = Digest::of(name.as_bytes());
            let is_reused = command.has("reused");
            BlobRecorded {
                project,
                digest,
                bytes: 10,
                is_reused,
                is_implicit: command.has("implicit"),
                ..BlobRecorded::default()
            }
        };
        let event: Event = match command.words[..] {
            ["upload", name, ..] => BlobRecorded { name: Some(name.into()), ..blob(name) }.into(),
            [job, verb @ ("writes" | "outputs"), name] => {
                let job = self.jobs[job];
                let output = if verb == "outputs" { Some(name.into()) } else { None };
                let project = world.jobs[job].project();
                return Some(BlobRecorded { project, job: Some(job), name: output, ..blob(name) }.into());
            }
            [job, "uploads", name] => {
                let (agent, grant) = world.scheduler.leases().of_job(self.jobs[job]).next()?;
                let lease = grant.leases().next()?;
                let project = world.jobs[lease.job].project();
                return Some(
                    BlobRecorded { project, job: Some(lease.job), uploader: Some((agent, lease)), ..blob(name) }.into(),
                );
            }
            [job, "lists", name] => {
                return Some(
                    JobInputsListed { job: self.jobs[job], digests: vec![blob(name).digest], is_complete: false }
                        .into(),
                );
            }
            ["delete" | "expire", "blob", name] => BlobDeleted { project, digest: blob(name).digest }.into(),
            ["delete" | "expire", "job", name] => {
                let job = self.jobs[name];
                let ended_at = world.jobs.get(job).and_then(|job| job.ended_at).unwrap_or_default();
                JobDeleted { project, job, ended_at }.into()
            }
            ["delete", "project", name] => {
                let project = self.projects.get(name).copied().unwrap_or(project);
                ProjectDeleted { project, balance: world.ledger.available(project) }.into()
            }
            ["retain", "none"] => ProjectRetentionSet { project, period: None }.into(),
            ["retain", period] => {
                ProjectRetentionSet { project, period: Some(DurationMs(milliseconds(period))) }.into()
            }
            _ => return None,
        };
        Some(if command.has("expire") { event.into() } else { self.hub.api_fact(event) })
    }

    /// Describes a project's blobs and what holds them.
    pub(super) fn blobs_of(&self, project: ProjectId) -> String {
        let blobs = self.hub.follower.tenants.blobs();
        let lines = blobs.of_project_from(project, EventIndex(0)).map(|digest| {
            let blob = blobs.get(project, &digest).expect("a listed blob should exist");
            let jobs = blobs.referrers(project, &digest).map(|job| self.name_of(&job.to_string()));
            let mut holders: Vec<String> = jobs.collect();
            if blob.is_uploaded {
                holders.insert(0, "an upload".into());
            }
            let name = blob.name.as_deref();
            let hidden = if blob.is_visible() { "" } else { " (hidden)" };
            format!("{}{hidden} is held by {}\n", name.unwrap_or("an unnamed blob"), holders.join(", "))
        });
        let usage = blobs.usage(project);
        format!("{}quota used: {} bytes in {}", lines.collect::<String>(), usage.bytes, usage.count)
    }
}
