//! What a person reads: help, failed jobs, events, `forge top` and `forge dashboard`.

use super::*;
use std::io::{Read, Write};

/// Sends a GET request for a URL on a local hub, and returns the whole response.
fn get(url: &str) -> String {
    let (host, path) = url.trim().trim_start_matches("http://").split_once('/').expect("the URL has a path");
    let mut connection = std::net::TcpStream::connect(host).expect("the hub listens");
    write!(connection, "GET /{path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").expect("a request");
    let mut response = String::new();
    connection.read_to_string(&mut response).expect("a response");
    response
}

#[test]
fn help_of_a_kind_lists_its_fields_without_a_hub() {
    let home = Home::new();
    for command in [&["submit", "ffmpeg", "--help"][..], &["job", "plan", "-h", "ffmpeg"]] {
        let help = home.run(command).with(0).stdout;
        assert!(help.contains("  input=@FILE") && help.contains("forge submit ffmpeg input=@FILE"), "{help}");
    }
    assert!(home.run(&["submit", "--help"]).with(0).stdout.contains("--priority"));
}

#[test]
fn failure_is_stated_once_with_a_fix_and_the_dashboard_link_logs_in_once() {
    let home = Home::new();
    let mut dev = home.start_dev(1);
    let key = dev.line()["key"].as_str().expect("a dev hub has a key").to_owned();
    let last = || home.run(&["job", "show", "last", "-o", "id"]).with(0).stdout.trim().to_owned();

    let shown = home.run(&["submit", "null", "shards=1000", "sleep_us=100000", "--deadline", "1s", "--wait"]).with(3);
    let late = last();
    assert_eq!(shown.stdout.matches("deadline-exceeded").count(), 1, "{}", shown.stdout);
    assert!(shown.stdout.contains(&format!("forge job retry {late} --deadline 2s")), "{}", shown.stdout);
    home.run(&["job", "result", &late]).with(7).and_error("did not finish within");

    home.run(&["run", "--each", "i=1..2", "--", "sh", "-c", "echo $((6 * 7)) is bad >&2; exit 9"]).with(3);
    let id = last();
    let shown = home.run(&["job", "show", "last"]).with(0).stdout;
    for part in ["2 tasks (0, 1): exited with code 9", "| 42 is bad", &format!("forge job retry {id} --failed")] {
        assert_eq!(shown.matches(part).count(), 1, "{part:?} in\n{shown}");
    }
    assert!(!shown.contains("tasks-failed"), "{shown}");

    let events = home.run(&["log", "tail", "--no-follow", "--subject", &id, "-n", "100"]).with(0).stdout;
    assert!(events.contains("Job submitted (command) (by API key k") && !events.contains('{'), "{events}");
    let agent = home.run(&["agents", "list", "-o", "id"]).with(0).stdout;
    let top = home.run(&["top"]).with(0).stdout;
    assert!(top.contains("2 of 2 tasks failed") && top.contains(&format!("\n {} ", agent.trim())), "{top}");

    let link = home.run(&["dashboard", "last", "--no-open"]).with(0).stdout;
    let (_, secret) = key[..key.len() - 6].rsplit_once('_').expect("a key ends with its secret");
    assert!(!link.contains(secret), "the link must not contain the API key");
    let first = get(&link);
    assert!(first.contains(&format!("location: /jobs/{id}\r\n")) && first.contains("forge-session"), "{first}");
    assert!(!first.contains(secret), "the cookie must not contain the API key");
    let second = get(&link);
    assert!(second.contains("already been used") && !second.contains("forge-session"), "{second}");
}
