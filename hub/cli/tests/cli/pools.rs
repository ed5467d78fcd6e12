//! `forge pool run` with engines that a site has defined. `tests/pools` covers the built-in ones.

use super::Home;
use std::io::BufReader;
use std::process::Stdio;

/// An engine whose machines are local processes.
const LOCAL: &str = r#"
start = 'cd "$POOL_FOLDER"; cat > $POOL_MACHINE; (sh $POOL_MACHINE || true; rm $POOL_MACHINE) &'
list = 'ls "$POOL_FOLDER"'
cancel = 'true'
poll_interval_s = 1
"#;

/// An engine whose machines wait for ever, as files in the folder that is its argument.
const QUEUE: &str = r#"
start = 'touch "$1/$POOL_MACHINE"'
list = 'ls "$1" | sed "s/$/ Priority/"'
cancel = 'rm "$1/$POOL_MACHINE"'
poll_interval_s = 1
"#;

/// An engine that prints the machine's script, and fails.
const BROKEN: &str = r#"
start = 'cat >&2; echo "no such queue" >&2; false'
list = 'true'
cancel = 'true'
poll_interval_s = 1
"#;

/// Starts a hub without agents and a pool with this engine, and submits a job.
fn start(engine: &str) -> (Home, [super::Running; 2]) {
    let home = Home::new();
    let mut hub = home.start_dev(0);
    hub.line();
    let file = home.path("site.toml");
    let queue = home.path("queue");
    std::fs::write(&file, engine).expect("the engine can be written");
    std::fs::create_dir(&queue).expect("the queue can be created");
    let mut pool =
        home.start(&["pool", "run", &file, "--max=1", "--sandbox=auto", "--exit-when-idle=2s", "--", &queue]);
    pool.line();
    home.run(&["run", "--detach", "--", "true"]).with(0);
    (home, [hub, pool])
}

#[test]
fn pool_starts_a_machine_that_leaves_after_the_job() {
    let (home, _running) = start(LOCAL);
    home.run(&["pool", "run", &home.path("site.toml"), "--max=9"]).with(7).and_error("another process");
    home.run(&["pool", "run", "slurm", "--max=1", "--memory=4000"]).with(2).and_error("4000 bytes");
    home.wait_for(&["job", "show", "last"], "the job", |job| job["state"] == "succeeded");
    home.wait_for(&["pool", "list"], "the machine to leave", |pools| pools["data"][0]["running"] == 0);
}

#[test]
fn stopped_pool_cancels_its_pending_machines_and_is_explained() {
    let (home, [_hub, pool]) = start(QUEUE);
    home.wait_for(&["pool", "list"], "the engine's note", |pools| pools.to_string().contains("Priority"));
    assert_eq!(pool.stop_with("-INT"), Some(0));
    assert_eq!(std::fs::read_dir(home.path("queue")).expect("the queue exists").count(), 0);
    let verdict = &home.json(&["explain", "last"])["pools"][0];
    assert_eq!(verdict["excluded_by"], "not stopped", "{verdict}");
}

