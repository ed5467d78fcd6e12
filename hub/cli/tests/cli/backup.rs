//! `forge backup`, and `forge key create --data`.

use super::{Home, Running};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::PermissionsExt;

const ANY_PORT: [&str; 2] = ["--listen", "127.0.0.1:0"];

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string")).into()
}

impl Home {
    /// Creates the cluster `n1`, and returns its admin key.
    fn found(&self) -> String {
        self.json(&[&["hub", "init", "--data", &self.path("n1")], &ANY_PORT[..]].concat());
        fs::read_to_string(self.path("n1/admin.key")).expect("the key exists").trim().into()
    }

    /// Starts a node and makes it the current context. Returns it with its address for agents.
    fn serve(&self, node: &str, key: &str) -> (Running, String) {
        let mut running = self.start(&["hub", "start", "--no-create", "--data", &self.path(node), "-o", "json"]);
        let ready = running.line();
        let url = text(&ready["url"]);
        let ca = self.path("n1/ca.pem");
        self.run(&["context", "set", node, "--url", &url, "--ca", &ca, "--key", key]).with(0);
        self.run(&["context", "use", node]).with(0);
        (running, text(&ready["agents"][0]))
    }

    fn enrol_agent(&self, name: &str, provider: &str) {
        let token = text(&self.json(&["invite", "--provider", provider, "--anchor"])["token"]);
        self.run(&["agent", "enrol", &token, "--data", &self.path(name)]).with(0);
    }

    /// Uploads a file and returns its digest.
    fn put(&self, name: &str, contents: &str) -> String {
        fs::write(self.path(name), contents).expect("write the file");
        self.run(&["blob", "put", &self.path(name)]).with(0);
        forge_event::Digest::of(contents.as_bytes()).to_string()
    }

    fn accepted_shards(&self, job: &str) -> u64 {
        done(&self.json(&["job", "show", job]))
    }
}

fn done(job: &Value) -> u64 {
    job["progress"]["succeeded"].as_u64().expect("a shard count")
}

/// Returns the path of a blob below `dir`, in a backup or in a node.
fn blob_path(dir: &str, digest: &str) -> String {
    let hex = digest.trim_start_matches("blake3:");
    format!("{dir}/{}/{hex}", &hex[..2])
}

#[test]
fn backup_taken_under_load_is_restored_on_new_addresses() {
    let home = Home::new();
    let key = home.found();
    let backups = home.path("backups");
    let (old, _) = home.serve("n1", &key);
    home.json(&["project", "credits", "default", "1000000"]);
    let provider = text(&home.json(&["provider", "create", "owner"])["id"]);
    home.enrol_agent("agent", &provider);
    let blob = home.put("input", "kept");
    let submit = |spec: &[&str]| text(&home.json(&[&["submit", "--detach"], spec, &["--allow-wait"]].concat())["id"]);
    let open = submit(&["monte_carlo", "model=pi", "samples=20000", "seed=7"]);
    home.json(&["job", "pause", &open]);
    let load = submit(&["null", "shards=100000", "sleep_us=50000"]);
    let data = home.path("agent");
    let run_agent = |more: &[&str]| home.start(&[&["agent", "run", "--cpus", "1", "--data", &data], more].concat());
    let agent = run_agent(&[]);
    home.wait_for(&["job", "show", &load], "the first result", |job| done(job) > 0);

    assert_eq!(home.json(&["backup", "create", &backups])["downloaded"], 1);
    let again = home.json(&["backup", "create", &backups, "--keep", "1"]);
    assert_eq!((&again["downloaded"], &again["backups_deleted"]), (&0.into(), &1.into()), "{again}");
    let mode = fs::metadata(format!("{}/node.key", text(&again["backup"]))).expect("a key").permissions().mode();
    assert_eq!(mode & 0o077, 0);

    // Everything that happens from here on is missing from the backup.
    let finish = || {
        home.json(&["job", "resume", &open]);
        home.run(&["job", "wait", &open]).with(0);
        text(&home.json(&["job", "show", &open])["result"]["digest"])
    };
    let digest = finish();
    let lost = submit(&["null", "shards=1"]);
    home.enrol_agent("late", &provider);
    assert_eq!(agent.stop_with("-TERM"), Some(0), "the agent saves a chain that is longer than the backup's");
    drop(old);

    assert_eq!(home.json(&["backup", "verify", &backups])["ok"], true);
    home.run(&["backup", "restore", &backups, "--data", &home.path("n1")]).with(2);
    let restored = home.json(&[&["backup", "restore", &backups, "--data", &home.path("new")], &ANY_PORT[..]].concat());
    let (_new, address) = home.serve("new", &key);
    let before = home.accepted_shards(&load);
    let _agent = run_agent(&["--hub", &address]);
    assert_eq!(finish(), digest);
    home.wait_for(&["job", "show", &load], "more results", |job| done(job) > before);
    home.json(&["cancel", &load]);
    home.run(&["agent", "run", "--data", &home.path("late"), "--hub", &address]).with(6).and_error("backup");
    home.run(&["blob", "get", &blob, &home.path("output")]).with(0);
    assert_eq!(fs::read_to_string(home.path("output")).expect("the download"), "kept");

    let incarnation = restored["incarnation"].as_u64().expect("an index");
    assert!(lost[1..].parse::<u64>().expect("an index") < incarnation, "{lost} could be reused: {restored}");
    home.run(&["job", "show", &lost]).with(5);
    let log = home.path("log.forge");
    home.run(&["audit", "export", &log]).with(0);
    let mode = fs::metadata(&log).expect("an export").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    assert_eq!(home.json(&["audit", "verify", &log])["ok"], true);
    home.json(&["backup", "create", &backups]);
    assert!(home.json(&["backup", "verify", &backups])["last_index"].as_u64() > Some(incarnation));
}

