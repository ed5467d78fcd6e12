//! A command job from its spec to what each task runs, and the checks on what an agent sends back.

use forge_conformance::MemoryBlobs;
use forge_contract::adapter::{Adapter, JobProgress, Plan, PlanHints, TaskAdapter, TaskVerdict};
use forge_event::Digest;
use forge_tasks::command::verify::{
    CHECK_DECODE, CHECK_FIELDS, CHECK_INCOMPLETE, CHECK_PATH, CHECK_SIZE, CHECK_SLICE, CHECK_UNDECLARED,
};
use forge_tasks::command::{
    self, Command, EntryKind, InputFile, Invocation, Log, Outcome, Outputs, Payload, Program, Slice, Spec, TaskResult,
    Tasks, TreeEntry, manifest,
};
use serde_json::{Value, json};

struct Job {
    spec: Vec<u8>,
    plan: Plan,
    blobs: MemoryBlobs,
}

impl Job {
    fn plan(spec: Value, blobs: MemoryBlobs) -> Job {
        let spec = Command.check_spec(&spec, None).expect("a valid spec").spec;
        let plan = Command.plan(&JobProgress::new(&spec), PlanHints::default(), &blobs).expect("valid inputs");
        Job { spec, plan, blobs }
    }

    fn run(&self, task: u32) -> (Program, Invocation) {
        let payload = Payload::decode(&Command.payload(&self.spec, &self.plan.body, task)).expect("a payload");
        let program = Program::load(&payload.program, &self.blobs).expect("a program");
        let invocation = program.invocation(payload.task, payload.task, &self.blobs).expect("an invocation");
        (program, invocation)
    }

    /// Returns the bits of the checks without blobs and, if those pass, of the checks with them.
    fn check(&self, task: u32, result: &TaskResult) -> (u32, u32) {
        let bytes = result.encode();
        match Command.check_result(&self.spec, &self.plan.body, task, &bytes) {
            0 => (0, Command.check_blobs(&self.spec, &self.plan.body, task, &bytes, &self.blobs).expect("blobs")),
            bits => (bits, 0),
        }
    }
}

fn input(path: &str, is_shared: bool) -> InputFile {
    InputFile { is_shared, ..output(path, Slice::default()).into() }
}

fn output(path: &str, stored: Slice) -> TreeEntry {
    TreeEntry {
        path: path.into(),
        kind: EntryKind::File { digest: Digest::of(&[]), is_executable: false, stored },
        mtime_ns: None,
    }
}

fn link(path: &str, target: &str) -> TreeEntry {
    TreeEntry { path: path.into(), kind: EntryKind::Link { target: target.into() }, mtime_ns: None }
}

fn paths(files: &[InputFile]) -> Vec<&str> {
    files.iter().map(InputFile::path).collect()
}

#[test]
fn tasks_are_the_product_of_the_axes_with_the_last_one_fastest() {
    let blobs = MemoryBlobs::default();
    let models = blobs.keep(b"model,depth\nsmall,1\n\"x\ny\",\n");
    let sites = blobs.keep(b"site\nA\nB\nC\n");
    let each = json!([{"table": models}, {"name": "n", "from": -2, "to": 3, "step": 4}, {"table": sites}]);
    let spec = json!({"argv": ["run", "{model}/{n}/{site}", "{task}"], "each": each, "env": {"DEPTH": "d{depth}"}});
    let job = Job::plan(spec, blobs);
    assert_eq!(job.plan.shard_count, 12);
    let arguments = [0, 1, 3, 11].map(|task| job.run(task).1.argv[1..].join(" "));
    assert_eq!(arguments, ["small/-2/A 0", "small/-2/B 1", "small/2/A 3", "x\ny/2/C 11"]);
    let env: Vec<String> = job.run(4).1.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let expected = "DEPTH=d1 FORGE_PARAM_model=small FORGE_PARAM_depth=1 FORGE_PARAM_n=2 FORGE_PARAM_site=B FORGE_TASK=4 FORGE_SEED=";
    assert!(env.join(" ").starts_with(expected), "{env:?}");
    let tasks = Tasks::of(&job.spec, &job.plan.body).expect("a command");
    assert_eq!(tasks.parameters().iter().map(|known| known.is_numeric).collect::<Vec<_>>(), [false, true, true, false]);
}

