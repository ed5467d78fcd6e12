//! Generates the test vectors of the manual's agent protocol with the hub's own code.

use forge_adapters::null;
use forge_conformance::MemoryBlobs;
use forge_event::digest::hex;
use forge_event::{AgentId, Capabilities, Digest, EventIndex, Features, JobId, LeaseId, ProjectId, Resources, signing};
use forge_network::Identity;
use forge_projections::adapter::Adapter;
use forge_protocol::message::{Assign, Signature};
use forge_protocol::{AgentToHub, Greeting, Hello, HubToAgent, frame};
use forge_tasks::command::{self, EntryKind, Log, Outputs, Payload, Program, Slice, TaskResult, TreeEntry};
use serde_json::json;
use std::path::Path;

const AGENT: AgentId = AgentId(37);
const LEASE: LeaseId = LeaseId { job: JobId(1842), shard: 17, attempt: 2 };

/// Formats named values as a block of the page.
fn block(values: &[(&str, String)]) -> String {
    let lines = values.iter().map(|(name, value)| format!("{name:<17}{value}\n"));
    format!("```text\n{}```\n\n", String::from_iter(lines))
}

/// The first `Hello` of a minimal agent.
fn hello(release: &str) -> Hello {
    let capabilities = Capabilities {
        host: "box".into(),
        cpu_class: "avx2".into(),
        memory_bytes: 1 << 30,
        disk_bytes: 1 << 30,
        kinds: vec!["null".into()],
        release: release.into(),
        features: Some(Features::from_iter(["null/1"])),
        ..Capabilities::default()
    };
    Hello {
        agent: AGENT,
        cpus: 2,
        capabilities,
        position: 0,
        chain: signing::START,
        held: Vec::new(),
        unacknowledged: Vec::new(),
        crashed: Vec::new(),
        incarnation: EventIndex(0),
        epoch: None,
        process: None,
    }
}

fn null_shard() -> String {
    let seed = [7; 32];
    let identity = Identity::from_seed(seed);
    let cluster = Digest([1; 32]);
    let spec = Digest([2; 32]);
    let assign = Assign {
        lease: LEASE,
        project: ProjectId(4),
        kind: "null".into(),
        adapter_version: 1,
        resources: Resources::one_cpu(0),
        hand_back_after: None,
        payload: null::Payload { sleep_us: 1000, result_bytes: 3 }.encode().into(),
        blobs: None,
        task: None,
    };
    let question = assign.question(cluster, spec);
    let result = vec![0; 3];
    let chain = signing::extend(&signing::START, LEASE, &Digest::of(&result), Some(question));
    let signature = Signature { upto: 1, head: chain, signature: identity.sign(&signing::message(AGENT, 1, &chain)) };
    let greeting = Greeting { release: "myagent-1.0".into(), format_min: 4, format_max: 4 };

    let introduction = format!(
        "### A null shard\n\nAgent `{AGENT}` on the host `box` offers 2 CPUs of the class `avx2`, and 1 GiB each of \
         memory and disk space. It gets the lease `{LEASE}`, which asks it to sleep for 1,000 µs and return \
         3 bytes. That is its first result. The messages are shown as whole frames.\n\n"
    );
    let values = [
        ("private key", hex(&seed)),
        ("public key", hex(&identity.public_key())),
        ("cluster", cluster.hex()),
        ("greeting", hex(&frame::encode(&greeting))),
        ("Hello", hex(&frame::encode(&AgentToHub::Hello(hello(&greeting.release))))),
        ("Question", hex(&frame::encode(&HubToAgent::Question { spec, assign }))),
        ("question digest", question.hex()),
        ("Answer", hex(&frame::encode(&AgentToHub::Answer { question, bytes: result, attachment: Vec::new() }))),
        ("chain(1)", hex(&chain)),
        ("SignResults", hex(&frame::encode(&AgentToHub::SignResults(signature)))),
    ];
    introduction + &block(&values)
}