#[test]
fn damaged_backup_is_reported_and_never_replaces_a_complete_one() {
    let home = Home::new();
    let key = home.found();
    let backups = home.path("backups");
    let _node = home.serve("n1", &key);
    let blob = home.put("input", "first");
    let complete = text(&home.json(&["backup", "create", &backups, "--local"])["backup"]);

    let lost = home.put("input", "second");
    fs::remove_file(blob_path(&home.path("n1/blobs"), &lost)).expect("remove the only copy");
    home.run(&["backup", "create", &backups, "--keep", "1"]).with(9).and_error(&lost);
    home.run(&["backup", "verify", &complete]).with(0);
    let data = home.path("new");
    let restore = [&["backup", "restore", &backups, "--data", &data], &ANY_PORT[..]].concat();
    home.run(&restore).with(9).and_error("--allow-incomplete");
    assert_eq!(home.json(&[&restore[..], &["--allow-incomplete"]].concat())["objects_missing"], 1);

    let path = format!("{complete}/manifest.json");
    let manifest = fs::read_to_string(&path).expect("read the manifest");
    let mut with_gap: serde_json::Value = serde_json::from_str(&manifest).expect("the manifest is JSON");
    with_gap["damaged"] = serde_json::json!([[2, 3]]);
    fs::write(&path, with_gap.to_string()).expect("write the manifest");
    home.run(&["backup", "verify", &complete]).with(9).and_error("lacks events 2 to 3");

    let object = blob_path(&format!("{backups}/objects"), &blob);
    fs::write(&object, "fIrst").expect("corrupt the blob");
    home.run(&["backup", "verify", &complete]).with(9).and_error(object.rsplit('/').next().expect("a file name"));
    fs::write(format!("{complete}/entries"), "").expect("truncate the log");
    home.run(&["backup", "verify", &complete]).with(9).and_error("entries is corrupt");
    // Both paths escape from the backup, and lead to a file with the right digest.
    for name in ["../../n1/ca.pem".into(), home.path("n1/ca.pem")] {
        fs::write(&path, manifest.replace("\"ca.pem\"", &format!("{name:?}"))).expect("write the manifest");
        home.run(&["backup", "verify", &complete]).with(9).and_error("not a file of a backup");
    }
}

#[test]
fn new_backup_replaces_a_corrupt_object() {
    let home = Home::new();
    let key = home.found();
    let backups = home.path("backups");
    let _node = home.serve("n1", &key);
    let blob = home.put("input", "first");
    home.json(&["backup", "create", &backups]);
    let object = blob_path(&format!("{backups}/objects"), &blob);
    fs::write(&object, "fIrst").expect("corrupt the blob");
    home.run(&["backup", "create", &backups]).with(0).and_error("1 corrupt object");
    assert_eq!(fs::read_to_string(&object).expect("read the blob"), "first");
}

#[test]
fn newest_backup_is_the_one_taken_last_whatever_its_date() {
    let home = Home::new();
    let key = home.found();
    let backups = home.path("backups");
    let _node = home.serve("n1", &key);
    let create = || text(&home.json(&["backup", "create", &backups, "--keep", "2"])["backup"]);
    let misdated = format!("{backups}/2999-01-01T00-00-00.000Z");
    fs::rename(create(), &misdated).expect("rename the backup");
    let second = create();
    assert_eq!(text(&home.json(&["backup", "verify", &backups])["backup"]), second);
    create();
    assert!(!fs::exists(&misdated).expect("look for the backup"), "the first backup should have expired");
}

#[test]
fn data_directory_yields_an_admin_key_whether_or_not_the_node_runs() {
    let home = Home::new();
    let first = home.found();
    let create = || text(&home.json(&["key", "create", "--data", &home.path("n1")])["key"]);
    let while_stopped = create();
    let _node = home.serve("n1", &while_stopped);
    let while_running = create();
    assert!(first != while_stopped && while_stopped != while_running);
    home.json(&["key", "list"]);
    let keys = home.json(&["key", "list", "--key", &while_running]);
    assert_eq!(keys["data"].as_array().map(Vec::len), Some(3), "{keys}");
}