#[test]
fn payload_and_plan_do_not_grow_with_the_job() {
    let each = json!([{"name": "seed", "from": 1, "to": 10_000_000}]);
    let job = Job::plan(json!({"argv": ["echo", "{seed}", "x".repeat(50_000)], "each": each}), MemoryBlobs::default());
    let payload = Command.payload(&job.spec, &job.plan.body, 9_999_999);
    assert!(payload.len() <= 40 && job.plan.body.len() <= 72, "{} {}", payload.len(), job.plan.body.len());
    let (_, last) = job.run(9_999_999);
    assert_eq!(last.argv[1], "10000000");
    assert!(last.env.contains(&("FORGE_SEED".into(), "10000000".into())), "{:?}", last.env);
}

#[test]
fn default_spec_has_the_defaults_of_the_description() {
    let checked = Command.check_spec(&json!({"argv": ["true"]}), None).expect("a valid spec");
    let spec: Spec = serde_json::from_slice(&checked.spec).expect("a canonical spec");
    assert_eq!(spec, Spec { argv: vec!["true".into()], ..Spec::default() });
    assert_eq!(command::validate(&spec, &[], &[]), Ok(1));
}

#[test]
fn task_gets_only_the_unshared_files_that_it_names() {
    let blobs = MemoryBlobs::default();
    let files =
        [input("b/2", false), input("a", false), input("sim.py", true), input("b/1", false), input("b.txt", false)];
    let inputs = blobs.keep(&manifest::encode(&files));
    let each = json!([{"name": "f", "values": ["a", "b", "sim.py"]}]);
    let job = Job::plan(json!({"argv": ["wc", "{f}"], "each": each, "inputs": inputs, "task_inputs": ["{f}"]}), blobs);
    assert_eq!([0, 1, 2].map(|task| paths(&job.run(task).1.inputs).join(" ")), ["a", "b/1 b/2", ""]);
    assert_eq!(paths(job.run(0).0.shared_inputs()), ["sim.py"]);

    let with = |path| command::plan(&job.spec, vec![vec![input(path, true).entry]], &job.blobs);
    assert_eq!(with("b").map_err(|fault| fault.code.name()), Err("path_collision"));
    let job = Job { plan: with("j7/out").expect("no collision"), ..job };
    assert_eq!(paths(job.run(0).0.shared_inputs()), ["j7/out", "sim.py"]);
}

#[test]
fn task_gets_only_its_own_files_of_a_job_that_the_task_inputs_name() {
    let each = json!([{"name": "s", "values": ["a", "b"]}, {"name": "mate", "values": ["2", ""]}]);
    let spec = json!({"argv": ["wc"], "each": each, "task_inputs": ["./{s}.bam", "mates/{s}/{mate}", "header"]});
    let spec = Command.check_spec(&spec, None).expect("a valid spec").spec;
    let tree = |paths: &str| Vec::from_iter(paths.split(' ').map(|path| input(path, true).entry));
    let job = Job::plan(json!({"argv": ["wc"]}), MemoryBlobs::default());
    let plan = |trees: [&str; 3]| command::plan(&spec, trees.map(tree).into(), &job.blobs);
    let fault = plan(["a.bam header", "mates/a/2 mates/b/2", "ref.fa"]).expect_err("a missing file");
    assert!(fault.detail.starts_with("value 2 of `s`: \"b.bam\" is not"), "{}", fault.detail);
    let twice = plan(["a.bam b.bam header", "mates/a/2 mates/b/2", "a.bam"]);
    assert_eq!(twice.map_err(|fault| fault.code.name()), Err("path_collision"));

    let plan = plan(["b.bam a.bam log header", "mates/a/2 mates/b/2 log", "ref.fa"]).expect("all files exist");
    let job = Job { spec, plan, ..job };
    let own = [0, 1, 2, 3].map(|task| paths(&job.run(task).1.inputs).join(" "));
    assert_eq!(own, ["a.bam mates/a/2", "a.bam", "b.bam mates/b/2", "b.bam"]);
    assert_eq!(paths(job.run(0).0.shared_inputs()), ["header", "ref.fa"]);
}

