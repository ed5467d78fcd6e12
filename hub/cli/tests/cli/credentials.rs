//! Who gets to see API keys, secrets and the values of environment variables.

use super::*;
use std::io::Read;

#[test]
fn secrets_and_variables_reach_only_their_tasks() {
    let home = Home::new();
    let data = home.path("dev");
    let token = home.path("token");
    let log = home.path("log");
    std::fs::write(&token, "owner-canary\n").expect("write the secret");
    let secret = format!("TOKEN=@{token}");
    let mut dev = home.start(&[
        "dev",
        "--sandbox=auto",
        "--agents=1",
        "--secret",
        &secret,
        "--listen=127.0.0.1:0",
        "--data",
        &data,
        "-o",
        "json",
    ]);
    dev.line();
    home.run(&["run", "--secret", "OTHER", "--", "true"]).and_error("missing: OTHER");
    home.run(&["run", "--", "sh", "-c", "test -z \"$TOKEN\""]).with(0);
    let script = "echo $TOKEN ${#TOKEN} ${#OWN} | tee run.log $TOKEN.txt; exit 1";
    let ran = home.run(&["run", "--secret", "TOKEN", "--env", "OWN=client-canary", "--", "sh", "-c", script]);
    assert_eq!(ran.stdout, "*** 12 13\n");
    ran.and_error("discarded: `run.log` and 1 more");
    assert_eq!(home.json(&["job", "result", "last", "--partial"])["data"][0]["output_count"], 0);

    let job = home.json(&["job", "show", "last"]);
    assert_eq!(job["request"]["spec"]["env"]["OWN"], "client-canary");
    let colleague = home.json(&["key", "create", "ben", "--project", "demo", "--scope", "jobs:read,jobs:write,blobs"]);
    let id = job["id"].as_str().expect("an ID");
    let key = colleague["key"].as_str().expect("a key");
    assert_eq!(home.json(&["--key", key, "job", "show", id])["request"]["spec"]["env"]["OWN"], "<hidden>");
    home.run(&["--key", key, "job", "retry", id, "--detach"]).and_error("known only to the owner");
    home.run(&["job", "retry", id, "--detach"]);
    assert_ne!(home.json(&["job", "show", "last"])["id"], id);

    home.run(&["audit", "export", &log]).with(0);
    let log = String::from_utf8_lossy(&std::fs::read(log).expect("read the export")).into_owned();
    assert!(!log.contains("-canary"));
    let digest = log.split("env_values\":\"").nth(1).and_then(|rest| rest.split('"').next()).expect("a digest");
    home.run(&["--key", key, "blob", "get", digest, &home.path("stolen")]).and_error("not found");
}

#[test]
fn whoever_takes_the_port_of_a_stopped_hub_gets_no_key() {
    let home = Home::new();
    let mut dev = home.start(&["dev", "--agents=0", "--listen=127.0.0.1:0", "--data", &home.path("dev"), "-o", "json"]);
    let url = dev.line()["url"].as_str().expect("a URL").to_owned();
    dev.stop_with("-TERM");
    let impostor = std::net::TcpListener::bind(url.trim_start_matches("http://")).expect("the port is free");
    let _client = home.start(&["jobs", "--url", &url]);
    let mut first = [0];
    impostor.accept().expect("a connection").0.read_exact(&mut first).expect("a byte");
    assert_eq!(first, [0x16], "the client should start a TLS handshake");
}
