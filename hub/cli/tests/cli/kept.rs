//! No work disappears silently: undeclared files, checkpoints and what `--save` makes of them.

use super::run::{forge, start};
use super::*;

#[track_caller]
fn read(home: &Home, path: &str) -> String {
    std::fs::read_to_string(home.path(&format!("project/{path}"))).expect(path)
}

#[test]
fn mounted_input_is_an_ordinary_file() {
    let contents = "x".repeat(1 << 20);
    let (home, _dev) = start(&[("large", &contents)]);
    // Without namespaces, the runner is not process 1, and the input is a hard link.
    let script = "gzip -1 -k $([ $PPID = 1 ] || echo -f) large && if [ $FORGE_TASK = 0 ]; then ln -s large copy0; fi";
    forge(&home, "run --each n=1,2 --input large --set optional_outputs=copy{task} --save out", script).with(0);
    assert!(read(&home, "out/copy0") == contents, "a link to the input stands for its contents");
}

#[test]
fn undeclared_files_are_named_with_an_option_that_keeps_them() {
    let (home, _dev) = start(&[("untouched", "")]);
    let run = "run --each n=1,2 --input untouched:rw";
    let script = "echo $FORGE_TASK > result.csv; touch frame$FORGE_TASK.png";
    let advice = "forge run --output '*.png' --output result.csv ";
    forge(&home, run, script).with(0);
    forge(&home, &format!("{run} --reuse last"), script).with(0).and_error("(2 reused)");
    let shown = forge(&home, "job show last", "").with(0).stdout;
    assert!(shown.contains(": `frame0.png`, `result.csv` in task 0") && shown.contains(advice), "{shown}");
    forge(&home, "job result last --save out", "").with(0).and_error("no files were saved").and_error("has no outputs");
    forge(&home, "run --save out", script).with(2).and_error("`--output PATH`");
    forge(&home, "run", script).with(0).and_error("discarded: `frame0.png`, `result.csv`");

    let kept = forge(&home, &format!("{run} --output *.png --output result.csv --save out"), script).with(0);
    assert!(!kept.stderr.contains("warning"), "{}", kept.stderr);
    assert_eq!(read(&home, "out/n-2/result.csv"), "1\n");

    let next_batch = forge(&home, "run --each n=3,4 --output *.png --output result.csv --save out", script).with(0);
    assert!(!next_batch.stderr.contains("warning"), "{}", next_batch.stderr);
}

#[test]
fn failed_task_keeps_only_its_outputs() {
    let (home, _dev) = start(&[("run.log", "mine")]);
    let script = "echo diverged > run.log; echo 1 > z0; exit 9";
    forge(&home, "run --output z{task}", script).with(9).and_error("discarded: `run.log`");
    assert_eq!([read(&home, "run.log"), read(&home, "z0")], ["mine", "1\n"]);
    forge(&home, "job result last --failed --save out", "").with(0).and_error("saved 1 file");

    forge(&home, "run --checkpoint stat", "touch state; exit 85")
        .with(125)
        .and_error("the checkpoint `stat`; it wrote `state`");

    forge(&home, "run --output m[1].png", "touch 'm[1].png'").with(125).and_error("as `m[[]1].png`");
}

#[test]
fn checkpoint_outlasts_failures_and_the_job_that_saved_it() {
    let (home, _dev) = start(&[]);
    let script = "cat state && exit 1; echo $FORGE_JOB > state; echo $FORGE_TASK > other; exit 85";
    let run = forge(&home, "run -o id --each n=1,2 --checkpoint state --checkpoint other", script).with(3);
    let first = run.and_error("--checkpoints --save").stdout;
    let printed = || forge(&home, "logs last --task 1", "").stdout;
    forge(&home, "job retry last", "").with(3);
    assert_eq!(printed(), first);

    forge(&home, &format!("job delete {}", first.trim()), "").with(0);
    forge(&home, "job retry last --failed", "").with(3);
    assert_eq!(printed(), first);
    assert!(forge(&home, "job show last", "").stdout.contains("task 1: saved at"));
    forge(&home, "job result last --checkpoints --save out", "").with(0);
    assert_eq!([read(&home, "out/n-2/state"), read(&home, "out/n-2/other")], [&first, "1\n"]);

    let afresh = forge(&home, "job retry last --from-start -o id", "").with(3).stdout;
    assert_eq!(printed(), afresh);
}

#[test]
fn retry_resumes_from_what_a_task_saved_when_it_was_stopped() {
    let (home, _dev) = start(&[]);
    let script = "cat state && exit; trap 'sleep 1; echo late > state; exit 85' TERM; echo ready; sleep 60 & wait";
    let retry = || {
        forge(&home, "job retry last --time-limit 10s", "").with(0);
        forge(&home, "logs last --task 0", "").stdout
    };
    forge(&home, "run --detach --checkpoint state", script).with(0);
    home.wait_for(&["logs", "last"], "the program", |lines| lines.to_string().contains("ready"));
    forge(&home, "cancel last", "").with(0);
    assert_eq!(retry(), "late\n");

    forge(&home, "run --checkpoint state --time-limit 2s", script).with(124);
    assert_eq!(retry(), "late\n");
}

#[test]
fn result_that_resumed_with_other_inputs_is_not_reused() {
    let (home, _dev) = start(&[("model", "old\n")]);
    let script = "[ -e state ] || { cat model > state; exit 85; }; cat state; grep -q new model";
    forge(&home, "run --input model --checkpoint state", script).with(1);
    std::fs::write(home.path("project/model"), "new\n").expect("a file");
    forge(&home, "job retry last --input model", "").with(0).and_error("`--from-start`");
    assert_eq!(forge(&home, "run --reuse last --input model --checkpoint state", script).with(0).stdout, "new\n");
}

#[test]
fn git_accepts_a_repository_that_was_sent() {
    let (home, _dev) = start(&[("notes", "")]);
    for folder in ["project", "project/nested"] {
        let mut git = std::process::Command::new("git");
        let created = git.args(["init", "--quiet", &home.path(folder)]).output().expect("Git is installed");
        assert!(created.status.success(), "{created:?}");
    }
    let script = "git status && git -C nested status && git clone . $TMPDIR/a && git clone nested $TMPDIR/b";
    forge(&home, "run --each n=1,2 --input .git --input nested/.git", script).with(0);
}
