//! Tests with shell scripts in place of Python and uv. hub/python/tests/test_packages.py uses the real ones.

use super::*;
use crate::attempt::Attempt;
use crate::runner::{Isolation, Sandbox, SandboxPolicy, readable};
use forge_contract::adapter::{Blobs, NoBlobs};
use forge_kernels::host::Bare;
use forge_kernels::host::Host;
use std::fs;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// A fake uv, which creates the prefix or records an installation. Some package names make it fail, hang once, or write
/// 600 kB.
const UV: &str = r#"for last; do [ "$previous" = --python ] && prefix=$last; previous=$last; done
case "$*" in --version) exit ;; *" venv --no-project "*) exec mkdir -p "$last/bin" ;; esac
echo "$last" >> "$0.log"
case $last in
missing) echo "missing was not found" >&2; exit 1 ;;
hanging) if mkdir "$0.hung"; then exec sleep 600; fi ;;
cached*) mkdir -p uv-cache/wheel; [ -e uv-cache/index ] || touch uv-cache/index uv-cache/wheel/data
    cp -r uv-cache/wheel "$prefix" ;;
patient) touch "$0.waiting"; timeout 60 sh -c 'until grep -q quick "$0"; do sleep 0.02; done' "$0.log" ;;
link) rm -r "$prefix"; ln -s / "$prefix" ;;
huge) head -c 2000000 /dev/zero > "$prefix/data" ;;
large*) head -c 600000 /dev/zero > "$prefix/data" ;;
esac"#;

fn script(path: &Path, text: &str) {
    // A file that this process opens for writing can be inherited by another test's child, and is then not executable.
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"printf '#!/bin/sh\n%s\n' "$1" > "$0" && chmod +x "$0""#]).arg(path).arg(text);
    assert!(shell.status().expect("run sh").success());
}

fn python(folder: &Path, name: &str, implementation: &str, minor: u32) -> PathBuf {
    let path = folder.join(name);
    let probe = serde_json::json!({"implementation": implementation, "version": [3, minor], "executable": path,
        "base_prefix": "/usr", "path": ["/opt/site-packages", "/opt/project"]});
    script(&path, &format!("echo noise; echo '{probe}'"));
    path
}

struct Agent {
    interpreters: Interpreters,
    folder: TempDir,
}

impl Agent {
    /// Returns an agent with 1 MiB for environments. The fake uv is not confined, so that it can write its log.
    fn new() -> Agent {
        Agent::at(Isolation::Process)
    }

    fn at(isolation: Isolation) -> Agent {
        let folder = tempfile::tempdir().expect("create a directory");
        fs::set_permissions(&folder, std::os::unix::fs::PermissionsExt::from_mode(0o777)).expect("open it to `nobody`");
        script(&folder.path().join("uv"), UV);
        python(folder.path(), "python3", "cpython", 11);
        Agent::start(folder, isolation, 1 << 20)
    }

    fn start(folder: TempDir, isolation: Isolation, cache_bytes: u64) -> Agent {
        let pythons = Pythons::on(&folder.path().to_string_lossy());
        let config = TaskConfig { data: folder.path().join("data"), cpus: 1, cache_bytes, ..TaskConfig::default() };
        let environments = Arc::new(Environments::new(&config, sandbox(isolation)));
        Agent { interpreters: Interpreters { pythons, environments }, folder }
    }

    fn restart(self, isolation: Isolation, cache_bytes: u64) -> Agent {
        drop(self.interpreters);
        Agent::start(self.folder, isolation, cache_bytes)
    }

    fn prefix(&self, package: &str) -> PathBuf {
        prefix(&self.get(package).expect("an environment"))
    }

    fn get(&self, package: &str) -> Result<Arc<Interpreter>, Stop> {
        self.interpreters.get(ProjectId(1), Some("3.11"), Some(&[package.to_owned()]), &[], None, &mut Bare)
    }

    /// Returns the packages that uv was asked to install.
    fn installs(&self) -> String {
        fs::read_to_string(self.folder.path().join("uv.log")).unwrap_or_default().trim().replace('\n', " ")
    }
}

fn sandbox(isolation: Isolation) -> Sandbox {
    Sandbox::new(forge_test_support::built_program("forge-runner"), isolation)
}

fn prefix(interpreter: &Interpreter) -> PathBuf {
    interpreter.prefix().expect("an environment")
}

