//! Tasks that are preempted, checkpointed or cancelled, and jobs that change while they run.

use super::run::{forge, start};
use super::*;
use serde_json::json;

/// Starts a hub without agents, and returns a function that starts one with these options.
fn fleet(home: &Home) -> (Running, impl Fn(&[&str]) -> Running) {
    std::fs::create_dir(home.path("project")).expect("a folder");
    let mut hub = home.start_dev(0);
    hub.line();
    home.json(&["provider", "create", "spot"]);
    home.json(&["project", "set", "demo", "--allow-provider", "spot"]);
    let token = home.json(&["invite", "--provider", "spot", "--reusable"])["token"].take();
    (hub, move |options: &[&str]| {
        let common = [
            "agent",
            "run",
            "--token",
            token.as_str().expect("a token"),
            "--cpus",
            "2",
            "--allow-project",
            "demo",
            "--sandbox=auto",
            "--kind",
            "command",
        ];
        home.start(&[&common, options].concat())
    })
}

fn submit(home: &Home, options: &str, script: &str) -> String {
    forge(home, &format!("run --detach -o id {options}"), script).with(0).stdout.trim().into()
}

fn column(home: &Home, pointer: &str) -> Value {
    let tasks = home.json(&["job", "result", "last", "--partial"])["data"].take();
    tasks.as_array().expect("a list").iter().map(|task| task.pointer(pointer).cloned().unwrap_or_default()).collect()
}

fn await_log(home: &Home, id: &str, text: &str) {
    home.wait_for(&["logs", id], text, |lines| lines.to_string().contains(text));
}

#[test]
fn checkpointing_program_outlives_its_agents() {
    // The program runs `steps` steps of one second on a series of short-lived agents. On a busy machine, an agent may
    // spend most of its lifetime starting, so each one lives `growth_s` longer than the one before.
    let (steps, lifetime_s, growth_s) = if forge_test_support::is_full() { (600, 60, 0) } else { (7, 8, 4) };
    let home = Home::new();
    let (_hub, start_agent) = fleet(&home);
    // The program counts in a subshell, which saves its count on SIGTERM. The outer shell dies at once, as a user's
    // wrapper script would, and the checkpoint must be kept all the same.
    let script = format!(
        "(n=$(cat saved/n || echo 0); trap 'echo $n > saved/n; exit 85' TERM; \
         while [ $n -lt {steps} ]; do sleep 1 && echo $((n += 1)); done); exit $?"
    );
    submit(&home, "--allow-wait --set agent_retries=0 --checkpoint saved/n --stdout steps", &script);
    let mut agent_count = 0;
    while column(&home, "/finished_at")[0].is_null() {
        let lifetime = format!("{}s", lifetime_s + growth_s * agent_count);
        agent_count += 1;
        assert!(agent_count < 30, "no progress: {}", column(&home, ""));
        start_agent(&["--time-limit", &lifetime, "--drain-timeout", "2500ms", "--exit-when-idle", "1s"])
            .child
            .wait()
            .expect("the agent exits");
    }
    forge(&home, "job wait last", "").with(0);
    forge(&home, "job result last --save .", "").with(0);
    let printed = std::fs::read_to_string(home.path("project/steps")).expect("the output");
    assert_eq!(Vec::from_iter(printed.lines()), Vec::from_iter((1..=steps).map(|step| step.to_string())));
    let spent: f64 = home.json(&["job", "show", "last"])["credits"]["spent"]
        .as_str()
        .and_then(|text| text.parse().ok())
        .expect("an amount");
    println!("{steps} s of work took {:.1} s on {agent_count} agents", spent * 100.0);
    assert!(agent_count > 1, "the program was never interrupted");
}

#[test]
fn checkpoint_is_kept_if_the_program_exits_before_its_wrapper_has_died() {
    const TASKS: usize = 8;
    let (home, _dev) = start(&[]);
    // Both shells share one CPU, where the outer one has the lowest priority, and so acts on its signal last.
    let script = "taskset -pc $(cut -d ' ' -f 39 /proc/self/stat) $$; \
                  (trap ': > state; exit 85' TERM; renice 19 $$; sleep 600 & wait); exit $?";
    forge(&home, &format!("run --each n=1..{TASKS} --time-limit 2s --checkpoint state"), script).with(3);
    forge(&home, "job result last --checkpoints --save out", "").with(0);
    assert_eq!(std::fs::read_dir(home.path("project/out")).expect("a folder").count(), TASKS);
}

#[test]
fn task_that_exits_with_0_when_its_agent_is_stopped_runs_again() {
    let home = Home::new();
    let (_hub, start_agent) = fleet(&home);
    let agent = start_agent(&["--drain-timeout", "6s"]);
    let job = submit(
        &home,
        "--allow-wait --set agent_retries=0",
        "trap 'echo stopping; exit 0' TERM; echo started; [ $FORGE_ATTEMPT = 2 ] || sleep 600",
    );
    await_log(&home, &job, "started");
    assert_eq!(agent.stop_with("-TERM"), Some(0));
    assert_eq!(column(&home, "/state"), json!(["queued"]));
    assert_eq!(home.json(&["explain", &format!("{job}.0")])["attempts"][0]["outcome"], "preempted");
    let _agent = start_agent(&[]);
    forge(&home, "job wait last", "").with(0);
    assert_eq!(
        home.run(&["logs", &format!("{job}.0.1")]).with(0).and_error("shutting down").stdout,
        "started\nstopping\n"
    );
}

#[test]
fn time_limit_sends_sigterm_and_then_sigkill() {
    let (home, _dev) = start(&[]);
    forge(
        &home,
        "run --time-limit 2s --set grace_period=2s --output state",
        "trap 'echo saved > state' TERM; while :; do sleep 600; done",
    )
    .with(124);
    assert_eq!(std::fs::read_to_string(home.path("project/state")).expect("the output"), "saved\n");
}