#[test]
fn machines_start_and_are_cancelled_between_two_listings() {
    let engine = QUEUE.replace("_s = 1", "_s = 3600").replace("'ls ", r#"'echo listed >> "$1.calls"; ls "#);
    let (home, _running) = start(&engine);
    let queued_count = || std::fs::read_dir(home.path("queue")).expect("the queue exists").count();
    super::until("a machine is queued", || queued_count() == 1);
    home.run(&["cancel", "last"]).with(0);
    super::until("the machine is cancelled", || queued_count() == 0);
    home.run(&["run", "--detach", "--", "true"]).with(0);
    super::until("another machine is queued", || queued_count() == 1);
    assert_eq!(std::fs::read_to_string(home.path("queue.calls")).expect("the engine has listed"), "listed\n");
}

#[test]
fn stopped_pool_fails_if_it_cannot_cancel() {
    let (home, [_hub, pool]) = start(&QUEUE.replace("'rm ", "'false "));
    home.wait_for(&["pool", "list"], "the engine's note", |pools| pools.to_string().contains("Priority"));
    assert_ne!(pool.stop_with("-INT"), Some(0));
}

#[test]
fn failed_start_is_explained_without_its_token() {
    let (home, _running) = start(BROKEN);
    home.wait_for(&["explain", "last"], "the engine's error", |why| why.to_string().contains("no such queue"));
    let pools = home.json(&["pool", "list"]).to_string();
    assert!(pools.contains("FORGE_AGENT_TOKEN=[token]"), "{pools}");
}

#[test]
fn rejected_enrolment_is_explained_although_the_engine_forgets_the_machine() {
    // Another agent spends the machine's token first.
    let engine = r#"
start = """
cd "$POOL_FOLDER"
cat > script
eval "$(grep ^export script)"
"$POOL_PROGRAM" agent enrol "$FORGE_AGENT_TOKEN" --data "$1/$POOL_MACHINE"
sh script > $POOL_MACHINE.log 2>&1 || true
"""
list = 'true'
cancel = 'true'
poll_interval_s = 1
"#;
    let (home, _running) = start(engine);
    home.wait_for(&["pool", "list"], "the rejection", |pools| pools.to_string().contains("did not enrol the agent"));
}

#[test]
fn options_that_do_not_suit_the_engine_are_rejected() {
    let home = Home::new();
    for (line, error) in [
        ("pool run slurm", "--max"),
        ("pool run slurm node1", "takes no hosts"),
        ("pool run ssh --max=1", "<HOST>"),
        ("pool run ssh node1 --image=x", "does not use `--image`"),
        ("pool run kubernetes --max=1 --image=x --cpus=1", "--memory"),
        ("pool run k8s --max=1", "use slurm, kubernetes, ssh"),
    ] {
        home.run(&Vec::from_iter(line.split(' '))).with(2).and_error(error);
    }
}

#[test]
#[ignore = "waits for timers of many seconds"]
fn machine_that_is_never_listed_is_explained_and_cancelled() {
    let (home, [_hub, pool]) = start(&QUEUE.replace("s/$/ Priority/", "s/^/17 /"));
    let is_cancelled = || std::fs::read_dir(home.path("queue")).expect("the queue exists").count() == 0;
    home.wait_for(&["pool", "list"], "the error", |pools| {
        pools.to_string().contains("never printed") && is_cancelled()
    });
    assert_eq!(pool.stop_with("-INT"), Some(0));
}

#[test]
#[ignore = "waits for timers of many seconds"]
fn job_that_outlasts_its_machine_says_so() {
    let (home, _running) = start(&LOCAL.replace("cat >", r#"sed "s/--ephemeral/& --time-limit=20s/" >"#));
    home.run(&["run", "--detach", "--", "sleep", "600"]).with(0);
    home.wait_for(&["job", "show", "last"], "the reason", |job| job["waiting_reason"]["code"] == "outlasts_agents");
}

#[test]
fn provider_key_runs_a_pool_only_for_projects_that_have_allowed_it() {
    let home = Home::new();
    let mut hub = home.start_dev(0);
    hub.line();
    let file = home.path("site.toml");
    std::fs::write(&file, LOCAL).expect("the engine can be written");
    home.run(&["provider", "create", "campus"]).with(0);
    let created = home.json(&["key", "create", "pool", "--provider", "campus"]);
    let key = created["key"].as_str().expect("a new key is shown");
    let run = ["pool", "run", &file, "--max=1", "--sandbox=auto", "--exit-when-idle=2s"];
    let as_provider = [&run[..], &["--key", key, "--allow-project=demo"]].concat();

    home.run(&as_provider).with(5).and_error("has not allowed provider");
    home.run(&["project", "set", "demo", "--allow-provider", "campus"]).with(0);
    for words in [&run[..], &as_provider[..]] {
        home.run(&[words, &["--allow-project=dmeo"]].concat()).with(5).and_error("`dmeo` does not exist");
    }
    assert_eq!(home.json(&["pool", "list"])["data"].as_array().map(Vec::len), Some(0));

    let mut pool = home.start(&as_provider);
    pool.line();
    home.run(&["run", "--", "true"]).with(0);
    home.wait_for(&["pool", "list"], "the machine to leave", |pools| pools["data"][0]["running"] == 0);
    home.run(&["project", "set", "demo", "--disallow-provider", "campus"]).with(0);
    assert_eq!(pool.stop_with("-INT"), Some(0), "the hub still accepts the pool's polls");
}

#[test]
fn pool_outlives_the_folder_in_which_it_was_started() {
    let home = Home::new();
    let mut hub = home.start_dev(0);
    hub.line();
    let scratch = home.path("scratch");
    std::fs::create_dir(&scratch).expect("the folder can be created");
    let engine = BROKEN.replace("cat >&2", r#"env pwd -P; cat "$POOL_PATCH" >&2"#);
    std::fs::write(home.path("scratch/site.toml"), engine).expect("the engine can be written");
    std::fs::write(home.path("scratch/patch"), "nodeSelector").expect("the patch can be written");
    let mut command = home.command(&["pool", "run", "site.toml", "--max=1", "--patch=patch"]);
    command.current_dir(&scratch).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().expect("the pool starts");
    let stdout = BufReader::new(child.stdout.take().expect("stdout is piped"));
    let mut pool = super::Running { child, stdout };
    pool.line();

    std::fs::remove_dir_all(&scratch).expect("the folder can be deleted");
    home.run(&["run", "--detach", "--", "true"]).with(0);
    home.wait_for(&["pool", "list"], "the engine to read the patch", |pools| {
        pools.to_string().contains("nodeSelector")
    });
}
