//! Attacks from inside a command, at every isolation level that claims to withstand them.

use super::job::{Job, confining, script, with, with_namespaces};
use super::runner::{SANDBOXES, failure};
use forge_agent::host::Stop;
use forge_agent::runner;
use forge_event::FailureCode;
use forge_tasks::command::Outcome;
use forge_test_support::skip;
use serde_json::json;
use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

fn open_to_all(path: &Path) {
    fs::set_permissions(path, Permissions::from_mode(0o777)).expect("let everyone in");
}

/// Returns a script that prints each of `attacks` that succeeds.
fn attempts(attacks: &[&str]) -> String {
    Vec::from_iter(attacks.iter().map(|attack| format!("({attack}) >&2 && cat <<'END'\n{attack}\nEND\n"))).concat()
}

#[test]
fn hidden_files_stay_hidden_beneath_a_readable_path() {
    let granted = tempfile::tempdir().expect("create a directory");
    let root = granted.path();
    let data = granted.path().join("var/agent");
    fs::create_dir_all(&data).expect("create a directory");
    for file in [root.join("public"), data.join("key")] {
        fs::write(&file, "text").expect("write a file");
        file.ancestors().take_while(|path| path.starts_with(root)).for_each(open_to_all);
    }
    std::os::unix::fs::symlink(&data, root.join("link")).expect("create a link");
    let attacks = [
        "cat $R/public",
        "echo > $R/public",
        "chmod 0 $R/public",
        "cat $R/var/agent/key",
        "ls $R/var/agent",
        "cat $R/link/key",
        "ln $R/public mine",
        "cat /proc/$PPID/root$R/var/agent/key",
        "cat /etc/shadow",
    ];
    let spec = with(script(&attempts(&attacks)), "env", json!({"R": root.to_str()}));
    for sandbox in confining() {
        let job = Job::configured(sandbox, spec.clone(), &[], |config| {
            config.data.clone_from(&data);
            config.policy.grant(root);
        });
        let ended = job.run(0);
        assert_eq!(ended.stdout, "cat $R/public\n", "{:?}: {}", sandbox.isolation(), ended.stderr);
    }
}

#[test]
fn each_agent_of_a_process_has_its_own_policy() {
    let folder = tempfile::tempdir().expect("create a directory");
    let root = folder.path();
    open_to_all(root);
    for name in ["a", "b"] {
        fs::write(root.join(name), name).expect("write a file");
        open_to_all(&root.join(name));
    }
    let spec = with(script("cat $R/a $R/b"), "env", json!({"R": root.to_str()}));
    for sandbox in confining() {
        let hiding = |name: &str| {
            Job::configured(sandbox, spec.clone(), &[], |config| {
                config.policy.grant(root);
                config.policy.hide(&root.join(name));
            })
        };
        let jobs = [hiding("a"), hiding("b"), Job::new(sandbox, spec.clone(), &[])];
        assert_eq!(jobs.map(|job| job.run(0).stdout), ["b", "a", ""], "{:?}", sandbox.isolation());
    }
}

#[test]
fn credentials_and_a_hubs_data_are_hidden_beneath_a_readable_path() {
    let granted = tempfile::tempdir().expect("create a directory");
    let root = granted.path();
    let private = ".env a/b/.ssh/key a/hub/node.key a/hub/node.toml a/hub/log/raft dotfiles/netrc";
    for name in private.split(' ').chain(["a/public", "a/.env/pyvenv.cfg"]) {
        let file = root.join(name);
        fs::create_dir_all(file.parent().expect("a parent")).expect("create a directory");
        fs::write(&file, "text").expect("write a file");
        file.ancestors().take_while(|path| path.starts_with(root)).for_each(open_to_all);
    }
    std::os::unix::fs::symlink("dotfiles/netrc", root.join(".netrc")).expect("create a link");
    std::os::unix::fs::symlink(".env", root.join("alias")).expect("create a link");
    let spec = with(script("cd $R; grep -Rl text . | sort -r"), "env", json!({"R": root.to_str(), "LC_ALL": "C"}));
    for sandbox in confining() {
        let ended = Job::configured(sandbox, spec.clone(), &[], |config| config.policy.grant(root)).run(0);
        assert_eq!(ended.stdout, "./a/public\n./a/.env/pyvenv.cfg\n", "{:?}: {}", sandbox.isolation(), ended.stderr);
    }
}

