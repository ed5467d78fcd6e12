//! Runs Python calls through the executor, without a hub. Each item is a statement, and the function is `exec`.

use super::job::confining;
use super::runner::{SANDBOXES, failure};
use forge_agent::attempt::{AgentHost, Attempt, Contents, Placement, Shutdown, Stream};
use forge_agent::executors::command::Commands;
use forge_agent::executors::python::Calls;
use forge_agent::host::{Host, Stop};
use forge_agent::runner::Sandbox;
use forge_agent::{AgentConfig, Executor};
use forge_conformance::MemoryBlobs;
use forge_event::{Digest, DurationMs, EventIndex, FailureCode, ProjectId, Resources};
use forge_projections::adapter::{Adapter, Blobs};
use forge_protocol::TaskTerms;
use forge_protocol::message::WorkerGroup;
use forge_tasks::command::{Outcome, TaskResult, TaskValue};
use forge_tasks::python::record::{self, Status};
use forge_tasks::python::{Payload, Python};
use serde_json::json;
use std::sync::LazyLock;
use tempfile::TempDir;

/// The system's interpreter, which `nobody` can reach at every isolation level.
const PYTHON: &str = "/usr/bin/python3";
const RESERVED: Resources = Resources::one_cpu(128 << 20);
/// Prints how often this has run in the same process.
const COUNT: &str = "import sys; sys.count = getattr(sys, 'count', 0) + 1; print(sys.count, end='')";

static VERSION: LazyLock<Option<String>> = LazyLock::new(|| {
    let script = "import sys; assert sys.version_info >= (3, 10); print('%d.%d' % sys.version_info[:2], end='')";
    let output = std::process::Command::new(PYTHON).args(["-c", script]).output().ok();
    output.filter(|output| output.status.success()).and_then(|output| String::from_utf8(output.stdout).ok())
});

struct Agent {
    calls: Calls,
    version: &'static str,
    placement: Placement,
    submitter: Option<forge_event::KeyId>,
    job: u32,
    workdir: Option<&'static str>,
    _data: TempDir,
}

#[derive(Debug)]
struct Finished {
    outcome: Outcome,
    stdout: String,
    /// `returned`, `raised` or the cause, for each call.
    records: Vec<String>,
    outputs: Vec<String>,
    discarded: Vec<String>,
}

impl Agent {
    fn new(sandbox: &Sandbox) -> Option<Agent> {
        let Some(version) = VERSION.as_deref() else {
            forge_test_support::skip(&format!("{PYTHON} is not Python 3.10 or later"));
            return None;
        };
        let data = tempfile::tempdir().expect("create a directory");
        let pythons =
            forge_agent::Pythons::named(&[PYTHON.into()], &mut Default::default()).expect("the interpreter works");
        let config =
            AgentConfig { cpus: 4, pythons, gpus: super::gpus::declared("a100:2"), ..AgentConfig::new(data.path()) };
        let calls = Calls::new(&config.tasks(), &Commands::new(&config.tasks(), sandbox.clone()));
        let placement = Placement { room: RESERVED.times(3), ..Placement::default() };
        Some(Agent { calls, version, placement, submitter: None, job: 7, workdir: None, _data: data })
    }

    fn count(&self) -> String {
        self.run(&[COUNT], &[]).expect("the task runs").stdout
    }

    /// Runs a job of one task, which is cancelled if it prints `cancel`.
    fn run(&self, statements: &[&str], env: &[(&str, &str)]) -> Result<Finished, Stop> {
        let pickles = Vec::from_iter(statements.iter().map(|statement| format!("V{statement}\n.")));
        let offsets = (0..=pickles.len()).map(|count| pickles[..count].concat().len());
        let index = [pickles.len()].into_iter().chain(offsets).flat_map(|number| (number as u64).to_le_bytes());
        let blobs = MemoryBlobs::default();
        let spec = json!({
            "python": self.version,
            "worker_group": "own",
            "workdir": self.workdir,
            "function": blobs.keep(b"cbuiltins\nexec\n.").to_string(),
            "items": blobs.keep(&Vec::from_iter(index.chain(pickles.concat().into_bytes()))).to_string(),
            "batch_size": statements.len(),
            "env": std::collections::BTreeMap::from_iter(env.iter().copied()),
        });
        let spec = Python.check_spec(&spec, None).expect("the spec is valid").spec;
        let payload = Payload {
            task: 0,
            items: statements.len() as u32,
            spec: Digest::of(&spec),
            inline_spec: Some(spec),
            arguments: Vec::new(),
            argument_parts: Vec::new(),
        };
        let attempt = Attempt::new(format!("j{}.0.1", self.job).parse().expect("a lease"), None).placed(self.placement);
        let terms = TaskTerms {
            attempt: 1,
            batch_size: statements.len() as u32,
            time_left: DurationMs(60_000),
            submitter: self.submitter,
            ..TaskTerms::default()
        };
        let mut host = CallHost { blobs, attempt: attempt.with_terms(Some(terms), Shutdown::default()) };
        let result = TaskResult::decode(&self.calls.run(&payload.encode(), &mut host)?).expect("a result");
        let value = match (result.value, host.attempt.take_value()) {
            (Some(TaskValue::Inline(bytes)), None) | (None, Some((Contents::Bytes(bytes), _))) => bytes,
            other => panic!("expected one small value, got {other:?}"),
        };
        let describe = |(status, contents): (Status, &[u8])| match status {
            Status::Returned => "returned".into(),
            Status::Raised => "raised".into(),
            Status::Discarded => panic!("discarded files belong in the result"),
            Status::Failed => {
                let failure: serde_json::Value = serde_json::from_slice(contents).expect("a failure is JSON");
                failure["cause"].as_str().expect("a cause").to_owned()
            }
        };
        let records = record::decode(&value).expect("whole records").into_iter().map(describe).collect();
        let outputs = host.attempt.take_outputs().into_iter().map(|output| output.entry.path).collect();
        Ok(Finished {
            outcome: result.outcome,
            stdout: host.stdout(),
            records,
            outputs,
            discarded: result.discarded.names,
        })
    }
}

