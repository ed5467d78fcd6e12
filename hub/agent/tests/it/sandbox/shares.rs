//! A task gets its share of the machine, and no more.

use super::job::{Job, script};
use super::runner::SANDBOXES;
use forge_tasks::command::Outcome;
use rustix::fs::{Access, access};

/// Returns whether this process can use a cgroup controller. That needs cgroup v1, because a test has no cgroup to
/// itself.
fn has_controller(name: &str) -> bool {
    let is_writable = access(format!("/sys/fs/cgroup/{name}/tasks"), Access::WRITE_OK).is_ok();
    if !is_writable {
        forge_test_support::skip_on_this_host(&format!("no writable `{name}` cgroup; tests/hosts checks this limit"));
    }
    is_writable
}

#[test]
fn a_task_gets_the_cpu_time_of_its_cpus() {
    if has_controller("cpu") {
        let spin = "for n in 1 2 3 4; do timeout 2 sh -c 'while :; do :; done' & done; wait";
        let result = Job::new(&SANDBOXES[0], script(spin), &[]).run(0).result;
        assert!(result.cpu_ms <= result.duration_ms + 250, "{result:?}");
    }
}

#[test]
fn a_task_cannot_start_threads_without_end() {
    if has_controller("pids") {
        let start =
            "import threading as t; [t.Thread(target=t.Event().wait, daemon=True).start() for _ in range(1100)]";
        let ended = Job::new(&SANDBOXES[0], script(&format!("python3 -c '{start}'")), &[]).run(0);
        assert!(ended.stderr.contains("can't start new thread"), "{ended:?}");
    }
}

#[test]
fn only_a_task_with_all_cpus_can_pin_itself() {
    let available = rustix::thread::sched_getaffinity(None).expect("read the affinity").count();
    let pin = "import os; os.sched_setaffinity(0, [min(os.sched_getaffinity(0))]); print(len(os.sched_getaffinity(0)))";
    for sandbox in SANDBOXES.iter().filter(|sandbox| sandbox.isolation().has_seccomp()) {
        let mut job = Job::new(sandbox, script(&format!("python3 -c '{pin}'")), &[]);
        assert_eq!(job.run(0).stdout, format!("{available}\n"), "{sandbox:?}");
        job.resources.cpus = available;
        assert_eq!(job.run(1).stdout, "1\n", "{sandbox:?}");
    }
}

#[test]
fn a_task_has_a_lower_priority_than_its_agent() {
    let own = rustix::process::getpriority_process(None).expect("read the priority");
    for sandbox in &*SANDBOXES {
        assert_eq!(Job::new(sandbox, script("nice"), &[]).run(0).stdout, format!("{}\n", 19.min(own + 10)));
    }
}

#[test]
fn limits_hold_for_a_task_that_has_been_quiet() {
    // The allocation stays below the cgroup's hard limit, so only the supervisor's memory sampling can detect it.
    let allocate = "python3 -c 'import time; held = b\"x\" * (70 << 20); time.sleep(100)'";
    let write = "for n in 1 2 3; do head -c 3000000 /dev/zero > $n; done; sleep 100";
    for (excess, outcome) in [(allocate, Outcome::OutOfMemory), (write, Outcome::OutOfDisk)] {
        let mut job = Job::new(&SANDBOXES[0], script(&format!("sleep 3; {excess}; echo unnoticed")), &[]);
        job.resources.memory_bytes = 64 << 20;
        job.resources.disk_bytes = 4 << 20;
        let ended = job.run(0);
        assert!(ended.result.outcome == outcome && ended.stdout.is_empty(), "{ended:?}");
    }
}