fn command_task() -> String {
    let blobs = MemoryBlobs::default();
    let input = blobs.keep(b"a\nb\nc\n");
    let manifest = json!([{"path": "data.txt", "digest": input, "bytes": 6}]);
    let spec = json!({
        "argv": ["sh", "-c", "head -n {n} data.txt > top-{n}.txt; echo {seed}"],
        "each": [{"name": "n", "from": 1, "to": 3}],
        "inputs": blobs.keep(manifest.to_string().as_bytes()),
        "outputs": ["top-{n}.txt"],
    });
    let spec = command::Command.check_spec(&spec, None).expect("the spec is valid").spec;
    let plan = command::plan(&spec, Vec::new(), &blobs).expect("the job can be planned");
    let payload = command::Command.payload(&spec, &plan.body, 1);
    let slice = Payload::decode(&payload).expect("a payload").program;
    let invocation = Program::load(&slice, &blobs).and_then(|program| program.invocation(1, 1, &blobs));
    let invocation = invocation.expect("the program is valid");
    let (_, seed) = invocation.env.iter().find(|(name, _)| name == "FORGE_SEED").expect("a task has a seed");

    let stdout = format!("{seed}\n");
    let output = "a\nb\n";
    let upload = format!("{stdout}{output}");
    let digest = blobs.keep(upload.as_bytes());
    let kept = Slice { digest, offset: 0, bytes: stdout.len() as u64 };
    let stored = Slice { digest, offset: kept.bytes, bytes: output.len() as u64 };
    let kind = EntryKind::File { digest: Digest::of(output.as_bytes()), is_executable: false, stored };
    let entries = vec![TreeEntry { path: "top-2.txt".into(), kind, mtime_ns: None }];
    let tree_digest = command::tree_digest(&entries);
    let result = TaskResult {
        duration_ms: 5,
        stdout: Some(Log { kept, omitted_at: 0, omitted_bytes: 0, digest: Digest::of(stdout.as_bytes()) }),
        outputs: Outputs::Inline(entries),
        ..TaskResult::default()
    };
    let mut result = result.encode();
    // The page leaves out the fields at the end that a plain command never sets, which take four zeros.
    assert_eq!(result.split_off(result.len() - 4), [0; 4]);
    assert_eq!(command::Command.check_result(&spec, &plan.body, 1, &result), 0);
    assert_eq!(command::Command.check_blobs(&spec, &plan.body, 1, &result, &blobs), Ok(0));

    let introduction = "### A command\n\nThis is task 1 of a job whose input `data.txt` has the three lines `a`, `b` and \
        `c`. The command has run for 5 ms. Its agent has uploaded stdout and the output in one blob, and has measured \
        nothing else. The tree digest is that of the one output, although a result has it only if there are over 24.\n\n";
    let values = [
        ("payload", hex(&payload)),
        ("program's blob", hex(&blobs.get(&slice.digest).expect("planning has stored the program"))),
        ("argv", json!(invocation.argv).to_string()),
        ("uploaded blob", hex(upload.as_bytes())),
        ("tree digest", tree_digest.hex()),
        ("result", hex(&result)),
    ];
    introduction.to_owned() + &block(&values)
}

/// Others have written agents from these vectors, so they must not change within a format.
#[test]
fn vectors_in_the_reference_are_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../hub/docs/reference/agent-protocol.md");
    let page = std::fs::read_to_string(&path).expect("the page exists");
    let (start, _) = page.split_once("<!-- generated -->\n").expect("the page has a generated part");
    let current = format!("{start}<!-- generated -->\n{}{}<!-- end -->\n", null_shard(), command_task());
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        std::fs::write(&path, &current).expect("the page is writable");
    } else {
        assert!(page == current, "the vectors have changed; if they should, rerun this test with UPDATE_REFERENCE=1");
    }
}