struct CallHost {
    blobs: MemoryBlobs,
    attempt: Attempt,
}

impl CallHost {
    fn stdout(&self) -> String {
        let parts = self.attempt.logs().into_iter().flat_map(|logs| logs.of(Stream::Stdout).parts());
        String::from_utf8_lossy(&Vec::from_iter(parts.flat_map(|part| part.expect("read the log")))).into_owned()
    }
}

impl Host for CallHost {
    fn progress(&mut self, _: u64, _: u64) -> Result<(), Stop> {
        if self.stdout().contains("cancel") { Err(Stop::Cancelled) } else { Ok(()) }
    }

    fn blobs(&self) -> &dyn Blobs {
        &self.blobs
    }

    fn resources(&self) -> Resources {
        RESERVED
    }
}

impl AgentHost for CallHost {
    fn attempt(&self) -> Option<&Attempt> {
        Some(&self.attempt)
    }
}

#[test]
fn batch_ends_with_its_first_failure_at_every_level() {
    for agent in SANDBOXES.iter().filter_map(Agent::new) {
        let task = agent.run(&[COUNT, "1 / 0", COUNT], &[]).expect("the task runs");
        assert_eq!(task.records, ["returned", "raised"]);
        assert_eq!(task.outcome, Outcome::Raised("ZeroDivisionError: division by zero".into()));
        let task = agent.run(&[COUNT, "import os; os.abort()", COUNT], &[]).expect("the task runs");
        assert_eq!(task.records, ["returned", "signal"]);
        assert_eq!([task.stdout, agent.count()], ["2", "1"], "only the crash ends the worker");
    }
}

#[test]
fn worker_that_stalls_around_a_record_makes_only_the_calls_that_are_reported() {
    for steps in ["time.sleep(0.6), send(*message)", "send(*message), time.sleep(0.6)"] {
        let Some(agent) = confining().next().and_then(Agent::new) else { return };
        let stall = format!(
            "import time; Channel.send = lambda *message, time=time, send=Channel.send: \
             (setattr(Channel, 'send', send), {steps})"
        );
        let task = agent.run(&[&stall, COUNT, COUNT], &[]).expect("the task runs");
        assert!(task.outcome.is_success() && task.records.len() <= 2, "{steps}: {task:?}");
        assert_eq!(agent.count(), task.records.len().to_string(), "{steps}");
    }
}

#[test]
fn file_that_is_not_an_output_is_reported_once_at_every_level() {
    for agent in SANDBOXES.iter().filter_map(Agent::new) {
        let write = |name| agent.run(&[&format!("open('{name}', 'w').close()")], &[]).expect("the task runs").discarded;
        assert_eq!(write("a.csv"), ["a.csv"]);
        assert_eq!(write("b.csv"), [""; 0]);
    }
}

#[test]
fn worker_serves_only_its_own_project_and_api_key() {
    let Some(mut agent) = confining().next().and_then(Agent::new) else { return };
    let own = agent.placement;
    let project = ProjectId(9);
    let incarnation = EventIndex(9);
    let counts = [own, own, Placement { project, ..own }, Placement { incarnation, ..own }, own].map(|placement| {
        agent.placement = placement;
        agent.count()
    });
    assert_eq!(counts, ["1", "2", "1", "1", "3"]);
    agent.submitter = Some(forge_event::KeyId(9));
    assert_eq!(agent.count(), "1");
}

#[test]
fn only_its_owner_retires_a_worker() {
    let Some(mut agent) = Agent::new(&SANDBOXES[0]) else { return };
    let own = WorkerGroup { project: agent.placement.project, submitter: forge_event::KeyId(1), name: "own".into() };
    agent.submitter = Some(own.submitter);
    assert_eq!(agent.count(), "1");
    let groups = [
        WorkerGroup { project: ProjectId(9), ..own.clone() },
        WorkerGroup { submitter: forge_event::KeyId(9), ..own.clone() },
        WorkerGroup { name: "other".into(), ..own.clone() },
        own,
    ];
    let counts = groups.map(|group| {
        agent.calls.retire_workers(Some(&group));
        agent.count()
    });
    assert_eq!(counts, ["2", "3", "4", "1"]);
}