#[test]
fn link_that_is_selected_without_its_target_becomes_the_file() {
    let link = |path: &str, target: &str| TreeEntry {
        path: path.into(),
        kind: EntryKind::Link { target: target.into() },
        mtime_ns: None,
    };
    let tree = vec![link("a/best", "v1"), input("a/v1", true).entry, link("b/best", "../a/best"), link("c", "a/v1")];
    let spec = json!({"argv": ["wc"], "task_inputs": ["a", "b", "c"]});
    let spec = Command.check_spec(&spec, None).expect("a valid spec").spec;
    let job = Job::plan(json!({"argv": ["wc"]}), MemoryBlobs::default());
    let plan = command::plan(&spec, vec![tree], &job.blobs).expect("all files exist");
    let job = Job { spec, plan, ..job };
    let mut files = job.run(0).0.shared_inputs().to_vec();
    files.retain(|file| matches!(file.entry.kind, EntryKind::File { .. }));
    assert_eq!(paths(&files), ["a/v1", "b/best", "c"]);
}

#[test]
fn small_spec_cannot_have_millions_of_paths_looked_up() {
    let empty = command::Axis::Values { name: "e".into(), values: vec![String::new()] };
    let each = vec![empty, command::Axis::Range { name: "n".into(), from: 1, to: 100_000, step: 1 }];
    let spec = Spec { argv: vec!["wc".into()], each, task_inputs: vec!["{e}{n}".into(); 32], ..Spec::default() };
    assert_eq!(command::validate(&spec, &[], &[]).map_err(|faults| faults[0].code.name()), Err("too_many_inputs"));
}

#[test]
fn format_or_expression_in_a_placeholder_is_rejected() {
    let is_valid = |word: &&str| {
        let each = vec![command::Axis::Range { name: "n".into(), from: 1, to: 2, step: 1 }];
        command::validate(&Spec { argv: vec![word.to_string()], each, ..Spec::default() }, &[], &[]).is_ok()
    };
    assert_eq!(
        ["{n:04d}", "{n!r}", "{n[0]}", "{n+1}", "{n%.gz}", "{n.stem.stem}", "{task:03}"].into_iter().find(is_valid),
        None
    );
    assert_eq!(
        ["{n++}", "{n+=$1}", "{n: .size}", "${n:-0}", "{{n:04d}}", "{x:.2f}"].into_iter().find(|word| !is_valid(word)),
        None
    );
}

#[test]
fn client_is_told_the_row_that_lacks_its_file() {
    let each = vec![command::Axis::Table { table: Digest::default() }];
    let spec = Spec { argv: vec!["wc".into()], each, task_inputs: vec!["{f}".into()], ..Spec::default() };
    let faults = command::validate(&spec, &[b"f\na\nb\n"], &[input("a", false)]).expect_err("a missing file");
    assert_eq!(faults[0].detail, "row 2 of `f`: \"b\" is not among the inputs");
}