#[test]
fn a_task_cannot_create_a_setuid_file() {
    if runner::ProcessSpec::find("perl").is_none() {
        return skip("needs perl");
    }
    let attacks = [
        "touch a; chmod u+s a",
        "install -m 4755 /bin/true b",
        "perl -e 'open F, q(>c); chmod 04755, *F or die'",
        "perl -MFcntl -e 'sysopen F, q(d), O_CREAT | O_WRONLY, 04755 or die'",
        "perl -MFcntl -e 'sysopen F, q(e), O_CREAT | O_WRONLY, 02755 or die'",
        "perl -MFcntl -e 'sysopen F, q(f), O_CREAT | O_WRONLY, 0755 or die'",
    ];
    for sandbox in SANDBOXES.iter().filter(|sandbox| sandbox.isolation().has_seccomp()) {
        let ended = Job::new(sandbox, script(&attempts(&attacks)), &[]).run(0);
        assert_eq!(ended.stdout.trim_end(), attacks[5], "{:?}: {}", sandbox.isolation(), ended.stderr);
    }
}

#[test]
fn a_task_sees_nothing_of_the_previous_one() {
    let places = ". $HOME $TMPDIR $([ $PPID = 1 ] && echo /dev/shm)";
    let litter = "mkdir -p $d/a/b; echo > $d/a/b/c; ln -s / $d/link; (umask 777; mkdir $d/locked); chmod 0 $d/a $d";
    // The listing skips `.tmp*` folders. Concurrent tests make those visible to every sandbox, so they could differ
    // between the two tasks.
    let text = format!("find {places} -name '.tmp*' -prune -o -print | sort; for d in {places}; do {litter}; done");
    for sandbox in &*SANDBOXES {
        // Files left in `/dev/shm` prevent the runner's reuse, so also run a script that leaves that folder alone.
        for text in [text.clone(), text.replace("/dev/shm", "")] {
            let job = Job::new(sandbox, script(&text), &[("in/put", "text")]);
            let [first, second] = [0, 1].map(|task| job.run(task).stdout);
            assert!(first.contains("./in/put") && first == second, "{:?}: {first} / {second}", sandbox.isolation());
        }
    }
}

#[test]
fn inputs_are_intact_for_the_next_task() {
    let attack = "for f in top in/put run.sh; do chmod 777 in $f; echo bad >> $f; ln $f link; echo bad >> link; \
        rm -f link; [ {n} = 0 ] || { rm -f $f; echo bad > $f; }; done; [ {n} -lt 2 ] || { mv in out; mkdir in; }";
    let inputs = [("top", "a"), ("in/put", "b"), ("run.sh", "c")];
    for sandbox in confining() {
        let job = Job::new(sandbox, script(&format!("cat top in/put run.sh; {attack}")), &inputs);
        assert_eq!([0, 1, 2, 3].map(|task| job.run(task).stdout), ["abc"; 4], "{:?}", sandbox.isolation());
    }
}

#[test]
fn the_runner_is_out_of_reach() {
    let attacks = [
        "kill -KILL $PPID",
        "kill -STOP $PPID",
        "cat /proc/$PPID/environ",
        "ls /proc/$PPID/fd",
        "echo > /proc/$PPID/fd/0",
        "renice -n 19 -p $PPID",
        "taskset -p 1 $PPID",
        "prlimit --pid $PPID --nofile=0",
        "echo >&3",
        "unshare -Ur true",
        "[ $UID = 0 ]",
        "true",
    ];
    for sandbox in confining() {
        let ended = Job::new(sandbox, script(&attempts(&attacks)), &[]).run(0);
        assert_eq!(ended.stdout, "true\n", "{:?}: {}", sandbox.isolation(), ended.stderr);
    }
}

