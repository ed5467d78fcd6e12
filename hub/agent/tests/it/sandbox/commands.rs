//! What users' programs can rely on, at every isolation level that this machine supports.

use super::job::{Job, script, with, with_namespaces};
use super::runner::{SANDBOXES, failure, marker, sleepers};
use forge_agent::host::Stop;
use forge_agent::runner::{ProcessSpec, Sandbox};
use forge_event::FailureCode;
use forge_tasks::command::Outcome;
use forge_test_support::skip;
use serde_json::json;

#[test]
fn a_script_reads_its_inputs_and_returns_its_outputs() {
    let text = r#"#!/bin/sh
        set -e
        cat "$1" "$PWD/data/deep/a.csv" > data/joined.csv
        mkdir plots && find data -type f | sort | xargs > plots/list
        echo > "$HOME/x"; echo > "$TMPDIR/x"; echo warning > /dev/stderr
        echo '{"score": 3}' > /dev/stdout"#;
    let inputs = [("run.sh", text), ("data/deep/a.csv", "a"), ("data/1.own", "one "), ("data/2.own", "two ")];
    let spec = json!({"argv": ["./run.sh", "{file}"], "each": [{"name": "file", "values": ["data/1.own", "data/2.own"]}],
        "task_inputs": ["{file}"], "outputs": ["data/**", "plots"]});
    for sandbox in &*SANDBOXES {
        let job = Job::new(sandbox, spec.clone(), &inputs);
        for (task, word) in [(0, "one"), (1, "two")] {
            let ended = job.run(task);
            let level = sandbox.isolation();
            assert_eq!((&ended.result.outcome, &*ended.stderr), (&Outcome::Exited(0), "warning\n"), "{level:?}");
            assert_eq!(ended.result.fields.as_deref(), Some(r#"{"score": 3}"#), "{level:?}");
            let list = format!("plots/list=data/{}.own data/deep/a.csv data/joined.csv", task + 1);
            assert_eq!(ended.outputs, [format!("data/joined.csv={word} a"), list], "{level:?}");
        }
    }
}

#[test]
fn the_environment_describes_the_reservation() {
    let text = "echo $OMP_NUM_THREADS $OPENBLAS_NUM_THREADS $MKL_NUM_THREADS $GOMAXPROCS [$CUDA_VISIBLE_DEVICES] \
        $FORGE_JOB $FORGE_TASK $FORGE_ATTEMPT $LAUNCHED [$CARGO_MANIFEST_DIR]";
    let spec = with(script(text), "env", json!({"GOMAXPROCS": "9", "CUDA_VISIBLE_DEVICES": "0"}));
    let launcher = ["env", "LAUNCHED=yes"].map(String::from);
    let mut job = Job::configured(&SANDBOXES[0], spec, &[], |config| config.launcher = launcher.to_vec());
    job.resources.cpus = 3;
    assert_eq!(job.run(5).stdout, "3 3 3 9 [] j7 5 1 yes []\n");
}

#[test]
fn the_locale_and_the_time_zone_are_fixed_unless_the_job_sets_them() {
    let text = "echo $LANG $LC_ALL $TZ $(date -d @0 +%H)";
    assert_eq!(Job::new(&SANDBOXES[0], script(text), &[]).run(0).stdout, "C.UTF-8 UTC 00\n");
    let spec = with(script(text), "env", json!({"LANG": "C", "TZ": "JST-9"}));
    assert_eq!(Job::new(&SANDBOXES[0], spec, &[]).run(0).stdout, "C JST-9 09\n");
}

#[test]
fn a_runner_is_reused_until_a_task_leaves_a_process() {
    let marker = marker(4);
    let text = format!("if [ {{n}} = 2 ]; then (setsid sleep {marker} &); fi; echo $PPID");
    // The test recognises a runner by its process ID, so it skips the levels with a PID namespace, where that is always
    // 1.
    for sandbox in SANDBOXES.iter().filter(|sandbox| !sandbox.isolation().has_namespaces()) {
        let job = Job::new(sandbox, script(&text), &[]);
        let [first, second, third, fourth] = [0, 1, 2, 3].map(|task| job.run(task).stdout);
        assert!(first == second && second == third && third != fourth, "{first} {second} {third} {fourth}");
    }
}

#[test]
fn background_processes_get_the_grace_period_to_finish_the_outputs() {
    // `tail` sees the end of its input only when the shell exits.
    let spec = with(script("exec 3> >(tail -n 1 | gzip | gunzip > out); echo done >&3"), "outputs", json!(["out"]));
    for sandbox in &*SANDBOXES {
        let ended = Job::new(sandbox, spec.clone(), &[]).run(0);
        assert_eq!(ended.outputs, ["out=done"], "{:?}", sandbox.isolation());
    }
    let spec = with(script("sleep 1000 &"), "grace_period", json!("1s"));
    let ended = Job::new(&SANDBOXES[0], spec, &[]).run(0);
    assert_eq!(ended.result.outcome, Outcome::Exited(0));
    assert!(ended.stderr.contains("left running"), "{ended:?}");
}

#[test]
fn a_task_fails_if_a_killed_process_was_writing_an_output() {
    for (text, expected) in [
        ("exec 3> out; sleep 1000 &", Outcome::UnsafeOutput("out".into())),
        ("echo done > out; exec 3< out 4> server.log; sleep 1000 &", Outcome::Exited(0)),
    ] {
        let spec = with(with(script(text), "outputs", json!(["out"])), "grace_period", json!("1s"));
        let ended = Job::new(&SANDBOXES[0], spec, &[]).run(0);
        assert_eq!(ended.result.outcome, expected, "{text}");
    }
}

#[test]
fn no_process_survives_its_task() {
    let marker = marker(5);
    let text = format!(
        "exec 3< <(setsid sh -c 'echo; exec sleep {marker}'); read <&3; [ {{n}} = 0 ] || {{ echo waiting; read <&3; }}"
    );
    for sandbox in &*SANDBOXES {
        let job = Job::new(sandbox, script(&text), &[]);
        let level = sandbox.isolation();
        assert_eq!((job.run(0).result.outcome, sleepers(&marker)), (Outcome::Exited(0), vec![]), "{level:?}");
        let cancelled = job.try_run(1, &|printed| printed == "waiting\n" && sleepers(&marker).len() == 1);
        assert_eq!((cancelled.err(), sleepers(&marker)), (Some(Stop::Cancelled), vec![]), "{level:?}");
    }
}

#[test]
fn each_way_to_fail_has_its_own_outcome_and_spares_the_next_task() {
    let text = "case {n} in 0) echo > out; exit 3;; 1) kill -SEGV $$;; 2) (setsid tail /dev/zero &); sleep 1000;; \
        3) exec cat /dev/zero > $TMPDIR/big;; 4) touch a out.txt;; 5) mkfifo out;; *) echo fine > out;; esac";
    for sandbox in &*SANDBOXES {
        let mut job = Job::new(sandbox, with(script(text), "outputs", json!(["out"])), &[]);
        job.resources.memory_bytes = 32 << 20;
        job.resources.disk_bytes = 4 << 20;
        let ended = [0, 1, 2, 3, 4, 5, 6].map(|task| job.run(task));
        let expected = [
            Outcome::Exited(3),
            Outcome::Signalled(11),
            Outcome::OutOfMemory,
            Outcome::OutOfDisk,
            Outcome::MissingOutput { pattern: "out".into(), written: "out.txt\na".into(), written_count: 2 },
            Outcome::UnsafeOutput("out".into()),
            Outcome::Exited(0),
        ];
        assert_eq!(ended.each_ref().map(|ended| ended.result.outcome.clone()), expected, "{:?}", sandbox.isolation());
        let exceeded = &ended[2].result;
        assert!(exceeded.memory_limit_bytes == 32 << 20 && exceeded.peak_memory_bytes >= 32 << 20, "{exceeded:?}");
        assert_eq!([&ended[0].outputs[..], &ended[6].outputs[..]], [["out="], ["out=fine"]]);
    }
}

#[test]
fn inputs_must_fit_into_the_agents_scratch_space() {
    let small = "x".repeat(500 << 10);
    let large = "x".repeat(800 << 10);
    let spec = json!({"argv": ["sh", "-c", "echo started; [ {task} != 2 ] || sleep 1000"], "task_inputs": ["{f}"],
        "each": [{"name": "f", "values": ["large.own", "small.own", "small.own"]}]});
    let inputs = [("small.own", &*small), ("large.own", &*large)];
    let job = Job::configured(&SANDBOXES[0], spec, &inputs, |config| config.disk_bytes = 1 << 20);
    let code = |task| failure(job.try_run(task, &|_| false)).0;
    assert_eq!(code(0), FailureCode::InputsTooLarge);
    let beside = job.try_run(2, &|printed| {
        if !printed.is_empty() {
            assert_eq!(code(1), FailureCode::AgentDiskFull);
        }
        !printed.is_empty()
    });
    assert_eq!(beside.err(), Some(Stop::Cancelled));
    assert_eq!([1, 1].map(|task| job.run(task).stdout), ["started\n"; 2], "a task that has ended frees its space");
}

#[test]
fn a_task_that_exceeds_its_time_limit_is_stopped() {
    let job = Job::new(&SANDBOXES[0], json!({"argv": ["sleep", "1000"], "time_limit": "1s"}), &[]);
    assert_eq!(job.run(0).result.outcome, Outcome::Timeout);
}

#[test]
fn a_long_log_keeps_its_head_and_tail() {
    let spec = with(script("seq 100000; echo '{\"done\": true}'"), "log_limit_bytes", json!(4096));
    let ended = Job::new(&SANDBOXES[0], spec, &[]).run(0);
    assert!(ended.stdout.starts_with("1\n2\n") && ended.stdout.ends_with("\n100000\n{\"done\": true}\n"), "{ended:?}");
    assert_eq!((ended.stdout.len(), ended.result.fields.as_deref()), (4096, Some("{\"done\": true}")));
}

#[test]
fn a_program_that_cannot_start_is_named_with_the_cause() {
    let inputs =
        [("plain", "echo"), ("old.sh", "#!/opt/gone/python\n"), ("dos.sh", "#!/bin/sh\r\n"), ("bare.sh", "exit 4")];
    let cases = [
        ("no-such-program", "not on the agent's PATH"),
        ("old.sh", "write `./old.sh`"),
        ("./simulate", "not among the task's inputs"),
        ("./plain", "not executable"),
        ("./old.sh", "interpreter \"/opt/gone/python\""),
        ("./dos.sh", "Windows line endings"),
        ("/opt/gone/tool", "no such program"),
    ];
    let names = Vec::from_iter(cases.iter().map(|(name, _)| *name).chain(["./bare.sh"]));
    let job = Job::new(&SANDBOXES[0], json!({"argv": ["{p}"], "each": [{"name": "p", "values": names}]}), &inputs);
    for (task, (name, cause)) in (0..).zip(cases) {
        let (_, detail) = failure(job.try_run(task, &|_| false));
        assert!(detail.starts_with(&format!("cannot run `{name}`: ")) && detail.contains(cause), "{detail}");
    }
    assert_eq!(job.run(7).result.outcome, Outcome::Exited(4), "a script without `#!` is for the shell");
}

/// The workers share the parent's 40 MiB, which fits into the limit only if it is counted once.
const PYTHON: &str = "
import multiprocessing, os, pwd, socket, tempfile, time
ballast = b'x' * (40 << 20)
context = multiprocessing.get_context('fork')
with context.Pool(4) as pool, context.Manager() as manager:
    print(pool.map(abs, [-1, -2]), manager.list([3]))
with socket.create_server((socket.gethostname(), 0)) as server, tempfile.NamedTemporaryFile(dir='/tmp') as file:
    socket.create_connection(server.getsockname()).close()
    os.chmod(file.name, 0o755)
print(pwd.getpwuid(os.getuid()).pw_dir == os.environ['HOME'])
";

#[test]
fn python_with_multiprocessing_runs() {
    let (Some(sandbox), Some(_)) = (with_namespaces().next(), ProcessSpec::find("python3")) else {
        return skip("needs namespaces and python3");
    };
    let mut job = Job::new(sandbox, json!({"argv": ["python3", "sim.py"]}), &[("sim.py", PYTHON)]);
    job.resources.memory_bytes = 128 << 20;
    let ended = job.run(0);
    assert_eq!((&ended.result.outcome, &*ended.stdout), (&Outcome::Exited(0), "[1, 2] [3]\nTrue\n"), "{ended:?}");
    assert!(ended.result.cpu_ms > 0, "{ended:?}");
}

#[test]
fn links_stay_links_unless_their_target_is_left_behind() {
    let text = "cd out; mkdir -p a/empty; echo 1 > f; echo 2 > ../left; ln -s f l; ln -s $PWD/a abs; ln -s ../left copy; ln -s none dangling";
    for sandbox in &*SANDBOXES {
        let ended = Job::new(sandbox, with(script(text), "outputs", json!(["out/*"])), &[]).run(0);
        assert_eq!(
            ended.outputs.join(" "),
            "out/a/empty/ out/abs->a out/copy=2 out/dangling->none out/f=1 out/l->f",
            "{ended:?}"
        );
    }
}

#[test]
fn inputs_are_ordinary_files_and_writable_ones_are_private() {
    let text = "stat -c '%Y %h' in db/a.rw; echo -n +{n} >> db/a.rw; cat db/a.rw; rm db/b.rw";
    for sandbox in &*SANDBOXES {
        let job = Job::new(sandbox, script(text), &[("in", "x"), ("db/a.rw", "a"), ("db/b.rw", "b"), ("db/c", "c")]);
        let link_count = if shares_inputs(sandbox) && !sandbox.isolation().has_namespaces() { 2 } else { 1 };
        for task in 0..2 {
            let ended = job.run(task);
            assert_eq!(
                (ended.stdout, &*ended.stderr),
                (format!("1000000000 {link_count}\n1000000000 1\na+{task}"), ""),
                "{:?}",
                sandbox.isolation()
            );
        }
    }
}

fn shares_inputs(sandbox: &Sandbox) -> bool {
    sandbox.isolation().has_seccomp() || rustix::process::geteuid().is_root()
}

#[test]
fn concurrent_tasks_have_the_same_files_and_write_beside_them() {
    let text =
        "ln -s deep/a data/out; echo $(stat -c %i run.sh data/b data/deep/a) $(./run.sh); [ {n} = 1 ] || sleep 1000";
    let large = "a".repeat(500 << 10);
    let inputs = [("run.sh", "echo ran"), ("data/b", "b"), ("data/deep/a", &*large)];
    let spec = with(script(text), "outputs", json!(["data/o*"]));
    for sandbox in SANDBOXES.iter().filter(|sandbox| shares_inputs(sandbox)) {
        // The agent has room for one copy.
        let job = Job::configured(sandbox, spec.clone(), &inputs, |config| config.disk_bytes = 1 << 20);
        let first = job.try_run(0, &|printed| {
            if !printed.ends_with('\n') {
                return false;
            }
            let second = job.run(1);
            assert!(printed.ends_with(" ran\n"), "{:?}: {printed}", sandbox.isolation());
            assert_eq!(second.stdout, printed, "{:?}", sandbox.isolation());
            assert!(second.outputs == [format!("data/out={large}")], "a link to an input should have its contents");
            true
        });
        assert_eq!(first.err(), Some(Stop::Cancelled));
    }
}