#[test]
fn output_keeps_its_path_only_if_no_other_task_has_its_pattern() {
    let saved = |values: Value, pattern: &str, path: &str| {
        let each = json!([{"name": "f", "values": values}, {"name": "n", "from": 5, "to": 5}]);
        let job = Job::plan(json!({"argv": ["true"], "each": each, "outputs": [pattern]}), MemoryBlobs::default());
        let tasks = Tasks::of(&job.spec, &job.plan.body).expect("a command");
        let values = tasks.values(0, &job.blobs).expect("inline values");
        tasks.saved_paths(0, &values, "0", &[output(path, Slice::default())]).concat()
    };
    assert_eq!(saved(json!(["x/a.tif"]), "out", "out/1"), "out/1");
    assert_eq!(saved(json!(["x/a.tif", "x/b.tif"]), "out", "out/1"), "0/out/1");
    assert_eq!(saved(json!(["x/a.tif", "x/b.tif"]), "{f.stem}.json", "a.json"), "a.json");
    assert_eq!(saved(json!(["x/a.tif", "y/a.tif"]), "{f.stem}.json", "a.json"), "0/a.json");
    assert_eq!(saved(json!(["x/a.tif", "y/a.tif"]), "{task}-*", "0-a"), "0-a");
}

#[test]
fn any_safe_change_to_a_workdir_is_an_output_with_its_own_path() {
    let plan = |workdir: bool| {
        let each = json!([{"name": "n", "from": 1, "to": 2}]);
        Job::plan(
            json!({"argv": ["true"], "each": each, "outputs": ["out"], "workdir": workdir}),
            MemoryBlobs::default(),
        )
    };
    let entries = |paths: &[&str]| Vec::from_iter(paths.iter().map(|path| output(path, Slice::default())));
    let result = |paths: &[&str], deleted: &str| {
        let mut result = TaskResult { outputs: Outputs::Inline(entries(paths)), ..TaskResult::default() };
        result.deleted.names.push(deleted.into());
        result
    };
    let job = plan(true);
    assert_eq!(Command.options_used(&job.spec), ["command.workdir"]);
    assert_eq!(job.check(0, &result(&["new", "out"], "old")), (0, 0));
    assert_eq!(job.check(0, &result(&["new"], "old")), (0, CHECK_INCOMPLETE));
    assert_eq!(job.check(0, &result(&["out"], "../old")), (CHECK_PATH, 0));
    assert_eq!(plan(false).check(0, &result(&["out"], "old")), (0, CHECK_UNDECLARED));
    let tasks = Tasks::of(&job.spec, &job.plan.body).expect("a command");
    assert_eq!(tasks.saved_paths(0, &["1".into()], "n-1", &entries(&["new", "out"])), ["new", "n-1/out"]);
}

#[test]
fn changes_on_which_tasks_differ_go_into_their_folders() {
    let first = [link("same", "a"), link("log", "a"), link("x", "a")].map(|entry| (0, entry));
    let second = [link("same", "a"), link("log", "b"), link("x/y", "a")].map(|entry| (1, entry));
    let merged = command::merge_changes([first, second].concat());
    assert_eq!(Vec::from_iter(merged.iter().map(TreeEntry::path)), ["0/log", "1/log", "same", "0/x", "x/y"]);
}

#[test]
fn output_of_a_dependency_replaces_the_version_in_a_workdir() {
    let blobs = MemoryBlobs::default();
    let inputs = blobs.keep(&manifest::encode(&[link("model", "old").into()]));
    let job = Job::plan(json!({"argv": ["true"], "inputs": inputs, "workdir": true}), blobs);
    let plan = command::plan(&job.spec, vec![vec![link("model", "new")]], &job.blobs).expect("no collision");
    let (program, _) = Job { plan, ..job }.run(0);
    assert_eq!(program.shared_inputs(), [InputFile::from(link("model", "new"))]);
}

