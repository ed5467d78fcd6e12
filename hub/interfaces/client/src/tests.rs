//! Failover and resumption, against nodes that follow a script.

use crate::{Body, Client, Config, Error, EventStream, Frame, Request, parse_json};
use forge_api::cluster::MemberState;
use forge_api::job::JobState;
use forge_api::remedy::Suggestion;
use forge_event::Digest;
use futures::StreamExt;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// Starts a node that sends one response on each connection. The task returns the heads of the requests.
async fn node(responses: &[&str]) -> (String, JoinHandle<Vec<String>>) {
    let responses = Vec::from_iter(responses.iter().map(ToString::to_string));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    let serve = async move {
        let mut heads = Vec::new();
        for response in responses {
            let mut socket = BufReader::new(listener.accept().await.expect("a client").0);
            let mut head = String::new();
            while socket.read_line(&mut head).await.expect("a request") > 2 {}
            socket.write_all(response.as_bytes()).await.expect("an open connection");
            heads.push(head);
        }
        heads
    };
    (url, tokio::spawn(serve))
}

const OK: &str = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 3\r\n\r\ndef";

fn client(nodes: Vec<String>) -> Client {
    let mut config = Config { nodes, idempotency_key: Some("K".into()), ..Config::default() };
    config.timeouts.hedge_after = config.timeouts.attempt;
    Client::new(config).expect("a valid configuration")
}

fn write() -> Request {
    Request { method: reqwest::Method::POST, retry_for: Duration::ZERO, ..Request::get("/") }
}

#[tokio::test]
async fn retry_reuses_its_idempotency_key_and_the_next_write_does_not() {
    let (first, dropped) = node(&[""]).await;
    let (second, served) = node(&[OK, OK]).await;
    let client = client(vec![first, second]);
    for _ in 0..2 {
        client.send(write()).await.expect("the second node responds");
    }
    let heads = [dropped.await.expect("a head"), served.await.expect("two heads")].concat().concat();
    let keys: Vec<_> = heads.lines().filter_map(|line| line.strip_prefix("idempotency-key: ")).collect();
    assert_eq!(keys, ["K", "K", "K.1"]);
}

#[tokio::test]
async fn only_an_unanswered_write_has_an_unknown_outcome() {
    for (request, key) in [(write(), Some("K")), (Request { method: reqwest::Method::GET, ..write() }, None)] {
        let result = client(vec![node(&[""]).await.0]).send(request).await;
        let Err(Error::Unavailable(failed)) = result else { panic!("{result:?}") };
        assert_eq!((failed.is_outcome_unknown, failed.idempotency_key.as_deref()), (key.is_some(), key));
    }
}

#[test]
fn default_idempotency_keys_differ() {
    let new = || Client::new(Config { nodes: vec!["http://hub".into()], ..Config::default() }).expect("a client");
    assert_ne!(new().idempotency_key(), new().idempotency_key());
}

#[tokio::test]
async fn download_resumes_on_the_next_node_and_a_wrong_one_leaves_no_file() {
    let (first, _) = node(&["HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nabc"]).await;
    const REST: &str =
        "HTTP/1.1 206 OK\r\nconnection: close\r\ncontent-range: bytes 3-5/6\r\ncontent-length: 3\r\n\r\ndef";
    let (second, served) = node(&[REST, OK]).await;
    let client = client(vec![first, second]);
    let digest = Digest::of(b"abcdef");
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("right");
    client.get_blob(&digest, &file).await.expect("both halves");
    assert_eq!(std::fs::read(&file).expect("the file"), b"abcdef");

    let wrong = client.get_blob(&digest, &directory.path().join("wrong")).await;
    assert!(matches!(wrong, Err(Error::DigestMismatch(_))), "{wrong:?}");
    assert_eq!(directory.path().read_dir().expect("a listing").count(), 1);
    let heads = served.await.expect("two heads");
    assert!(heads[0].contains("range: bytes=3-"), "{heads:?}");
}

#[tokio::test]
async fn hub_stands_in_for_a_store_that_fails_and_the_store_never_sees_the_key() {
    let wrong = OK.replace("def", "abc");
    let forbidden = OK.replace("200", "403");
    for stored in [OK, &wrong, &forbidden, "", &OK[..OK.len() - 1]] {
        let (store, seen) = node(&[stored]).await;
        let redirect = format!("HTTP/1.1 307 Moved\r\nconnection: close\r\nlocation: {store}\r\n\r\n");
        let (hub, served) = node(&[&redirect, OK][..if stored == OK { 1 } else { 2 }]).await;
        let client = Client::new(Config { nodes: vec![hub], key: Some("secret".into()), ..Config::default() });
        let directory = tempfile::tempdir().expect("a directory");
        client.expect("a client").get_blob(&Digest::of(b"def"), &directory.path().join("file")).await.expect(stored);
        assert!(!seen.await.expect("a head")[0].contains("secret"));
        assert!(served.await.expect("heads")[1..].iter().all(|head| head.contains("forge-direct: 0")));
    }
}

#[tokio::test]
async fn node_that_responds_first_becomes_the_current_one() {
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let nodes = vec![format!("http://{}", silent.local_addr().expect("an address")), node(&[OK]).await.0];
    let client =
        Client::new(Config { nodes: nodes.clone(), prefers_nearest: true, ..Config::default() }).expect("a client");
    client.choose_node().await;
    assert_eq!(client.current_node(), nodes[1]);
}