#[test]
fn old_checkpoints_do_not_use_up_the_quota() {
    let (home, _dev) = start(&[]);
    forge(&home, "project set demo --blob-bytes 1MB", "").with(0);
    let script =
        "echo . >> count; head -c 400000 /dev/urandom > state; [ $FORGE_ATTEMPT = 6 ] || exit 85; wc -l < count";
    assert_eq!(forge(&home, "run --checkpoint state --checkpoint count", script).with(0).stdout, "6\n");
    forge(&home, "run --each n=1 --retries 2 --output big", "echo ran; head -c 2000000 /dev/urandom > big").with(3);
    assert_eq!(
        ["/cause", "/attempt", "/stdout_bytes"].map(|field| column(&home, field)),
        [json!(["quota_exceeded"]), json!([1]), json!([4])]
    );
}

#[test]
fn cancelled_task_leaves_its_log_and_the_others_go_on() {
    let (home, _dev) = start(&[]);
    let script = "trap 'echo cleaning up; exit 0' TERM; echo started; sleep $FORGE_PARAM_s";
    let job = submit(&home, "--each s=600,600,0 --max-concurrency 1", script);
    home.wait_for(&["job", "result", &job, "--partial"], "a phase", |tasks| tasks["data"][0]["phase"] == "running");
    assert_eq!(column(&home, "/state"), json!(["running", "queued", "queued"]));
    forge(&home, "cancel last --task 0,1", "").with(0);
    forge(&home, "job wait last", "").with(4);
    assert_eq!(column(&home, "/state"), json!(["cancelled", "cancelled", "succeeded"]));
    await_log(&home, &job, "cleaning up");

    let jobs = ["a", "a", "b"].map(|run| submit(&home, &format!("--each s=600 --label run={run}"), script));
    forge(&home, "cancel --label run=a", "").with(0);
    assert_eq!(jobs.map(|job| home.json(&["job", "show", &job])["state"] == "cancelled"), [true, true, false]);
}

#[test]
fn open_job_takes_tasks_with_their_own_files_and_resources() {
    let (home, _dev) = start(&[("later", "text\n"), ("sizes.csv", "ram,limit\n64MiB,1h\n128MiB,1s\n")]);
    submit(&home, "--open --each n=7 --retries 1 --output out", "echo $FORGE_PARAM_n > out");
    let add = "run --job last --each sizes.csv --memory {ram} --time-limit {limit} --input later --output out{task}";
    forge(&home, add, "sleep 2; cp later out$FORGE_TASK").with(0);
    forge(&home, "run --job last --retries 5", "true").with(2).and_error("the job's options");
    forge(&home, "run --job last --each ram=4 --memory {ram}", "true").with(2).and_error("4GiB");
    forge(&home, "job close last", "").with(0);
    forge(&home, "run --job last", "true").with(7);
    forge(&home, "job wait last", "").with(3);
    assert_eq!(column(&home, "/params/n"), json!(["7", "", ""]));
    assert_eq!(column(&home, "/memory_limit_bytes"), json!([1 << 30, 64 << 20, 128 << 20]));
    assert_eq!(column(&home, "/outputs/0/saved_path"), json!(["0_n-7/out", "out1", null]));
    assert_eq!(
        [column(&home, "/cause"), column(&home, "/attempt")],
        [json!([null, null, "timeout"]), json!([1, 1, 2])]
    );
}

#[test]
fn agent_works_through_a_tunnel_and_says_goodbye_through_it() {
    let home = Home::new();
    let (_hub, start_agent) = fleet(&home);
    let url = home.json(&["context", "list", "--current"])["url"].take();
    let agent = start_agent(&["--hub", url.as_str().expect("a URL")]);
    home.wait_for(&["agent", "list"], "a tunnelled agent", |agents| agents["data"][0]["tunnelled"] == true);
    // The task runs for longer than the hub keeps an unauthenticated connection open. If that timeout closed the
    // tunnel, the agent would have to start a second session.
    assert_eq!(forge(&home, "run", "sleep 11; echo $FORGE_ATTEMPT").with(0).stdout, "1\n");
    assert_eq!(home.json(&["agent", "list"])["data"][0]["epoch"], 1);
    assert_eq!(agent.stop_with("-TERM"), Some(0));
    home.wait_for(&["agent", "list"], "its departure", |agents| agents["data"][0]["node"].is_null());
}

#[test]
fn resumed_task_loses_no_output_and_gets_no_deleted_file_back() {
    let (home, _dev) = start(&[("a", "1\n"), ("b", "2\n"), ("c", "3\n")]);
    let options = "run --input a:rw --input b:rw --input c:rw --checkpoint ? --time-limit 1m";
    let script = "set -- ?; cat $1; rm $1; [ $# = 1 ] || [ $FORGE_ATTEMPT = 4 ] || exit 85";
    assert_eq!(forge(&home, options, script).with(0).stdout, "1\n2\n3\n");
}

#[test]
fn task_that_runs_out_of_credits_resumes_from_its_checkpoint() {
    let (home, _dev) = start(&[]);
    let script = "cat state && exit; trap 'echo resumed > state; echo saved; exit 85' TERM; sleep 60 & wait";
    let id = submit(&home, "--checkpoint state --allow-wait --max-credits 0.05", script);
    home.wait_for(&["job", "shards", &id], "the stopped attempt's logs", |tasks| {
        tasks["data"][0]["attempts"][0]["has_logs"] == true
    });
    home.json(&["job", "set", &id, "--max-credits", "10"]);
    await_log(&home, &id, "resumed");
}