#[test]
fn hostile_results_are_rejected() {
    let blobs = MemoryBlobs::default();
    let pack = Slice { digest: blobs.keep(&[0; 1000]), offset: 990, bytes: 10 };
    let each = json!([{"table": blobs.keep(b"f\na\nb\n")}]);
    let job = Job::plan(
        json!({"argv": ["true"], "each": each, "outputs": ["{f}.json", "out"], "log_limit_bytes": 10}),
        blobs,
    );
    let log = |kept, omitted_at| Some(Log { kept, omitted_at, omitted_bytes: 7, digest: pack.digest });
    let tree = |entries| {
        let (outputs, blob) = Outputs::of(entries);
        job.blobs.keep(&blob.unwrap_or_default());
        TaskResult { outputs, ..TaskResult::default() }
    };
    let entries = |paths: &[&str]| {
        Vec::from_iter((0..).zip(paths).map(|(offset, path)| output(path, Slice { offset, bytes: 1, ..pack })))
    };
    let files = |paths: &[&str]| tree(entries(paths));
    let honest =
        TaskResult { stdout: log(pack, 5), fields: Some(r#"{"a":1}"#.into()), ..files(&["a.json", "out/x/y"]) };
    assert_eq!(job.check(0, &honest), (0, 0));
    assert_eq!(Command.result_blobs(&job.spec, &job.plan.body, &honest.encode()), [pack.digest]);

    let many: Vec<String> = (0..501).map(|at| format!("out/{at:03}")).collect();
    let many: Vec<&str> = ["a.json"].into_iter().chain(many.iter().map(String::as_str)).collect();
    assert_eq!(job.check(0, &files(&many)), (0, 0));
    let mut misdescribed = files(&many);
    if let Outputs::Stored { digest, .. } = &mut misdescribed.outputs {
        *digest = pack.digest;
    }
    assert_eq!(job.check(0, &misdescribed), (0, CHECK_DECODE));
    let many_and = |last| tree([entries(&many), vec![last]].concat());
    let stored =
        |count| TaskResult { outputs: Outputs::Stored { tree: pack, count, digest: pack.digest }, ..files(&[]) };
    let stderr = |kept, omitted_at| TaskResult { stdout: None, stderr: log(kept, omitted_at), ..honest.clone() };
    let fields = |text: String| TaskResult { fields: Some(text), ..honest.clone() };
    for (result, bits) in [
        (files(&[]), (0, CHECK_INCOMPLETE)),
        (files(&["a.json"]), (0, CHECK_INCOMPLETE)),
        (TaskResult { outcome: Outcome::Exited(1), ..files(&["a.json"]) }, (0, 0)),
        (TaskResult { outcome: Outcome::NoReturn, ..honest.clone() }, (CHECK_UNDECLARED, 0)),
        (tree(vec![output("a.json", Slice { offset: 0, bytes: 1000, ..pack })]), (0, CHECK_SLICE)),
        (files(&["/a.json"]), (CHECK_PATH, 0)),
        (files(&["out/../../a.json"]), (CHECK_PATH, 0)),
        (files(&["out/\u{1b}[2J"]), (CHECK_PATH, 0)),
        (files(&["out/x", "out/x"]), (CHECK_PATH, 0)),
        (files(&["out/x", "out/x/y"]), (CHECK_PATH, 0)),
        (files(&[".bashrc"]), (0, CHECK_UNDECLARED)),
        (files(&["b.json"]), (0, CHECK_UNDECLARED)),
        (files(&["out/b", "out/a"]), (CHECK_PATH, 0)),
        (tree(vec![link("out/a", "../../etc")]), (CHECK_PATH, 0)),
        (tree(vec![link("out/a", ".."), link("out/b", "a/..")]), (CHECK_PATH, 0)),
        (tree(vec![link("out/a", ".."), output("out/a/b", pack)]), (CHECK_PATH, 0)),
        (many_and(link("out/z", "/etc")), (0, CHECK_PATH)),
        (many_and(output("z", pack)), (0, CHECK_UNDECLARED)),
        (many_and(output("out/z", Slice { offset: 0, ..pack })), (0, CHECK_SLICE)),
        (many_and(output("out/z", Slice { offset: 991, ..pack })), (0, CHECK_SLICE)),
        (stored(1000), (0, CHECK_DECODE)),
        (stored(100_001), (CHECK_SIZE, 0)),
        (stderr(Slice { offset: 991, ..pack }, 0), (0, CHECK_SLICE)),
        (stderr(Slice { offset: 1, ..pack }, 0), (CHECK_SLICE, 0)),
        (tree(vec![output("out/a", pack), output("out/b", pack)]), (CHECK_SLICE, 0)),
        (stderr(Slice { offset: u64::MAX, ..pack }, 0), (CHECK_SLICE, 0)),
        (stderr(Slice { offset: 2, bytes: 11, ..pack }, 0), (CHECK_SIZE, 0)),
        (stderr(pack, 11), (CHECK_SIZE, 0)),
        (fields("[1]".into()), (CHECK_FIELDS, 0)),
        (fields(json!({"a": "x".repeat(4096)}).to_string()), (CHECK_FIELDS, 0)),
    ] {
        assert_eq!(job.check(0, &result), bits, "{:.300}", format!("{result:?}"));
    }
    let bytes = honest.encode();
    // The last five bytes are optional fields that the stored results of format 1 lack.
    for length in 0..bytes.len() - 5 {
        assert_eq!(Command.check_result(&job.spec, &job.plan.body, 0, &bytes[..length]), CHECK_DECODE);
    }
}

#[test]
fn globs_of_a_task_have_a_total_length() {
    let outputs = (0..5).map(|at| format!("{at:0200}/*.png")).collect();
    let spec = Spec { argv: vec!["true".into()], outputs, ..Spec::default() };
    assert_eq!(command::validate(&spec, &[], &[]).expect_err("long globs")[0].code.name(), "globs_too_long");

    // Only the second task's value makes the globs too long.
    let long = vec!["x".repeat(200); 3].join("/");
    let each = json!([{"name": "f", "values": ["a", long]}]);
    let spec = json!({"argv": ["true"], "each": each, "outputs": ["{f}/*.png", "{f}/*.csv"]});
    let job = Job::plan(spec, MemoryBlobs::default());
    assert_eq!(job.run(0).0.invocation(1, 1, &job.blobs).map_err(|fault| fault.code.name()), Err("globs_too_long"));
    let result = TaskResult {
        outputs: Outputs::Inline(vec![output(&format!("{long}/a.png"), Slice::default())]),
        ..TaskResult::default()
    };
    assert_eq!(job.check(1, &result), (0, CHECK_UNDECLARED));
}

#[test]
fn not_even_a_failed_task_keeps_undeclared_files() {
    let job = Job::plan(json!({"argv": ["true"]}), MemoryBlobs::default());
    let outputs = Outputs::Inline(vec![output("run.log", Slice::default())]);
    let result = TaskResult { outcome: Outcome::Exited(1), outputs, ..TaskResult::default() };
    assert_eq!(job.check(0, &result), (0, CHECK_UNDECLARED));
}

#[test]
fn unsafe_name_of_a_discarded_file_is_rejected() {
    let job = Job::plan(json!({"argv": ["true"]}), MemoryBlobs::default());
    for name in ["../a", "/a", "a\u{1b}[2J", ""] {
        let mut result = TaskResult::default();
        result.discarded.names.push(name.into());
        assert_eq!(job.check(0, &result).0, CHECK_PATH, "{name:?}");
    }
}

#[test]
fn only_exit_code_zero_succeeds() {
    let outcomes = [Outcome::Exited(0), Outcome::Exited(1), Outcome::UnsafeOutput("a".into()), Outcome::OutOfMemory];
    let verdicts = outcomes
        .map(|outcome| Command.outcomes(&TaskResult { outcome, ..TaskResult::default() }.encode().into())[0].verdict);
    assert_eq!(verdicts, [TaskVerdict::Succeeded, TaskVerdict::Failed, TaskVerdict::Failed, TaskVerdict::OutOfMemory]);
}