#[test]
fn a_task_can_queue_a_signal_for_itself_but_not_for_the_runner() {
    if runner::ProcessSpec::find("perl").is_none() {
        return skip("needs perl");
    }
    // Signal 0 only checks the permission. The third field of `siginfo_t` is `SI_QUEUE`.
    let queue = format!(
        "$info = pack('i3 x116', 0, 0, -1); print(syscall({}, $_, 0, $info), syscall({}, $_, $_, 0, $info), ' ') \
         for 0 + $$, getppid()",
        libc::SYS_rt_sigqueueinfo,
        libc::SYS_rt_tgsigqueueinfo,
    );
    for sandbox in SANDBOXES.iter().filter(|sandbox| sandbox.isolation().has_seccomp()) {
        let ended = Job::new(sandbox, json!({"argv": ["perl", "-e", queue]}), &[]).run(0);
        assert_eq!(ended.stdout, "00 -1-1 ", "{:?}: {}", sandbox.isolation(), ended.stderr);
    }
}

#[test]
fn other_users_cannot_read_the_inputs_of_a_root_agents_task() {
    const STRANGER: u32 = 12345;
    if !rustix::process::geteuid().is_root() {
        return skip("needs root");
    }
    // Test the isolation levels without namespaces. They put the task's folder in the system's temporary directory,
    // where other users could try to read it.
    for sandbox in SANDBOXES.iter().filter(|sandbox| !sandbox.isolation().has_namespaces()) {
        let job = Job::new(sandbox, script("echo $PWD/secret; sleep 1000"), &[("secret", "text")]);
        let ended = job.try_run(0, &|printed| {
            let Some(path) = printed.strip_suffix('\n') else { return false };
            let read = |user| Command::new("cat").arg(path).uid(user).gid(user).output().expect("run cat").stdout;
            assert_eq!([read(0), read(STRANGER)], [b"text".to_vec(), Vec::new()], "{:?}", sandbox.isolation());
            true
        });
        assert_eq!(ended.err(), Some(Stop::Cancelled));
    }
}

#[test]
fn files_that_the_agent_inherited_are_closed() {
    // Imitate a descriptor that the agent has inherited: `dup` returns one without the close-on-exec flag.
    let inherited = rustix::io::dup(tempfile::tempfile().expect("create a file")).expect("duplicate the descriptor");
    let spec = script(&format!("echo >&{}", inherited.as_raw_fd()));
    for sandbox in &*SANDBOXES {
        let ended = Job::new(sandbox, spec.clone(), &[]).run(0);
        assert!(ended.stderr.contains("Bad file descriptor"), "{:?}: {ended:?}", sandbox.isolation());
    }
}

#[test]
fn outputs_never_lead_outside_the_folder() {
    let text = "case {n} in 0) mkdir out; ln -s /etc/passwd out/passwd;; 1) rmdir out; ln -s /etc out;; 2) mkdir out; mkfifo out/passwd;; \
        3) mkdir -p out/passwd; touch out/passwd/$'\\e[2J';; 4) mkdir -p out/passwd; ln -s ../../.. out/passwd/up;; esac";
    for sandbox in &*SANDBOXES {
        let job = Job::new(sandbox, with(script(text), "outputs", json!(["out/passwd"])), &[]);
        for (task, name) in (0..).zip(["out/passwd", "out", "out/passwd", "out/passwd/?[2J", "out/passwd/up"]) {
            let ended = job.run(task);
            assert!(ended.outputs.iter().all(|output| output == "out/passwd/"), "{ended:?}");
            assert_eq!(ended.result.outcome, Outcome::UnsafeOutput(name.into()));
        }
    }
}