#[tokio::test]
async fn frames_do_not_depend_on_where_chunks_end() {
    let body = ": heartbeat\n\nid: 7\nevent: job\ndata: é\n\nevent: end\n\ndata: cut".as_bytes();
    let first = Frame { id: Some(7), event: "job".into(), data: "é".into() };
    for size in 1..=body.len() {
        let mut frames = EventStream::new(futures::stream::iter(body.chunks(size)).map(|c| Ok(c.into())).boxed());
        for expected in [Some(first.clone()), Some(Frame { event: "end".into(), ..Frame::default() }), None] {
            assert_eq!(frames.next().await.expect("no error"), expected, "chunks of {size}");
        }
    }
}

#[tokio::test]
async fn interrupted_download_is_resumed_unless_it_is_damaged() {
    let rest = OK.replace("200 OK", "206 OK\r\ncontent-range: bytes 3-5/6");
    let whole = OK.replace("3\r\n\r\n", "6\r\n\r\nabc");
    let digest = Digest::of(b"abcdef");
    for (start, responses) in [("abc", &[&*rest][..]), ("xyz", &[&*rest, &*whole])] {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("file");
        let entries = || directory.path().read_dir().expect("a listing");
        let broken = client(vec![node(&[&whole.replace("abcdef", start)]).await.0]);
        let half_saved = async {
            while !entries().flatten().any(|entry| entry.metadata().is_ok_and(|found| found.len() == 3)) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! { biased;
            done = broken.get_blob(&digest, &file) => panic!("{done:?}"),
            () = half_saved => {}
        }
        let (url, served) = node(responses).await;
        client(vec![url]).get_blob(&digest, &file).await.expect(start);
        assert!(served.await.expect("heads")[0].contains("range: bytes=3-"));
        assert_eq!((std::fs::read(&file).expect("the file"), entries().count()), (b"abcdef".into(), 1));
    }
}

#[tokio::test]
async fn transfers_share_a_liveness_check() {
    // This node answers only one request, so all eight checks can succeed only if they share it.
    let (url, _) = node(&[OK]).await;
    let client = client(vec![url.clone()]);
    assert_eq!(futures::future::join_all((0..8).map(|_| client.is_alive(&url))).await, [true; 8]);
}

#[tokio::test]
async fn unreadable_response_of_another_release_names_both_versions() {
    let response = OK.replace("connection", "forge-version: 77.1.2; new=1; format=9\r\nconnection");
    let (url, served) = node(&[&response]).await;
    let error = client(vec![url]).get::<u32>("/").await.expect_err("not a number").to_string();
    let own = forge_event::Version::CURRENT;
    let expected = format!("the client is {own}, but the hub is 77.1.2 (cluster format 9); install release 77.1.2");
    assert!(error.contains(&expected), "{error}");
    let head = served.await.expect("a head").concat();
    assert!(head.contains(&format!("forge-version: {}; format={}", own.release, own.format)), "{head}");
}

#[test]
fn enum_values_of_a_later_release_are_unknown_and_preserved() {
    let json = r#"[["running","hibernating"],"new",{"change":"use more GPUs","retry":[{"gpus":2}]}]"#;
    let body: Body<(Vec<JobState>, MemberState, Suggestion)> = parse_json(json.as_bytes()).expect("a valid body");
    let states = vec![JobState::Running, JobState::Unknown];
    assert_eq!(*body, (states, MemberState::Unknown, Suggestion::plain("use more GPUs")));
    assert_eq!(serde_json::json!(body).to_string(), json);
}

#[tokio::test]
async fn failing_node_leads_to_the_others_but_only_over_tls() {
    let advertised = "forge-nodes: http://127.0.0.1:1, https://127.0.0.1:2";
    let unavailable =
        format!("HTTP/1.1 503 Unavailable\r\n{advertised}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    let (named, _) = node(&[&unavailable, &unavailable]).await;
    let agent = client(vec![named.clone()]);
    assert!(agent.send(write()).await.is_err());
    assert_eq!(agent.nodes(), [named.as_str()], "a client without a key believes no list");

    let (named, _) = node(&[&unavailable, &unavailable]).await;
    let config = Config { nodes: vec![named.clone()], key: Some("key".into()), ..Config::default() };
    let client = Client::new(config).expect("a valid configuration");
    let Err(Error::Unavailable(failed)) = client.send(write()).await else { panic!("no node can respond") };
    assert_eq!(Vec::from_iter(failed.no_response.keys()), ["https://127.0.0.1:2"]);
    assert_eq!(client.nodes(), [&named, "https://127.0.0.1:2"]);
}

#[test]
fn advertised_nodes_lead_neither_away_from_tls_nor_to_a_stranger() {
    let trusted = |asked, responder: &str| {
        let responder = responder.parse().expect("a URL");
        crate::client::trusted_nodes(asked, &responder, "http://a, https://b").map(|nodes| nodes.join(" "))
    };
    assert_eq!(trusted("http://hub/", "http://hub/v1/jobs").as_deref(), Some("http://a https://b"));
    assert_eq!(trusted("https://hub/", "https://hub:443/v1/jobs").as_deref(), Some("https://b"));
    assert_eq!(trusted("https://hub/", "https://login/"), None);
    assert_eq!(trusted("https://hub/", "http://hub/"), None);
}
