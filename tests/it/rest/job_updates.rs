//! Pausing, resuming, updating and retrying jobs.

use forge_tests::{Client, Job, LocalCluster, Response, null_job, until, until_true};
use reqwest::Method;
use serde_json::{Value, json};
use std::time::Duration;

async fn patch(client: &Client, job: &Job, body: Value) -> Response {
    client.send(Method::PATCH, &format!("/v1/jobs/{}", job.id), &[], Some(body)).await
}

#[tokio::test]
async fn a_paused_job_starts_no_shard_until_it_is_resumed() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 2).await;
    let client = cluster.client();
    let mut body = null_job(200, 10_000);
    body["verify"] = json!({"mode": "none"});
    let job = Job::submit(&client, body).await;
    let path = format!("/v1/jobs/{}", job.id);
    until_true("a shard is completed", async || job.completed(&client).await > 0).await;
    let paused = client.post(&format!("{path}/pause"), json!({"reason": "lunch"})).await.is(200);
    assert_eq!(paused.text("state"), "paused");
    let done = until("the running shards are done", async || {
        let job = client.get(&path).await.json();
        if job["progress"]["running"] == 0 {
            Some(job["progress"]["succeeded"].as_u64().expect("a number"))
        } else {
            None
        }
    })
    .await;
    assert!(done < 200, "the job finished before it was paused");
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(job.completed(&client).await, done);
    let explanation = client.get(&format!("{path}/explain")).await.is(200).json();
    assert_eq!((&explanation["state"], &explanation["reason"]), (&json!("paused"), &json!("paused")));
    assert_eq!(explanation["suggestions"][0]["command"], format!("forge job resume {}", job.id));
    assert_eq!(client.get("/v1/jobs?state=paused").await.is(200).json()["data"][0]["id"], job.id);

    client.post(&format!("{path}/resume"), json!({})).await.is(200);
    job.result(&client).await;
    for verb in ["pause", "resume"] {
        let late = client.post(&format!("{path}/{verb}"), json!({})).await.is(409);
        assert_eq!(late.problem(), "invalid_transition");
    }
}

#[tokio::test]
async fn patch_updates_a_job() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let mut body = null_job(5, 0);
    body["labels"] = json!({"team": "ocean", "draft": "yes"});
    let submitted = client.post_once("/v1/jobs", "once", body.clone()).await.is(201);
    let job = Job { id: submitted.text("id") };
    let changes = json!({"name": "night", "priority": 9, "labels": {"draft": null}, "limits": {"deadline": "1h"}});
    let changed = patch(&client, &job, changes.clone()).await.is(200);
    assert_eq!((changed.text("name"), &changed.json()["priority"]), ("night".into(), &json!(9)));
    assert_eq!(changed.json()["labels"], json!({"team": "ocean"}));
    let shown = client.get(&format!("/v1/jobs/{}", job.id)).await.json();
    assert_eq!(shown["request"]["limits"]["deadline"], "3600s");

    let events = format!("/v1/events?subject={}&type=job.changed", job.id);
    assert_eq!(patch(&client, &job, changes).await.is(200).text("name"), "night");
    let events = client.get(&events).await.is(200).json();
    assert_eq!(events["data"].as_array().map(Vec::len), Some(1), "the second PATCH should be a no-op: {events}");
    assert_eq!(patch(&client, &job, json!({"spec": {}})).await.is(422).problem(), "unknown_field");
    let past = patch(&client, &job, json!({"limits": {"deadline": "1ms"}})).await.is(422).json();
    assert_eq!(past["errors"][0]["pointer"], "#/limits/deadline");
    let stale = [("if-match", "\"j1-0\"")];
    let path = format!("/v1/jobs/{}", job.id);
    let rejected = client.send(Method::PATCH, &path, &stale, Some(json!({"priority": 1}))).await.is(412);
    assert_eq!(rejected.problem(), "stale_etag");
    let again = client.post_once("/v1/jobs", "once", body).await.is(201);
    assert_eq!(again.bytes, submitted.bytes, "a replayed submission must return the original response");
}

#[tokio::test]
async fn failed_job_is_retried_with_new_limits() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let mut body = null_job(3, 0);
    body["limits"] = json!({"deadline": "100ms"});
    let failed = Job::submit(&client, body).await;
    let retry = format!("/v1/jobs/{}/retry", failed.id);
    assert_eq!(failed.finished(&client).await["error"]["code"], "deadline_exceeded");
    cluster.start_agents(1, 1).await;
    let changes = json!({"limits": {"deadline": null}, "name": "second try"});
    let new = client.post_once(&retry, "once", changes.clone()).await.is(201);
    assert_eq!(new.json()["labels"], json!({"retry-of": failed.id}));
    assert_eq!(client.post_once(&retry, "once", changes).await.is(201).bytes, new.bytes);
    let new = Job { id: new.text("id") };
    new.result(&client).await;
    let done = client.post(&format!("/v1/jobs/{}/retry", new.id), json!({})).await.is(409);
    assert_eq!(done.problem(), "invalid_transition");
}

#[tokio::test]
async fn only_the_name_and_labels_of_a_finished_or_retired_job_can_change() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(1, 0)).await;
    client.post(&format!("/v1/jobs/{}/cancel", job.id), json!({})).await.is(200);
    for (count, stage) in [(1, "finished"), (2, "retired")] {
        let changed = patch(&client, &job, json!({"name": stage, "labels": {"stage": stage}})).await.is(200);
        assert_eq!(changed.text("name"), stage);
        let found = client.get(&format!("/v1/jobs?label.stage={stage}")).await.is(200).json();
        assert_eq!(found["data"][0]["name"], stage);
        let events = client.get(&format!("/v1/events?subject={}&type=job.changed", job.id)).await.is(200).json();
        assert_eq!(events["data"].as_array().map(Vec::len), Some(count), "{events}");

        patch(&client, &job, json!({"name": "other", "priority": 1})).await.is(409);
        let too_many: Value = (0..64).map(|number| (number.to_string(), "")).collect();
        patch(&client, &job, json!({"labels": too_many})).await.is(422);
        super::retirement::retire_at_once(&client).await;
        super::retirement::wait_until_retired(&client, 1).await;
    }
    assert_eq!(client.get("/v1/jobs/summary").await.is(200).json()["total"], 1);
}