#[test]
fn the_network_needs_both_the_job_and_the_owner() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind a socket");
    let spec = script(&format!("echo > /dev/tcp/localhost/{}", listener.local_addr().expect("an address").port()));
    for sandbox in confining() {
        let run = |is_asked: bool, is_allowed| {
            let spec = with(spec.clone(), "network", is_asked.into());
            let job = Job::configured(sandbox, spec, &[], |config| config.commands.network = is_allowed);
            job.try_run(0, &|_| false).map(|ended| ended.result.outcome.is_success())
        };
        assert_eq!([run(false, true), run(true, true)], [Ok(false), Ok(true)], "{:?}", sandbox.isolation());
        assert_eq!(failure(run(true, false)).0, FailureCode::NetworkNotAllowed);
    }
}

#[test]
fn the_machines_unix_sockets_are_out_of_reach_even_with_the_network() {
    if runner::ProcessSpec::find("perl").is_none() {
        return skip("needs perl");
    }
    let folder = tempfile::tempdir().expect("create a directory");
    let path = folder.path().join("docker.sock");
    let _listener = UnixListener::bind(&path).expect("bind a socket");
    [folder.path(), &path].into_iter().for_each(open_to_all);
    let connect = "socket(S, AF_UNIX, SOCK_STREAM, 0) && connect(S, sockaddr_un(shift)) or exit 7";
    let spec = json!({"argv": ["perl", "-MSocket", "-e", connect, path.to_str()], "network": true});
    for sandbox in &*SANDBOXES {
        let ended = Job::configured(sandbox, spec.clone(), &[], |config| config.commands.network = true).run(0);
        let expected = Outcome::Exited(if sandbox.isolation().has_seccomp() { 7 } else { 0 });
        assert_eq!(ended.result.outcome, expected, "{:?}: {}", sandbox.isolation(), ended.stderr);
    }
}

#[test]
fn shared_memory_counts_against_the_limit() {
    for sandbox in with_namespaces() {
        let mut job = Job::new(sandbox, script("cat /dev/zero > /dev/shm/big; sleep 1000"), &[]);
        job.resources.memory_bytes = 16 << 20;
        assert_eq!(job.run(0).result.outcome, Outcome::OutOfMemory, "{:?}", sandbox.isolation());
    }
}

#[test]
fn an_agent_that_stops_leaves_no_files() {
    for sandbox in with_namespaces() {
        let job = Job::new(sandbox, script("true"), &[("in/put", "text")]);
        job.run(0);
        let data = job.stop();
        assert_eq!(fs::read_dir(data.path().join("scratch")).expect("list the directory").count(), 0);
    }
}

#[test]
fn memory_and_disk_space_count_however_they_are_held() {
    if !Path::new("/usr/bin/python3").exists() {
        return forge_test_support::skip("/usr/bin/python3 is not installed");
    }
    let deleted = "f = tempfile.TemporaryFile(buffering=0); f.write(bytes(4 << 20))";
    let cases = [
        (format!("{deleted}; kept.append(f)"), Outcome::OutOfDisk),
        (format!("{deleted}; socket.send_fds(a, [b'x'], [f.fileno()])"), Outcome::OutOfDisk),
        (
            "m = mmap.mmap(-1, 1 << 20); m.write(bytes(1 << 20)); m.madvise(mmap.MADV_DONTNEED); kept.append(m)".into(),
            Outcome::OutOfMemory,
        ),
        (
            "kept += socket.socketpair() + socket.socketpair(); [s.send(bytes(150_000)) for s in kept[-4:]]".into(),
            Outcome::OutOfMemory,
        ),
    ];
    for sandbox in confining().take(1) {
        for (step, outcome) in &cases {
            let program = format!(
                "import mmap, socket, tempfile, time\nkept, (a, b) = [], socket.socketpair()\n\
                 for _ in range(50): {step}; time.sleep(0.01)\ntime.sleep(20)"
            );
            let mut job = Job::new(sandbox, json!({"argv": ["/usr/bin/python3", "-c", program]}), &[]);
            job.resources.memory_bytes = 32 << 20;
            job.resources.disk_bytes = 8 << 20;
            let ended = job.run(0);
            assert_eq!(ended.result.outcome, *outcome, "{step}: {ended:?}");
        }
    }
}
