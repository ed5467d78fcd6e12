//! Commands whose inputs are a private, writable copy.

use super::job::{Job, script, with};
use super::runner::SANDBOXES;
use forge_tasks::command::Outcome;
use serde_json::{Value, json};

const FILES: [(&str, &str); 4] = [("data/a", "a"), ("data/deep/b", "b"), ("kept", "k"), ("log", "old")];

fn in_workdir(text: &str) -> Value {
    with(script(text), "workdir", json!(true))
}

#[test]
fn changes_are_outputs_that_no_other_task_sees() {
    let text = "find . -mindepth 1 | sort | xargs; cat data/a data/deep/b log; stat -c %z kept >&2
        echo {n} >> log; mv data/deep moved; ln -s kept link; mkdir empty __pycache__; echo > __pycache__/x
        printf A > data/a; touch -r kept data/a; exit {n}";
    for sandbox in &*SANDBOXES {
        let job = Job::new(sandbox, in_workdir(text), &FILES);
        let tasks = [0, 1, 2].map(|task| job.run(task));
        for (task, ended) in tasks.iter().enumerate() {
            assert_eq!(ended.stdout, "./data ./data/a ./data/deep ./data/deep/b ./kept ./log\nabold");
            let expected = format!("data/a=A empty/ link->kept log=old{task} moved/b=b");
            assert_eq!(ended.outputs.join(" "), expected, "{:?}", sandbox.isolation());
            assert_eq!(ended.result.deleted.names, ["data/deep/b"]);
            assert_eq!(ended.stderr, tasks[0].stderr, "an unchanged file was staged again");
        }
    }
}

#[test]
fn change_that_cannot_be_kept_fails_only_if_it_is_declared() {
    let spec = in_workdir(r"set -e; ln -s /etc/passwd outside; mkdir $'\xff'");
    let job = Job::new(&SANDBOXES[0], spec.clone(), &FILES);
    for ended in [job.run(0), job.run(1)] {
        assert!(ended.result.outcome.is_success() && ended.outputs.is_empty(), "{ended:?}");
        assert_eq!(ended.result.discarded.names, ["outside", "\u{fffd}"]);
    }
    let job = Job::new(&SANDBOXES[0], with(spec, "outputs", json!(["outside"])), &FILES);
    assert_eq!(job.run(0).result.outcome, Outcome::UnsafeOutput("outside".into()));
}

#[test]
fn deleted_folder_and_private_file_are_reported() {
    let result =
        Job::new(&SANDBOXES[0], in_workdir("rm -r data; touch open; umask 077; touch key"), &FILES).run(0).result;
    assert_eq!(["data", "data/deep/b", "kept"].map(|path| result.removed.contains(path)), [true, true, false]);
    assert_eq!(["key", "open"].map(|path| result.private.contains(path)), [true, false]);
}

#[test]
fn new_cache_is_not_an_output() {
    let spec = in_workdir("mkdir -p cache/v; touch cache/CACHEDIR.TAG cache/v/a result");
    assert_eq!(Job::new(&SANDBOXES[0], spec, &FILES).run(0).outputs, ["result="]);
}

#[test]
fn declared_outputs_may_exist_already() {
    let spec = with(in_workdir("echo new; echo c > data/deep/c"), "outputs", json!(["data", "kept"]));
    let ended = Job::new(&SANDBOXES[0], with(spec, "stdout", json!("log")), &FILES).run(0);
    assert_eq!(ended.outputs, ["data/deep/c=c", "kept=k", "log=new"]);
}

#[test]
fn changes_before_a_checkpoint_are_still_changes() {
    let mut job = Job::new(&SANDBOXES[0], in_workdir("ls data"), &FILES);
    job.resume("log", "new", &["data/deep", "data/deep/b"]);
    let ended = job.run(0);
    assert_eq!(ended.stdout, "a\n");
    assert_eq!(ended.outputs, ["log=new"]);
    assert_eq!(ended.result.deleted.names, ["data/deep/b"]);
}

#[test]
fn growing_inputs_count_as_disk_space() {
    let mut job = Job::new(&SANDBOXES[0], in_workdir("head -c 800000 /dev/zero | tee -a kept >> log"), &FILES);
    job.resources.disk_bytes = 1 << 20;
    assert_eq!(job.run(0).result.outcome, Outcome::OutOfDisk);
}
