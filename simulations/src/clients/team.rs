//! Two colleagues who join, meddle with each other's jobs, and are removed, and a third who competes for the
//! agents.

use super::{Client, Response, submission};
use crate::invariants::Observation;
use crate::rest::Access;
use crate::setup::secret_of;
use axum::http::Method;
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
        self.pry(ben, carla).await;
        let cancellation = JobCancelRequested { job: JobId::from_event(waiting), reason: None };
        self.send_as(carla, "carla's cancellation", &cancellation.into()).await;
        tokio::time::sleep(self.rng.ms(0, self.pause_ms)).await;
        let removal = Event::from(UserRemoved { user: UserId(ben.0) });
        self.send_as(carla, "ben's removal by carla", &removal).await;
        self.send("ben's removal", &removal).await;
        self.send_as(ben, "ben's late job", &job).await;
    }

    /// Has the administrator fill the agents, and a colleague then ask for her share. Their programs differ in each
    /// round, so that the hub does not learn that the tasks are short.
    pub async fn run_rivals(mut self) {
        let Some(dora) = self.join("dora").await else { return };
        for round in 0..2 {
            let sweep = |owner: &str, count: u32| {
                let each = json!([{"name": "n", "from": 1, "to": count}]);
                let spec = json!({"argv": [format!("{owner}{round}")], "each": each, "checkpoint": ["state"]});
                Event::from(submission("command", &spec, None))
            };
            self.send(&format!("large sweep {round}"), &sweep("admin", 24)).await;
            tokio::time::sleep(self.rng.ms(100, 1_500)).await;
            self.send_as(dora, &format!("dora's sweep {round}"), &sweep("dora", 6)).await;
            tokio::time::sleep(self.rng.ms(0, 3 * self.pause_ms)).await;
        }
    }

    /// Makes a private upload, which a colleague then tries to download.
    async fn pry(&mut self, owner: KeyId, colleague: KeyId) {
        let contents = "the owner's variables";
        let digest = Digest::of(contents.as_bytes());
        let upload = Access::Key(owner).request(Method::PUT, &format!("/v1/blobs/{digest}?private=true"));
        if self.caller().send(upload.body(contents.into()).expect("the request is valid")).await.is_ok() {
            self.trace.count_workload("private blob requested");
            if self.caller().download(&Access::Key(colleague), digest).await.is_ok() {
                self.oracle.observe(&Observation::PrivateBlobRead(colleague));
            }
        }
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
        let key = KeyId::from_event(created);
        let digest = forge_api::key::digest(&secret_of(key));
        self.send_as(key, name, &InvitationAccepted { key, digest }.into()).await;
        let impostor = format!("{name}'s impostor");
        self.send_as(key, &impostor, &InvitationAccepted { key, digest: Digest::of(impostor.as_bytes()) }.into()).await;
        Some(key)
    }
}
