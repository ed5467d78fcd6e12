//! Joining and leaving, and what belongs to a user.

use forge_event::Digest;
use forge_tests::{Client, EventStream, Job, LocalCluster, PROJECT, Response, null_job, put_blob, until, until_true};
use reqwest::Method;
use serde_json::{Value, json};

/// Returns a client that holds a new invitation.
pub async fn invite(by: &Client, name: &str, role: &str) -> Client {
    by.with_key(&by.post("/v1/invitations", json!({"name": name, "role": role})).await.is(201).text("key"))
}

async fn accept(invited: &Client, seed: &str) -> Response {
    invited.post("/v1/invitations/accept", json!({"secret": Digest::of(seed.as_bytes()).hex()})).await
}

/// Returns the client of someone who has accepted an invitation.
pub async fn join(by: &Client, name: &str, role: &str) -> Client {
    by.with_key(&accept(&invite(by, name, role).await, name).await.is(200).text("key"))
}

async fn change(by: &Client, user: &str, body: Value) -> Response {
    by.send(Method::PATCH, &format!("/v1/users/{user}"), &[], Some(body)).await
}

fn waiting_job() -> Value {
    json!({"kind": "null", "spec": {"shards": 1}, "allow_wait": true, "requirements": {"regions": ["nowhere"]}})
}

#[tokio::test]
async fn invitation_admits_one_of_many_until_it_expires_or_is_replaced() {
    let cluster = LocalCluster::start().await;
    let operator = cluster.client();
    let replaced = invite(&operator, "ben", "member").await;
    let invited = invite(&operator, "ben", "member").await;
    accept(&replaced, "early").await.is(401);
    let responses = futures::future::join_all(["a", "b", "c", "d"].map(|seed| accept(&invited, seed))).await;
    let keys = Vec::from_iter(responses.iter().filter(|one| one.status == 200).map(|one| one.text("key")));
    assert_eq!(keys.len(), 1);
    assert_eq!(operator.with_key(&keys[0]).get("/v1/users/self").await.is(200).text("name"), "ben");
    invited.get("/v1/jobs").await.is(401);

    let short = operator.post("/v1/invitations", json!({"name": "late", "ttl": "1s"})).await.is(201).text("key");
    let has_expired = async || operator.get("/v1/users/late").await.text("state") == "inactive";
    until_true("the invitation has expired", has_expired).await;
    accept(&operator.with_key(&short), "late").await.is(401);
}

#[tokio::test]
async fn administrator_cannot_keep_a_key_of_a_user_whom_they_invite() {
    let cluster = LocalCluster::start().await;
    let carol = join(&cluster.client(), "carol", "admin").await;
    let invited = invite(&carol, "bob", "member").await;
    let spare_key = json!({"label": "spare", "user": "bob"});
    carol.post("/v1/keys", spare_key.clone()).await.is(403);
    accept(&invited, "bob").await.is(200);
    carol.post("/v1/keys", spare_key).await.is(403);
}

#[tokio::test]
async fn removal_ends_keys_invitations_and_jobs_but_keeps_results() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let operator = cluster.client();
    operator.send(Method::PATCH, "/v1/cluster/retention", &[], Some(json!({"retire_after": "1s"}))).await.is(200);
    let chris = join(&operator, "christina", "admin").await;
    let laptop = join(&chris, "christina", "admin").await;
    let back_door = invite(&chris, "friend", "admin").await;
    let finished = Job::submit(&chris, null_job(1, 0)).await;
    let result = finished.result(&chris).await;
    let unfinished = Job::submit(&laptop, waiting_job()).await;
    let mut stream = EventStream::open(&laptop, "/v1/events", None).await;

    let keys = laptop.get("/v1/keys?label=christina").await.json();
    assert_eq!(keys["data"][1]["issued_by"], "u5", "{keys}");
    let near_miss = operator.delete("/v1/users/chris").await.is(404).json().to_string();
    assert!(near_miss.contains("did you mean `christina`?"), "{near_miss}");
    operator.delete("/v1/users/christina").await.is(200);
    stream.until("bye").await;
    for client in [&chris, &laptop, &back_door] {
        client.get("/v1/jobs").await.is(401);
    }
    assert_eq!(unfinished.finished(&operator).await["state"], "cancelled");
    assert_eq!(operator.get("/v1/jobs?owner=christina").await.json()["data"].as_array().map(Vec::len), Some(2));
    assert_eq!(operator.get("/v1/events?type=user.removed").await.json()["data"][0]["user_name"], "admin");

    // A removed user's name can be reused, but the namesake does not get her jobs, even once they have retired.
    let namesake = join(&operator, "christina", "member").await;
    let has_retired = async || operator.get("/v1/events?type=job.retired").await.json()["data"].get(1).map(drop);
    until("both jobs have retired", has_retired).await;
    for spelling in ["j", "%6a"] {
        namesake.delete(&format!("/v1/jobs/{}", finished.id.replace('j', spelling))).await.is(403);
    }
    assert_eq!(finished.result(&namesake).await, result);
}

