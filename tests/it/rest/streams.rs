//! Event streams are gapless and resumable, and close when their job finishes.

use forge_tests::{Client, EventStream, Frame, Job, LocalCluster, is_full, null_job, until, until_true};
use futures::future::join_all;
use serde_json::Value;
use std::collections::BTreeSet;

#[tokio::test]
async fn job_stream_delivers_every_event_once_in_order_and_closes() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client().with_key(&cluster.key("default", &["jobs:read", "jobs:write"]).await);
    let job = Job::submit(&client, null_job(300, 0)).await;
    let path = format!("/v1/events?subject={}&until=terminal", job.id);
    let mut live = EventStream::open(&client, &path, None).await;
    cluster.start_agents(2, 2).await;
    let frames = live.until("end").await;
    assert_eq!(live.next().await, None, "the stream should close after `end`");
    let ids: Vec<u64> = frames.iter().filter_map(|f| f.id).collect();
    assert!(
        ids.is_sorted() && ids.iter().collect::<BTreeSet<_>>().len() == ids.len() && ids.len() == frames.len(),
        "events are missing, repeated or out of order: {ids:?}"
    );
    assert_eq!(frames[0].event, "job.submitted");
    assert!(frames.iter().any(|f| f.event == "job.succeeded"), "the stream ended without job.succeeded: {frames:?}");
    for frame in &frames {
        let event = frame.json::<Value>().expect("JSON data");
        assert_eq!(event["type"], frame.event);
        assert_eq!(event["index"].as_u64(), frame.id);
        let fields =
            Vec::from_iter(event.as_object().expect("an object").keys().filter(|name| !name.starts_with("user")));
        let expected =
            ["index", "at", "type", "subject", "key", "data", "batch", "rules_version", "derived", "project"];
        assert_eq!(fields, expected, "the other fields are for auditors");
    }
    // A stream opened later has the same events.
    let mut later = EventStream::open(&client, &path, None).await;
    assert_eq!(later.until("end").await, frames);
    // The paginated list has them too, and may continue past the job's completion.
    let mut paged: Vec<u64> = Vec::new();
    let mut next = format!("/v1/events?subject={}&limit=7", job.id);
    loop {
        let page = client.get(&next).await.is(200).json();
        paged.extend(page["data"].as_array().expect("a list").iter().filter_map(|e| e["index"].as_u64()));
        let Some(token) = page["next_page_token"].as_str() else { break };
        next = format!("/v1/events?subject={}&limit=7&page_token={token}", job.id);
    }
    assert!(paged.starts_with(&ids), "expected {ids:?}, got {paged:?}");
}

#[tokio::test]
async fn stream_resumes_after_the_last_event_id() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 2).await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(100, 0)).await;
    let path = format!("/v1/events?subject={}&until=terminal", job.id);
    let all = EventStream::open(&client, &path, None).await.until("end").await;
    for at in [0, all.len() / 2, all.len() - 1] {
        let rest = EventStream::open(&client, &path, all[at].id).await.until("end").await;
        assert_eq!(rest, all[at + 1..], "resumed after frame {at}");
    }
    let after = format!("{path}&after={}", all[2].id.expect("an index"));
    assert_eq!(EventStream::open(&client, &after, None).await.until("end").await, all[3..]);
    let filtered = format!("{path}&type=job.*");
    let filtered = EventStream::open(&client, &filtered, None).await.until("end").await;
    let expected: Vec<Frame> = all.into_iter().filter(|f| f.event.starts_with("job.")).collect();
    assert_eq!(filtered, expected);
}

#[tokio::test]
async fn draining_node_sends_bye_and_the_stream_resumes_after_restart() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(50, 0)).await;
    let path = format!("/v1/events?subject={}&until=terminal", job.id);
    let mut live = EventStream::open(&client, &path, None).await;
    let first = live.next().await.expect("the stream replays job.submitted");
    cluster.drain_node("n1").await;
    let rest = live.until("bye").await;
    assert_eq!(live.next().await, None);
    cluster.start_node("n1").await;
    cluster.leader().await;
    cluster.start_agents(1, 2).await;
    let client = cluster.client();
    let last = rest.last().and_then(|f| f.id).or(first.id);
    let more = EventStream::open(&client, &path, last).await.until("end").await;
    let all = EventStream::open(&client, &path, None).await.until("end").await;
    let joined: Vec<Frame> = [vec![first], rest, more].concat();
    assert_eq!(joined, all);
}

/// A client that reads the event stream, switching nodes between connections.
#[derive(Default)]
struct Reader(Vec<Frame>);

impl Reader {
    /// Resumes after the last event seen and reads until the stream breaks or `is_last` returns true.
    async fn read(&mut self, client: &Client, is_last: impl Fn(&Frame) -> bool) {
        let last = self.0.last().and_then(|frame| frame.id);
        let mut stream =
            until("the stream opens", async || EventStream::try_open(client, "/v1/events", last).await).await;
        while let Some(frame) = stream.next().await {
            let ends = is_last(&frame);
            self.0.push(frame);
            if ends {
                break;
            }
        }
    }
}

