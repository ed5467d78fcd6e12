//! `forge run` and the commands that read its results.

use super::*;
use std::fs;

/// Runs `forge` with `line`, followed by a shell script if there is one, in the folder `project`.
pub fn forge(home: &Home, line: &str, script: &str) -> Output {
    let mut words: Vec<&str> = line.split(' ').collect();
    words.extend(if script.is_empty() { vec![] } else { vec!["--", "sh", "-c", script] });
    let stdin = fs::File::open(home.path("stdin")).map_or(Stdio::null(), Stdio::from);
    let output =
        home.command(&words).current_dir(home.path("project")).stdin(stdin).output().expect("the process starts");
    let text = |bytes: Vec<u8>| bytes.into_iter().map(char::from).collect();
    Output {
        code: output.status.code().expect("an exit code"),
        stdout: text(output.stdout),
        stderr: text(output.stderr),
    }
}

pub fn start(files: &[(&str, &str)]) -> (Home, Running) {
    let home = Home::new();
    fs::create_dir(home.path("project")).expect("a folder");
    for (name, contents) in files {
        fs::write(home.path(&format!("project/{name}")), contents).expect("a file");
    }
    let mut dev = home.start_dev(1);
    dev.line();
    (home, dev)
}

#[test]
fn script_runs_over_a_csv_in_one_command() {
    let script = r#"[ $1 = 3 ] && { echo too big >&2; exit 7; }; echo $1 > out; echo "{\"twice\": $(($1 * 2))}""#;
    let (home, _dev) =
        start(&[("params.csv", "n,note\n1,a\n2,\"b, c\"\n3,d\n"), ("ragged.csv", "n\n1\n2,3\n"), ("sim.sh", script)]);
    forge(&home, "run --each ragged.csv --input sim.sh -- sh sim.sh {n}", "").with(2).and_error("ragged.csv: line 3");
    forge(&home, "run --output {n} -- true", "").with(2).and_error("`--each NAME=A,B,C`");
    assert_eq!(home.json(&["blob", "list"])["data"], json!([]), "a rejected command uploads nothing");

    let line = "run --each params.csv --input sim.sh --output out --save saved -o csv -- sh sim.sh {n}";
    let run = forge(&home, line, "").with(3).and_error("task 2: exited with code 7").and_error("| too big");
    assert!(run.stdout.contains("\n1,2,\"b, c\",succeeded,,0,,4,"), "{}", run.stdout);
    assert_eq!(fs::read_to_string(home.path("project/saved/n-2/out")).expect("a saved file"), "2\n");
    let logs = forge(&home, "logs last --failed --follow", "").with(0).stdout;
    assert!(logs.starts_with("[2 n=3 note=d stderr] too big\n"), "{logs}");
    let raw = forge(&home, "logs last --raw", "").with(3).and_error("too big\n").and_error("task 2: failed");
    assert_eq!(raw.stdout, "{\"twice\": 2}\n{\"twice\": 4}\n");
    assert_eq!(forge(&home, "job result last --failed -o id", "").with(0).stdout, "2\n");
    assert_eq!(home.json(&["job", "result", "last", "--partial"])["data"][0]["fields"], json!({"twice": 2}));

    fs::create_dir(home.path("project/trap")).expect("a folder");
    std::os::unix::fs::symlink(home.path(""), home.path("project/trap/n-1")).expect("a link");
    forge(&home, "job result last --save trap", "").with(1).and_error("symbolic link");
    assert!(Path::new(&home.path("project/trap/n-2/out")).exists() && !Path::new(&home.path("out")).exists());
    forge(&home, "job retry last --failed --memory 2GiB", "").with(3).and_error("(2 reused), 1 failed");
}

#[test]
fn incomplete_results_are_delivered_with_a_failing_exit_code() {
    let (home, _dev) = start(&[]);
    let check = |code: i32, folder: &str| {
        assert_eq!(forge(&home, "logs last --raw", "").with(code).and_error("`--partial`").stdout, "1\n");
        let table = forge(&home, "job result last -o csv", "").with(code).and_error("`--partial`").stdout;
        assert!(table.contains("\n0,1,succeeded,"), "{table}");
        forge(&home, &format!("job result last --save {folder}"), "").with(code).and_error("`--partial`");
        assert_eq!(fs::read_to_string(home.path(&format!("project/{folder}/1.txt"))).expect("a saved file"), "1\n");
        for line in [
            "logs last --raw --partial",
            "logs last --raw --task 0",
            "logs last --raw --failed",
            "logs last",
            "job result last --partial --save accepted",
            "job result last --failed",
        ] {
            forge(&home, line, "").with(0);
        }
    };
    let run = "run --each n=1,2 --max-concurrency 1 --output {n}.txt";
    forge(&home, run, "[ {n} = 1 ] && echo {n} | tee {n}.txt").with(3);
    check(3, "failed");

    forge(&home, &format!("{run} --detach"), "[ {n} = 1 ] || sleep 600; echo {n} | tee {n}.txt").with(0);
    home.wait_for(&["job", "show", "last"], "the first task", |job| job["progress"]["succeeded"] == 1);
    check(7, "running");
    forge(&home, "cancel last", "").with(0);
    check(4, "cancelled");
}

#[test]
fn open_job_shows_its_table_but_has_no_whole_outputs() {
    let (home, _dev) = start(&[]);
    forge(&home, "run --open --each n=1,2 --output out", "echo {n} > out").with(0);
    forge(&home, "job result last -o csv", "").with(0);
    forge(&home, "job result last --save saved", "").with(7).and_error("`--partial`");
}

