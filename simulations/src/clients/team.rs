//! Two colleagues who join, meddle with each other's jobs, and are removed.

use super::{Client, Response, submission};
use forge_event::{
    Digest, Event, InvitationAccepted, JobCancelRequested, JobId, KeyCreated, KeyId, Scope, Timestamp, UserChanged,
    UserId, UserRemoved, UserRole,
};
use forge_projections::genesis::PROJECT;
use serde_json::json;

impl Client {
    pub async fn run_team(mut self) {
        let Some(ben) = self.join("ben").await else { return };
        let Some(carla) = self.join("carla").await else { return };
        let mut job = submission("null", &json!({"shards": 2, "sleep_us": 900_000}), None);
        self.send_as(ben, "ben's running job", &job.clone().into()).await;
        // No agent is in this region, so only a cancellation ends the job.
        job.requirements.regions = vec!["nowhere".into()];
        let job = Event::from(job);
        let Response::Done(waiting) = self.send_as(ben, "ben's waiting job", &job).await else { return };
        if self.rng.chance(250) {
            let promotion = UserChanged { user: UserId(carla.0), name: None, role: Some(UserRole::Admin) };
            self.send("carla's promotion", &promotion.into()).await;
        }
        let cancellation = JobCancelRequested { job: JobId::from_event(waiting.index), reason: None };
        self.send_as(carla, "carla's cancellation", &cancellation.into()).await;
        tokio::time::sleep(self.rng.ms(0, self.pause_ms)).await;
        let removal = Event::from(UserRemoved { user: UserId(ben.0) });
        self.send_as(carla, "ben's removal by carla", &removal).await;
        self.send("ben's removal", &removal).await;
        self.send_as(ben, "ben's late job", &job).await;
    }

    /// Invites a member, and accepts the invitation twice. Returns their key.
    async fn join(&mut self, name: &str) -> Option<KeyId> {
        let invitation = KeyCreated {
            label: name.into(),
            is_invitation: true,
            scopes: Scope::OF_PROJECT.into(),
            project: Some(PROJECT),
            // The start of the year 2100.
            expires_at: Some(Timestamp(4_102_444_800_000)),
            ..KeyCreated::default()
        };
        let Response::Done(created) = self.send(&format!("{name}'s invitation"), &invitation.into()).await else {
            return None;
        };
        let key = KeyId::from_event(created.index);
        for holder in [name.to_owned(), format!("{name}'s impostor")] {
            self.send_as(key, &holder, &InvitationAccepted { key, digest: Digest::of(holder.as_bytes()) }.into()).await;
        }
        Some(key)
    }
}