#[test]
fn search_prefers_python3_and_skips_what_does_not_run() {
    let folder = tempfile::tempdir().expect("create a directory");
    let active = python(folder.path(), "python3", "cpython", 12);
    python(folder.path(), "python3.12", "cpython", 12);
    let other = python(folder.path(), "python3.10", "cpython", 10);
    script(&folder.path().join("python3.13"), "echo 'pyenv: python3.13: command not found'; exit 127");
    let found = Pythons::on(&folder.path().to_string_lossy()).current();
    let versions = Vec::from_iter(found.iter().map(|p| (p.version.as_str(), PathBuf::from(&p.executable))));
    assert_eq!(versions, [("3.12", active), ("3.10", other)]);
    let is_readable = |path: &str| found[0].readable.contains(&PathBuf::from(path));
    assert!(is_readable("/opt/site-packages") && !is_readable("/opt/project"), "{:?}", found[0].readable);
}

#[test]
fn unsuitable_interpreters_are_rejected() {
    let folder = tempfile::tempdir().expect("create a directory");
    let make = |name, implementation, minor| python(folder.path(), name, implementation, minor);
    for (programs, expected) in [
        (vec![make("old", "cpython", 9)], "is cpython 3.9; expected CPython 3.10 or later"),
        (vec![make("pypy", "pypy", 11)], "is pypy 3.11"),
        (vec![make("a", "cpython", 11), make("b", "cpython", 11)], "pass one interpreter per version"),
        (vec!["true".into()], "true` is not a Python interpreter"),
        (vec![folder.path().to_owned()], "could not be run"),
    ] {
        let error = Pythons::named(&programs, &mut SandboxPolicy::default())
            .expect_err("an unsuitable interpreter")
            .to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn concurrent_tasks_share_one_build() {
    let agent = Agent::new();
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| agent.get("numpy").expect("an environment"));
        }
    });
    assert_eq!(agent.installs(), "numpy");
}

#[test]
fn build_does_not_wait_for_another_of_its_project() {
    let agent = Agent::new();
    std::thread::scope(|scope| {
        let first = scope.spawn(|| agent.get("patient").expect("the other build has not waited for this one"));
        while !agent.folder.path().join("uv.waiting").exists() && !first.is_finished() {
            std::thread::yield_now();
        }
        agent.get("quick").expect("an environment");
    });
}

#[test]
fn failed_build_quotes_uv_and_is_not_repeated_at_once() {
    let agent = Agent::new();
    for _ in 0..2 {
        let failure = agent.get("missing").expect_err("uv fails");
        let is_quoted = |detail: &str| detail.ends_with("missing was not found");
        assert!(
            matches!(&failure, Stop::Failed { code: FailureCode::EnvironmentFailed, detail } if is_quoted(detail)),
            "{failure:?}"
        );
    }
    assert_eq!(agent.installs(), "missing");
}

#[test]
fn options_paths_and_urls_never_reach_uv() {
    let agent = Agent::new();
    for package in ["--no-binary=:all:", "-e.", ".", "/tmp/project", "a @ https://example.org/a.whl", "a-1.tar.gz"] {
        assert!(agent.get(package).is_err(), "{package}");
    }
    assert_eq!(agent.installs(), "");
}

#[test]
fn cancelled_build_is_started_again_by_the_next_task() {
    struct CancelsOnceExists(PathBuf);
    impl AgentHost for CancelsOnceExists {
        fn attempt(&self) -> Option<&Attempt> {
            None
        }
    }

    impl Host for CancelsOnceExists {
        fn progress(&mut self, _: u64, _: u64) -> Result<(), Stop> {
            if self.0.exists() { Err(Stop::Cancelled) } else { Ok(()) }
        }

        fn blobs(&self) -> &dyn Blobs {
            &NoBlobs
        }
    }
    let agent = Agent::new();
    let mut host = CancelsOnceExists(agent.folder.path().join("uv.hung"));
    let cancelled =
        agent.interpreters.get(ProjectId(1), Some("3.11"), Some(&["hanging".to_owned()]), &[], None, &mut host);
    assert_eq!(cancelled.err(), Some(Stop::Cancelled));
    agent.get("hanging").expect("an environment");
    assert_eq!(agent.installs(), "hanging hanging");
}

#[test]
fn only_unused_environments_are_evicted() {
    let agent = Agent::new();
    let held = agent.get("large1").expect("an environment");
    let unused = prefix(&agent.get("large2").expect("an environment"));
    assert!(unused.exists());
    let newest = agent.get("large3").expect("an environment");
    assert_eq!([prefix(&held), unused, prefix(&newest)].map(|path| path.exists()), [true, false, true]);
}

