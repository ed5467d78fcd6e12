//! A client that runs commands in place, which must start at most once, and only for an approved API key.

use super::{Client, Response, submission};
use crate::setup::secret_of;
use forge_event::{Event, InvitationAccepted, JobLimit, KeyApproved, KeyCreated, KeyId, Scope, Timestamp};
use forge_projections::genesis::{ADMIN, PROJECT};
use forge_tasks::command::in_place::{ENVIRONMENT, Marker};
use serde_json::json;

const JOB_COUNT: u64 = 3;
/// A job would wait for ever if the agents that share its folder are all restricted.
const DEADLINE_MS: u128 = 90_000;

impl Client {
    /// Returns once every request has a response.
    pub async fn run_in_place(mut self) {
        for number in 0..JOB_COUNT {
            tokio::time::sleep(self.rng.ms(0, 3 * self.pause_ms)).await;
            let job = self.job_in_place();
            self.send(&format!("in place {number}"), &job).await;
            self.trace.count_workload("job in place submitted");
        }
        // The agents serve another key of the same user only once the key that started them has approved it.
        let Some(key) = self.second_key().await else { return };
        let job = self.job_in_place();
        self.send_as(key, "in place with a second key", &job).await;
        tokio::time::sleep(self.rng.ms(0, 3 * self.pause_ms)).await;
        self.send("second key's approval", &KeyApproved { key }.into()).await;
    }

    fn job_in_place(&mut self) -> Event {
        let marker = Marker::default().encode();
        let spec = json!({
            "argv": ["sim"],
            "each": [{"name": "n", "from": 1, "to": self.rng.between(2, 8)}],
            "retries": 0,
            "env": {ENVIRONMENT: ""},
            "in_place": {"folder": "/users/ada", "marker": marker, "user": ADMIN.to_string(), "umask": 0},
        });
        let mut job = submission("command", &spec, None);
        job.limits.set(JobLimit::Deadline, Some(DEADLINE_MS));
        job.into()
    }

    /// Gives the administrator another key. It starts as an invitation, because a key's secret follows from its ID.
    async fn second_key(&mut self) -> Option<KeyId> {
        let invitation = KeyCreated {
            label: "laptop".into(),
            user: Some(ADMIN),
            is_invitation: true,
            scopes: Scope::OF_PROJECT.into(),
            project: Some(PROJECT),
            // The start of the year 2100.
            expires_at: Some(Timestamp(4_102_444_800_000)),
            ..KeyCreated::default()
        };
        let Response::Done(created) = self.send("second key's invitation", &invitation.into()).await else {
            return None;
        };
        let key = KeyId::from_event(created);
        let digest = forge_api::key::digest(&secret_of(key));
        self.send_as(key, "second key", &InvitationAccepted { key, digest }.into()).await;
        Some(key)
    }
}