#[tokio::test]
async fn project_keeps_an_administrator_and_cluster_an_operator() {
    let cluster = LocalCluster::start().await;
    let operator = cluster.client();
    let invited = invite(&operator, "ben", "admin").await;
    change(&operator, "self", json!({"role": "member"})).await.is(409);
    let ben = operator.with_key(&accept(&invited, "ben").await.is(200).text("key"));
    operator.delete("/v1/users/self").await.is(409);
    ben.delete("/v1/users/admin").await.is(403);
    change(&operator, "self", json!({"role": "member"})).await.is(200);
    let key = ben.get("/v1/users/self").await.json()["keys"][0].take();
    ben.delete(&format!("/v1/keys/{}", key.as_str().expect("an ID"))).await.is(409);
    for client in [&ben, &operator] {
        assert!(client.delete("/v1/users/ben").await.is(409).text("detail").contains("last administrator"));
    }
}

#[tokio::test]
async fn key_cannot_create_one_that_outlasts_it() {
    let cluster = LocalCluster::start().await;
    let key =
        |year: u32| json!({"label": "guest", "project": PROJECT, "expires_at": format!("{year}-01-01T00:00:00Z")});
    let guest = cluster.client().with_key(&cluster.client().post("/v1/keys", key(2100)).await.is(201).text("key"));
    guest.post("/v1/keys", key(2099)).await.is(201);
    guest.post("/v1/keys", key(2101)).await.is(403);
    guest.post("/v1/keys", json!({"label": "lasting", "user": "self"})).await.is(403);
    guest.post("/v1/invitations", json!({"name": "guest"})).await.is(403);
}

#[tokio::test]
async fn colleague_gains_nothing_by_repeating_a_name_an_upload_or_an_idempotency_key() {
    let cluster = LocalCluster::start().await;
    let operator = cluster.client();
    let anna = join(&operator, "anna", "member").await;
    let ben = join(&operator, "ben", "member").await;
    let his = ben.post_once("/v1/jobs", "nightly", waiting_job()).await.is(201).text("id");
    let hers = anna.post_once("/v1/jobs", "nightly", waiting_job()).await.is(201).text("id");
    assert_ne!(his, hers);

    let digest = Digest::of(b"data").to_string();
    put_blob(&anna, &digest, b"data".into()).await;
    let again = ben.try_send(Method::PUT, &format!("/v1/blobs/{digest}"), &[], Some(b"data".into())).await;
    again.expect("a response").is(200);
    for client in [&anna, &ben] {
        client.delete(&format!("/v1/blobs/{digest}")).await.is(403);
    }

    change(&operator, "ben", json!({"name": "anna"})).await.is(422);
    change(&operator, "anna", json!({"name": "anne"})).await.is(200);
    change(&operator, "ben", json!({"name": "anna"})).await.is(200);
    let cancel = format!("/v1/jobs/{hers}/cancel");
    assert!(ben.post(&cancel, json!({})).await.is(403).text("detail").contains("belongs to anne"));
    anna.post(&cancel, json!({})).await.is(200);
}

#[tokio::test]
async fn backlog_holds_up_only_the_submissions_of_its_owner() {
    let cluster = LocalCluster::start().await;
    let ben = join(&cluster.client(), "ben", "member").await;
    let mut job = waiting_job();
    job["spec"]["shards"] = json!(10_000);
    let is_refused = async || {
        let responses = futures::future::join_all([(); 10].map(|()| ben.post("/v1/jobs", job.clone()))).await;
        responses.iter().any(|one| one.status == 429 && one.text("detail").contains("unfinished jobs"))
    };
    until_true("the project has too many jobs", is_refused).await;
    cluster.client().post("/v1/jobs", job).await.is(201);
}

#[tokio::test]
async fn unfinished_upload_is_out_of_reach_of_colleagues() {
    let cluster = LocalCluster::start().await;
    let ana = join(&cluster.client(), "ana", "member").await;
    let ben = join(&cluster.client(), "ben", "member").await;
    let path = format!("/v1/blobs/{}", Digest::of(b"a large file"));
    ana.put_partially(&path, b"a large".to_vec()).await;
    ben.put_partially(&path, b"junk".to_vec()).await;
    let progress = ana.send(Method::HEAD, &path, &[], None).await;
    assert_eq!(progress.header("upload-offset"), Some("7"));
}