#[test]
fn only_the_call_that_meets_leftovers_is_repeated_at_every_level() {
    for agent in SANDBOXES.iter().filter_map(Agent::new) {
        let create = format!("{COUNT}; import os; os.mkdir('out')");
        let task = agent.run(&[&create, &create, COUNT], &[]).expect("the task runs");
        assert_eq!(task.records, ["returned", "returned"]);
        assert_eq!(task.stdout, "121");
        let task = agent.run(&[&format!("{COUNT}; raise MemoryError")], &[]).expect("the task runs");
        assert_eq!(task.records, ["raised"]);
        assert_eq!(task.stdout, "21", "a call is repeated only once");
    }
}

#[test]
fn idle_worker_gives_way_to_other_work() {
    let Some(mut agent) = Agent::new(&SANDBOXES[0]) else { return };
    assert_eq!(agent.count(), "1");
    agent.calls.make_room(Placement { room: Resources { cpus: 0, ..RESERVED }, ..agent.placement });
    assert_eq!(agent.count(), "2", "it fits");
    agent.calls.make_room(Placement { room: Resources::one_cpu(RESERVED.memory_bytes - 1), ..agent.placement });
    assert_eq!(agent.count(), "1", "another executor needed its memory");
    agent.placement.room = Resources::NONE;
    assert_eq!(agent.run(&[COUNT], &[("OTHER", "1")]).expect("the task runs").stdout, "1");
    assert_eq!(agent.count(), "1", "another worker needed its memory");
}

#[test]
fn idle_worker_stays_on_its_gpu_until_other_work_needs_that() {
    let Some(mut agent) = Agent::new(&SANDBOXES[0]) else { return };
    let count_on_each = |agent: &mut Agent| {
        [0b01, 0b10].map(|bits| {
            agent.placement.gpus = forge_event::GpuSet(bits);
            agent.count()
        })
    };
    assert_eq!(count_on_each(&mut agent), ["1", "1"]);
    assert_eq!(count_on_each(&mut agent), ["2", "2"]);
    agent.calls.make_room(agent.placement);
    assert_eq!(count_on_each(&mut agent), ["3", "1"]);
}

#[test]
fn cancelled_call_ends_its_worker() {
    let Some(agent) = Agent::new(&SANDBOXES[0]) else { return };
    let cancelled = agent.run(&[&format!("{COUNT}; import signal; print('cancel'); signal.pause()")], &[]);
    assert_eq!((cancelled.err(), agent.count()), (Some(Stop::Cancelled), "1".into()));
}

#[test]
fn forged_reply_fails_only_its_call() {
    let Some(agent) = Agent::new(&SANDBOXES[0]) else { return };
    let forge = |tag: u8, bytes: u64, then: &str| {
        format!("import os, signal, struct; os.write(3, struct.pack('<BQ', {tag}, {bytes}) + b'x'); {then}")
    };
    let wait = "signal.pause()";
    // Each case forges a worker's message: its tag, its claimed length, and what the worker does after sending one
    // byte. In order: an unknown tag, a huge note, a malformed read request, a huge return value, and a truncated one.
    let calls = [(2, 1, wait), (3, 1 << 40, wait), (4, 1, wait), (0, u64::MAX, wait), (0, 2, "os._exit(0)")];
    let calls = calls.map(|(tag, bytes, then)| forge(tag, bytes, then));
    let records = calls.map(|call| agent.run(&[&call, COUNT], &[]).expect("the task runs").records);
    assert_eq!(records, [["exit"], ["exit"], ["exit"], ["out_of_disk"], ["exit"]]);
    assert_eq!(agent.count(), "1");
}

#[test]
fn interpreter_that_does_not_start_is_quoted() {
    let Some(agent) = Agent::new(&SANDBOXES[0]) else { return };
    let (code, detail) = failure(agent.run(&[COUNT], &[("PYTHONHOME", "/nowhere")]));
    assert!(code == FailureCode::PythonNotStarted && detail.contains("encodings"), "{code}: {detail}");
}

#[test]
fn only_the_calls_of_one_job_share_their_changes_to_a_workdir() {
    for workdir in [".", "home/project"] {
        let Some(mut agent) = Agent::new(&SANDBOXES[0]) else { return };
        agent.workdir = Some(workdir);
        assert_eq!(agent.count(), "1");
        agent.job = 8;
        assert_eq!(agent.count(), "2", "a worker without changes stays warm");
        for (job, name, seen) in [(8, "a", "\n"), (8, "a", "a\n"), (8, "b", "a\n"), (9, "c", "\n")] {
            agent.job = job;
            let statement = format!("import os; print(*os.listdir()); open('{name}', 'w').write('x')");
            let ended = agent.run(&[&statement], &[]).expect("the task runs");
            assert_eq!(ended.stdout, seen);
            assert_eq!(ended.outputs, [name]);
        }
    }
}
