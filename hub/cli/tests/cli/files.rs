//! Input and output trees, from the user's folder to a task and back, and how long their files are kept.

use super::run::{forge, start};
use super::*;
use forge_event::Digest;

/// Runs a script in the project's folder, and returns what it prints.
fn shell(home: &Home, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(home.path("project")).output().expect("sh runs");
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

fn first_task(home: &Home) -> Value {
    home.json(&["job", "result", "last"])["data"][0].take()
}

#[test]
fn tree_survives_the_round_trip_and_its_digest_ignores_times() {
    let (home, _dev) = start(&[]);
    shell(
        &home,
        "mkdir -p src/empty src/lib; cd src; echo a > lib/a; : > none; seq 300000 > big; cp big twin; echo > run; chmod +x run; \
        ln -s lib/a link; ln -s ../empty lib/up; touch -d '2001-02-03 04:05:06.789' lib/a",
    );
    let list = |folder| {
        shell(
            &home,
            &format!(
                "cd {folder}; find . -type f -printf '%p %s %T@\n' -perm -100 -print -o -printf '%p %y %l\n' | sort"
            ),
        )
    };
    forge(&home, "run --input src --output copy", "cp -a src copy").with(0);
    assert_eq!(list("copy"), list("src"));
    shell(&home, "diff -r src copy; rm -r copy; touch src/lib/a");
    let first = first_task(&home);
    assert_eq!(first["outputs"][2]["digest"], Digest::of(b"a\n").to_string(), "{first}");

    // A task's log is stored in the same blob as its small outputs, so printing more shifts their offsets. The digest
    // of the outputs must not change with that.
    forge(&home, "run --input src --output copy", "echo more; cp -a src copy").with(0);
    assert_eq!(first_task(&home)["outputs_digest"], first["outputs_digest"]);
    forge(&home, "run --after last=before", "cd before/copy && test -L link -a -d empty -a -x run && cmp big twin")
        .with(0);

    // As `make` would, rebuild only what is older than its source.
    shell(&home, "touch -d '1 hour ago' src/run");
    forge(&home, "run --input src:rw --output src/run", "[ src/run -ot src/lib/a ] && echo new > src/run").with(0);
    assert_eq!(shell(&home, "cat src/run"), "new\n");
}

#[test]
fn task_has_as_many_outputs_as_it_needs() {
    let (home, _dev) = start(&[]);
    let count = if forge_test_support::is_full() { 50_000 } else { 1_200 };
    let write = format!("for i in $(seq {count}); do echo $i > frames/$i.txt; done");
    forge(&home, "run --output frames/*.txt --set optional_outputs=core", &write).with(0);
    let check = "grep -r . frames | awk -F '[/.:]' '$2 == $4' | wc -l";
    assert_eq!(shell(&home, check), format!("{count}\n"));
    forge(&home, "job result last --save again", "").with(0);
    shell(&home, "diff -r frames again/frames");
    assert_eq!(forge(&home, "run --after last=.", check).with(0).stdout, format!("{count}\n"));
    forge(&home, "run --output out/a.png", "touch out/a.jpg").with(125).and_error("it wrote `out/a.jpg`");
}

#[test]
fn stdout_is_complete_as_an_output_and_never_silently_cut_as_a_log() {
    let (home, _dev) = start(&[]);
    forge(&home, "run --each n=1,2 -- seq 500000", "").with(0);
    forge(&home, "logs last --raw", "").with(1).and_error("--stdout FILE");
    forge(&home, "logs last --raw --partial", "").with(0);
    forge(&home, "run --each n=1,2 --stdout sam/{n} --save . -- seq {n} 500000", "").with(0);
    shell(&home, "seq 500000 | cmp - sam/1; seq 2 500000 | cmp - sam/2");
}

#[test]
#[ignore = "waits for timers of many seconds"]
fn inputs_leave_the_hub_and_the_agent_with_their_last_job() {
    let (home, _dev) = start(&[("secret", "patient 4711")]);
    let jobs = [(); 2].map(|()| forge(&home, "run -o id --input secret -- cat secret", "").with(0).stdout);
    let copies = || shell(&home, "grep -rls 'patient 4711' ../dev || true");
    assert!(copies().contains("a1/blobs"), "{}", copies());
    home.run(&["job", "delete", jobs[0].trim()]).with(0);
    assert_eq!(forge(&home, "logs last --raw", "").with(0).stdout, "patient 4711");
    let blob = Digest::of(b"patient 4711").to_string();
    forge(&home, &format!("blob get {blob} copy"), "").with(0);
    home.run(&["job", "delete", jobs[1].trim()]).with(0);
    home.wait_for(&["blob", "list"], "every copy is gone", |blobs| blobs["data"] == json!([]) && copies().is_empty());
}

#[test]
fn output_stays_on_its_agent_until_its_job_is_deleted() {
    let (home, _dev) = start(&[]);
    let run = |word: &str| {
        forge(&home, &format!("run -o id --output {word}"), &format!("yes {word}-row | head -n 99999 > {word}"))
    };
    let is_cached = |word: &str| !shell(&home, &format!("grep -rlsx {word}-row ../dev/a1/blobs || true")).is_empty();
    run("kept").with(0);
    let job = run("deleted").with(0).stdout;
    assert!(is_cached("deleted"));
    home.run(&["job", "delete", job.trim()]).with(0);
    home.wait_for(&["blob", "list"], "the agent deletes its copy", |_| !is_cached("deleted"));
    assert!(is_cached("kept"));
}

#[test]
fn corrupt_row_is_rebuilt_from_the_log_and_a_corrupt_cache_from_the_hub() {
    let (home, dev) = start(&[("dose", "dose=1000")]);
    forge(&home, "run --input dose", "touch CANARY$((1 + 2))").with(0);
    dev.stop_with("-TERM");
    shell(
        &home,
        "sed -i s/CANARY3/CANARY2/g $(grep -rl --include jobs.redb CANARY3 ../dev); \
        sed -i s/=1000/=9000/ $(grep -rl dose=1000 ../dev/a1/blobs)",
    );
    let mut dev = home.start_dev(1);
    dev.line();
    forge(&home, "backup create backups", "").with(0);
    forge(&home, "backup verify backups", "").with(0);
    assert_eq!(first_task(&home)["discarded"]["names"][0], "CANARY3");
    assert_eq!(forge(&home, "run --input dose -- cat dose", "").with(0).stdout, "dose=1000");
}

#[test]
fn folder_that_is_both_input_and_output_is_updated_in_place() {
    let (home, _dev) = start(&[]);
    shell(&home, "mkdir db; cd db; echo 1 > rows; chmod 600 rows; echo c > config; echo > old");
    forge(&home, "run --input db --output db", "echo 2 >> db/rows; rm db/old")
        .with(0)
        .and_error("moved to `.forge-backup/db/old.~1~`");
    assert_eq!(shell(&home, "cat db/rows; stat -c %a db/rows; ls db"), "1\n2\n600\nconfig\nrows\n");
    assert_eq!(forge(&home, "run --after last=. -- cat db/config", "").with(0).stdout, "c\n");
    home.run(&["job", "delete", ""]).with(2);
}

#[test]
fn tasks_in_a_working_directory_merge_their_results_and_keep_their_differences_apart() {
    let (home, _dev) = start(&[("log", "start\n"), ("old", ""), (".env", "")]);
    let preview = forge(&home, "run --workdir . --dry-run", "true").with(0).stdout;
    assert!(preview.contains(".env (credentials)"), "{preview}");
    let script =
        "n=$FORGE_PARAM_n; mkdir -p out; echo $n > out/$n; echo $n >> log; ln -sf out/$n last; rm old; [ $n = 1 ]";
    // The second run replaces what the first has saved, because that is sent with the folder.
    for (number, extra) in [(1, ""), (2, "date +%N > log; ")] {
        shell(&home, "touch old");
        let run = forge(&home, "run --workdir . --each n=1,2", &format!("{extra}{script}")).with(3);
        assert!(!run.stderr.contains("warning"), "{}", run.stderr);
        run.and_error(&format!("moved to `.forge-backup/old.~{number}~`"));
        assert_eq!(
            shell(&home, "test ! -e old && cat log out/* n-2/last; tail -qn +2 n-*/log"),
            "start\n1\n2\n2\n1\n2\n"
        );
    }
}

#[test]
fn retry_replaces_partial_files_unless_they_were_edited() {
    let (home, _dev) = start(&[("state", "partial")]);
    let script = "cat state > out; cat state > edited; grep -q whole state";
    forge(&home, "run --workdir . --each n=1,2", script).with(3);
    shell(&home, "echo mine > edited; echo other > state");
    forge(&home, "job retry last --failed --input state", "").with(3);
    shell(&home, "echo whole > state");
    forge(&home, "job retry last --failed --input state", "").with(0);
    assert_eq!(shell(&home, "cat out edited n-1/edited"), "whole\nmine\nwhole\n");
}

#[test]
fn paths_in_another_working_directory_keep_their_places() {
    let (home, _dev) = start(&[]);
    shell(
        &home,
        "mkdir -p study/data; echo a > study/data/a; echo b > study/data/a.idx; echo data > study/.forgeignore",
    );
    let inputs = "--each f=@study/data/a --each s=a --input study/data/{s}.idx";
    let line = format!("run --workdir study {inputs} --stdout {}", home.path("project/study/both"));
    forge(&home, &line, "cat $FORGE_PARAM_f data/a data/a.idx; : > .forgeignore")
        .with(0)
        .and_error("not saving `.forgeignore`");
    assert_eq!(shell(&home, "cat study/both study/.forgeignore"), "a\na\nb\ndata\n");
}

#[test]
fn saved_links_lead_only_to_outputs() {
    let (home, _dev) = start(&[]);
    shell(&home, "mkdir data; echo > data/secret");
    let script = "touch data/a.log; mkdir -p out/1; cd out; touch 1/w; ln -s 1 latest; ln -s latest/w best; \
        ln -s ../data z; ln -s z/secret a; ln -s ../.git/hooks/pre-commit log";
    forge(&home, "run --output out --output data/*.log", script).and_error("3 files could not be saved");
    assert_eq!(shell(&home, "ls out"), "1\nbest\nlatest\n");
}

#[test]
fn upload_replaces_a_copy_that_is_corrupt_unnoticed() {
    let (home, _dev) = start(&[("dose", "dose=1000")]);
    forge(&home, "blob put dose", "").with(0);
    shell(&home, "sed -i s/=1000/=9000/ $(grep -rl dose=1000 ../dev)");
    forge(&home, "blob put dose", "").with(0);
    forge(&home, &format!("blob get {} copy", Digest::of(b"dose=1000")), "").with(0);
}

#[test]
fn files_keep_their_names() {
    let home = Home::new();
    let mut dev = home.start_dev(1);
    dev.line();
    let header = forge_adapters::npy::Header::c_order(forge_adapters::npy::Dtype::F64, &[1, 1]).encode();
    // Both files have the same contents, so the second is not uploaded again. Its job must still show the new name.
    for name in ["draft.npy", "Föhn 1.npy"] {
        std::fs::write(home.path(name), [&header[..], &2f64.to_le_bytes()].concat()).expect("the file is written");
        let input = format!("A=@{}", home.path(name));
        home.run(&["submit", "blas", "op=syrk", "dtype=f64", &input]).with(0);
        let shown = home.run(&["job", "show", "last"]).with(0).stdout;
        assert!(shown.contains(&format!("A: {name} (")), "{shown}");
    }
    home.run(&["job", "result", "last", "--save", &home.path("out")]).with(0);
    let output = std::fs::read(home.path("out/C.npy")).expect("the output has its name");
    let blob = home.json(&["blob", "list", &Digest::of(&output).to_string()]);
    assert_eq!((&blob["name"], &blob["media_type"]), (&json!("C.npy"), &json!("application/x-npy")));

    home.run(&["job", "result", "last", "--save", &home.path("out")]).with(0);
    std::fs::write(home.path("out/C.npy"), "edited").expect("the file is written");
    home.run(&["job", "result", "last", "--save", &home.path("out")]).with(1).and_error("different contents");
    assert_eq!(std::fs::read(home.path("out/C.npy")).expect("the file is kept"), b"edited");
}