#[test]
fn builds_and_their_environments_are_confined() {
    if let Err(reason) = sandbox(Isolation::Full).check(&std::env::temp_dir()) {
        return forge_test_support::skip(&reason);
    }
    let agent = Agent::at(Isolation::Full);
    assert!(agent.get("link").is_err(), "a link would give workers all that it leads to");
    assert!(matches!(agent.get("huge"), Err(Stop::Failed { detail, .. }) if detail.contains("limit of 1 MiB")));
    assert_eq!(agent.installs(), "", "uv wrote its log outside the sandbox");
    let data = agent.folder.path().canonicalize().expect("the directory exists").join("data");
    let mut policy = SandboxPolicy::default();
    policy.hide(&data);
    let own = agent.get("a").expect("an environment");
    let other = agent.get("b").expect("an environment");
    let wanted = own.readable.iter().cloned().chain([data.clone(), prefix(&other), prefix(&other).join("..")]);
    let granted = readable::resolve(&policy, wanted.collect(), Some(&prefix(&own)));
    let granted = granted.into_iter().map(PathBuf::from).filter(|path| path.starts_with(&data));
    assert_eq!(Vec::from_iter(granted), [prefix(&own)]);
}

#[test]
fn environment_survives_a_restart_unless_it_is_incomplete_or_damaged() {
    if let Err(reason) = sandbox(Isolation::Full).check(&std::env::temp_dir()) {
        return forge_test_support::skip(&reason);
    }
    let mut agent = Agent::at(Isolation::Full);
    let built = agent.prefix("large");
    agent = agent.restart(Isolation::Full, 1 << 20);
    assert_eq!(agent.prefix("large"), built);

    let faults = [
        "rm ../record",
        "truncate -s 9 ../record",
        "truncate -s 9 ../env.manifest",
        "rm data",
        "rmdir bin",
        "touch -r data time; echo 1 | dd of=data conv=notrunc status=none; touch -r time data",
    ];
    for fault in faults {
        let damaged = agent.prefix("large");
        assert!(Command::new("sh").args(["-ec", fault]).current_dir(&damaged).status().expect("run sh").success());
        agent = agent.restart(Isolation::Full, 1 << 20);
        assert_ne!(agent.prefix("large"), damaged, "{fault}");
        assert!(!damaged.exists(), "{fault}");
    }

    let too_large = agent.prefix("large");
    agent = agent.restart(Isolation::Full, 500_000);
    assert!(!too_large.exists());
    let of_other_level = agent.prefix("small");
    let _agent = agent.restart(Isolation::Namespaces, 1 << 20);
    assert!(!of_other_level.exists());
}

#[test]
fn damaged_environment_is_replaced_while_a_task_still_holds_it() {
    let agent = Agent::new();
    let held = agent.get("large").expect("an environment");
    fs::remove_file(prefix(&held).join("data")).expect("remove a file");
    assert!(agent.prefix("large").join("data").exists());
    assert!(!held.is_intact() && prefix(&held).exists());
}

#[test]
fn damaged_downloads_are_not_installed() {
    let agent = Agent::new();
    agent.prefix("cached1");
    fs::remove_file(agent.folder.path().join("data/uv-cache/p1/wheel/data")).expect("remove a file");
    assert!(agent.prefix("cached2").join("wheel/data").exists());
}

#[test]
fn interpreter_may_be_late_change_and_vanish() {
    let folder = tempfile::tempdir().expect("create a directory");
    let pythons = Pythons::named(&[folder.path().join("python")], &mut SandboxPolicy::default())
        .expect("an interpreter may be late");
    let version = || pythons.current().pop().map(|python| python.version);
    assert_eq!(version(), None);
    python(folder.path(), "python", "cpython", 11);
    assert_eq!(version().as_deref(), Some("3.11"));
    let path = python(folder.path(), "python", "cpython", 100);
    assert_eq!(version().as_deref(), Some("3.100"));
    fs::remove_file(path).expect("remove a file");
    assert_eq!(version(), None);
}

#[test]
fn upgraded_interpreter_gets_a_new_environment() {
    let agent = Agent::new();
    let before = agent.get("numpy").expect("an environment");
    let program = fs::File::open(agent.folder.path().join("python3")).expect("open a file");
    program.set_modified(std::time::UNIX_EPOCH).expect("set its time");
    assert!(!before.is_intact());
    assert_ne!(agent.prefix("numpy"), prefix(&before));
}

#[test]
fn scripts_of_one_virtual_environment_come_to_share_one_build() {
    let agent = Agent::new();
    let get = |packages: &str, venv: &str| {
        let packages = Vec::from_iter(packages.split(' ').map(String::from));
        let venv = Some(Digest::of(venv.as_bytes()));
        let interpreter = agent.interpreters.get(ProjectId(1), Some("3.11"), Some(&packages), &[], venv, &mut Bare);
        prefix(&interpreter.expect("an environment"))
    };
    let first = get("a b", "mine");
    let shared = get("a c", "mine");
    for packages in ["b c", "a b", "c", "a b c"] {
        assert_eq!(get(packages, "mine"), shared, "{packages}");
    }
    assert!(!first.exists(), "the smaller environment has been deleted");
    assert_ne!(get("b c", "yours"), shared);
    assert_eq!(agent.installs(), "b c c", "the last package of each build");
}