#[tokio::test]
async fn streams_deliver_every_event_once_across_failovers() {
    let kills = if is_full() { 20 } else { 2 };
    let mut cluster = LocalCluster::start_three().await;
    cluster.start_agents(2, 2).await;
    let nodes: Vec<Client> = cluster.running_nodes().iter().map(|node| cluster.client_of(node)).collect();
    let mut readers = [(); 3].map(|()| Reader::default());
    for round in 0..kills {
        let leader = cluster.leader().await;
        // Each node has one reader, and the readers rotate every round.
        let reading =
            readers.iter_mut().enumerate().map(|(at, reader)| reader.read(&nodes[(at + round) % 3], |_| false));
        let work = async {
            let job = Job::submit(&cluster.client_of(&leader), null_job(300, 5_000)).await;
            let half = async || job.completed(&cluster.client_of(&leader)).await > 150;
            until_true("half of the job is done", half).await;
            cluster.kill_node(&leader).await;
            cluster.leader().await;
            job.finished(&cluster.client()).await;
            cluster.start_node(&leader).await;
        };
        tokio::select! { biased;
            _ = join_all(reading) => panic!("streams on healthy nodes were closed"),
            () = work => {}
        }
    }
    let end = cluster.project("end").await;
    let mut all: Vec<Value> = Vec::new();
    let mut next = "/v1/events?limit=500".to_owned();
    loop {
        let page = cluster.client().get(&next).await.is(200).json();
        all.extend(page["data"].as_array().expect("a list").iter().cloned());
        let Some(token) = page["next_page_token"].as_str() else { break };
        next = format!("/v1/events?limit=500&page_token={token}");
    }
    for mut reader in readers {
        reader.read(&nodes[0], |frame| frame.id.is_some_and(|id| format!("p{id}") == end)).await;
        let seen: Vec<Value> = reader.0.iter().map(|frame| frame.json().expect("JSON data")).collect();
        let at = seen.iter().zip(&all).take_while(|(seen, event)| seen == event).count();
        assert_eq!(seen.get(at), None, "expected {:?}", all.get(at));
    }
}

#[tokio::test]
async fn cluster_stream_shows_auditors_all_projects() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let mut live = EventStream::open(&client, "/v1/events", None).await;
    let project = cluster.project("seen").await;
    let frame = loop {
        let frame = live.next().await.expect("the stream is open");
        if frame.event == "project.created" && frame.json::<Value>().expect("JSON data")["data"]["name"] == "seen" {
            break frame;
        }
    };
    assert_eq!(frame.id.map(|i| format!("p{i}")), Some(project));
}

#[tokio::test]
async fn log_entries_exports_and_events_agree() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(4, 0)).await;
    job.finished(&client).await;
    let export = client.get("/v1/log/export?format=ndjson").await.is(200);
    let text = String::from_utf8(export.bytes.to_vec()).expect("UTF-8");
    let lines: Vec<Value> = text.lines().map(|l| serde_json::from_str(l).expect("JSON")).collect();
    let page = client.get("/v1/log?limit=500").await.is(200).json();
    for (entry, line) in page["data"].as_array().expect("entries").iter().zip(&lines) {
        assert!(entry["hash"].is_string() && entry["previous_hash"].is_string(), "the entry has no hashes: {entry}");
        assert_eq!(entry, line);
    }
    let accrued = lines.iter().find(|l| l["type"] == "credit.accrued").expect("an accrual");
    let one = client.get(&format!("/v1/log?from={}&limit=1", accrued["index"])).await.is(200).json()["data"][0].take();
    assert_eq!((&one["data"], &one["cause"]), (&accrued["data"], &accrued["cause"]));
    // An export from a later index has the same lines, except for the final summary.
    let path = format!("/v1/log/export?format=ndjson&from={}", accrued["index"]);
    let later = String::from_utf8(client.get(&path).await.is(200).bytes.to_vec()).expect("UTF-8");
    let known: Vec<&Value> =
        lines[..lines.len() - 1].iter().skip_while(|line| line["index"] != accrued["index"]).collect();
    let later: Vec<Value> = later.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!(later[..later.len() - 1].iter().collect::<Vec<_>>(), known);
    // Lists of events carry the same data.
    let events = client.get(&format!("/v1/events?type=credit.*&subject={}&limit=100", job.id)).await.is(200).json();
    for event in events["data"].as_array().expect("events") {
        let index = event["index"].as_u64().expect("an index") as usize;
        assert_eq!(event["data"], lines[index - 1]["data"]);
    }
}

#[tokio::test]
async fn compressed_export_matches_the_plain_export() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    for format in ["ndjson", "forge"] {
        let path = format!("/v1/log/export?format={format}&to=6");
        let plain = client.get(&path).await.is(200).bytes.clone();
        let compressed = client.send(reqwest::Method::GET, &path, &[("accept-encoding", "gzip")], None).await.is(200);
        if format == "forge" {
            assert_eq!((compressed.header("content-encoding"), &compressed.bytes), (None, &plain));
            continue;
        }
        assert_eq!(compressed.header("content-encoding"), Some("gzip"));
        // A gzip stream ends with the CRC-32 and length of the uncompressed data (RFC 1952, section 2.3.1).
        let end = [crc32fast::hash(&plain).to_le_bytes(), (plain.len() as u32).to_le_bytes()].concat();
        assert!(compressed.bytes.ends_with(&end), "the compressed export has different contents");
    }
}

#[tokio::test]
async fn stalled_exports_do_not_block_other_requests() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    // Each job adds 30 KiB to the log, so the export exceeds the connection's buffers.
    let labels: serde_json::Map<String, Value> =
        (0..60).map(|n| (format!("{n:0250}"), "x".repeat(250).into())).collect();
    for _ in 0..150 {
        let mut job = null_job(1, 0);
        job["labels"] = labels.clone().into();
        Job::submit(&client, job).await;
    }
    let path = "/v1/log/export?format=ndjson";
    let one = client.body_chunks(path, &[]).await;
    let other = client.body_chunks(path, &[]).await;
    assert!(one.is_some() && other.is_some(), "an export did not start");
    let page = cluster.client().get("/v1/log?limit=1").await.is(200).json();
    assert_eq!(page["data"][0]["index"], 1);
}