#[test]
fn retry_replaces_and_adds_inputs_and_keeps_the_successful_rows() {
    let (home, _dev) = start(&[("a.in", "1\n"), ("b.in", "bad\n"), ("c.in", "3\n"), ("sim.sh", "grep -x 1 $1")]);
    forge(&home, "run --each f=@*.in --input sim.sh -- sh sim.sh {f}", "").with(3);
    forge(&home, "run --after last -- true", "").with(2).and_error(" --failed` runs it again as a new job");
    for (name, contents) in [("sim.sh", "cat *.in unit"), ("b.in", "2\n"), ("unit", "m\n")] {
        fs::write(home.path(&format!("project/{name}")), contents).expect("a file");
    }
    let retry = forge(&home, "job retry last --failed --input sim.sh b.in unit", "").with(0);
    retry.and_error("replacing 2 input files, and adding `unit`").and_error("(1 reused)");
    let logs = forge(&home, "logs last", "").with(0).stdout;
    assert_eq!(logs, "[0 f=a.in] 1\n[1 f=b.in] 2\n[1 f=b.in] m\n[2 f=c.in] 3\n[2 f=c.in] m\n");
    assert_eq!(forge(&home, "logs last --raw", "").with(0).stdout, "1\n2\nm\n3\nm\n");
}

#[test]
fn single_command_behaves_like_a_local_one() {
    let (home, _dev) = start(&[("made", "stale")]);
    forge(&home, "run --output made", "echo fresh > made").with(0).and_error("replaced `made`");
    assert_eq!(fs::read_to_string(home.path("project/.forge-backup/made.~1~")).expect("a backup"), "stale");
    let run = forge(&home, "run --output made", r"printf 'a\377\033[0m'; printf oops >&2; echo fresh > made").with(0);
    assert_eq!((&*run.stdout, &*run.stderr), ("a\u{ff}\u{1b}[0m", "oops"));
    assert_eq!(fs::read_to_string(home.path("project/made")).expect("a file"), "fresh\n");
    assert_eq!(forge(&home, "run", "exit 42").with(42).stderr, "");
    assert_eq!(forge(&home, "run --env A={a}", "echo {print} {task} $A").with(0).stdout, "{print} 0 {a}\n");
    assert!(forge(&home, "run --dry-run -- awk {print}", "").with(0).stdout.contains("awk '{print}'"));
    forge(&home, "run", "kill -SEGV $$").with(139);
    forge(&home, "run --time-limit 1ms", "sleep 600").with(124);
    forge(&home, "run --output absent", "true").with(125).and_error("absent");

    let mut detached = home.start(&["run", "--", "sh", "-c", "echo 1; sleep 600"]);
    assert_eq!(detached.line(), 1);
    assert_eq!(detached.stop_with("-INT"), Some(130));
    assert_eq!(home.json(&["job", "show", "last"])["state"], "running");
    home.run(&["cancel", "last"]).with(0);

    let mut endless = home.start(&["run", "--", "sh", "-c", "echo 1; sleep 600"]);
    assert_eq!(endless.line(), 1, "output arrives while the task runs");
    assert_eq!(endless.stop_with("-TERM"), Some(143));
    assert_eq!(home.json(&["job", "show", "last"])["state"], "cancelled");

    fs::write(home.path("stdin"), "piped").expect("a file");
    assert_eq!(forge(&home, "run --stdin -- cat", "").with(0).stdout, "piped");
    assert_eq!(forge(&home, "run -- cat", "").with(0).stdout, "");
}

#[test]
fn correct_commands_are_quiet() {
    let (home, _dev) = start(&[("train", "1\n")]);
    for (line, script) in [
        ("run -- echo train :::", ""),
        ("run --each split=train --each pages=1-3 -- echo {split} {pages} {}", ""),
        ("run --each f=@train --output out", "cat {f} > $TMPDIR/scratch; sort $TMPDIR/scratch > out"),
        ("run", "cat train || true"),
    ] {
        let said = forge(&home, line, script).with(0).stderr;
        assert!(!["warning", "help:", "discarded"].iter().any(|word| said.contains(word)), "{line}: {said}");
    }
}

#[test]
fn failure_names_once_what_its_tasks_lacked() {
    let (home, _dev) = start(&[("fail.sh", "echo \"$@\" >&2; exit 1"), ("units.py", ""), ("my data", "")]);
    let fail = |options: &str, error: &str| {
        forge(&home, &format!("run {options}--input fail.sh -- sh fail.sh {error}"), "").stderr
    };
    for (error, option) in [
        ("curl: (6) Could not resolve host: example.org", "`--network`"),
        ("ModuleNotFoundError: No module named 'units'", "`--input units.py`"),
        ("ModuleNotFoundError: No module named 'scipy'", "`--packages`"),
        ("/bin/sh: can't open file '/task/units.py'", "`--input units.py`"),
        ("fail.sh: my data: No such file or directory", "`--input 'my data'`"),
        ("KeyError: 'PATH'", "`--env PATH`"),
    ] {
        for options in ["", "--each n=1,2 "] {
            let said = fail(options, error);
            assert_eq!(said.matches(option).count(), 1, "{said}");
        }
    }
    for error in ["fail.sh: absent: not found", "KeyError: 'absent'", "units.py is wrong"] {
        assert_eq!(fail("", error).trim_end(), error);
    }
    forge(&home, "run -- ./fail.sh", "").and_error("`--input fail.sh`");
}
