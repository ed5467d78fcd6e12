//! The result document of a job depends on all that its tasks have produced, and on nothing else.

use forge_contract::adapter::{TaskAdapter, TaskVerdict};
use forge_event::Digest;
use forge_tasks::command::{
    CallHasher, CallSums, Command, EarlierCalls, EntryKind, Log, Outcome, Outputs, Slice, TaskResult, TaskValue,
    TreeEntry,
};
use forge_tasks::python::Python;
use forge_tasks::python::record::{self, Status};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

/// The incidental details of an attempt, which must not affect the result document.
#[derive(Clone, Copy, Debug)]
struct Circumstances {
    /// Determines the measurements, the times, stderr and the packing.
    noise: u8,
    batch_size: usize,
    is_inline: bool,
    /// Whether the last call of a batch fails, and so has to be retried.
    fails: bool,
}

impl Circumstances {
    fn slice(self, bytes: usize) -> Slice {
        Slice { digest: Digest([self.noise; 32]), offset: self.noise.into(), bytes: bytes as u64 }
    }

    fn log(self, stream: &[u8]) -> Log {
        let omitted = usize::from(self.noise) % stream.len();
        let kept = self.slice(stream.len() - omitted);
        Log { kept, omitted_at: 0, omitted_bytes: omitted as u64, digest: Digest::of(stream) }
    }

    fn result(self) -> TaskResult {
        let noise = u64::from(self.noise);
        TaskResult {
            duration_ms: noise,
            cpu_ms: noise,
            peak_memory_bytes: noise,
            memory_limit_bytes: noise,
            stderr: if noise.is_multiple_of(3) { Some(self.log(&[self.noise])) } else { None },
            ..TaskResult::default()
        }
    }
}

fn history() -> impl Strategy<Value = Vec<Circumstances>> {
    let attempt = (any::<u8>(), 1..8usize, any::<bool>(), any::<bool>());
    vec(
        attempt.prop_map(|(noise, batch_size, is_inline, fails)| Circumstances { noise, batch_size, is_inline, fails }),
        1..8,
    )
}

/// Returns byte strings, sometimes more than fit into an inline tree.
fn products() -> impl Strategy<Value = Vec<Vec<u8>>> {
    vec(vec(any::<u8>(), 1..6), 1..Outputs::INLINE_MAX + 8)
}

/// Each task prints the first of its products, and writes the others to files in `folder`.
fn run_commands(tasks: &[Vec<Vec<u8>>], folder: &str, history: &[Circumstances]) -> Vec<u8> {
    let results = tasks.iter().zip(history.iter().cycle()).map(|(products, attempt)| {
        let files = products[1..].iter().enumerate().map(|(at, bytes)| TreeEntry {
            path: format!("{folder}/{at:02}"),
            kind: EntryKind::File {
                digest: Digest::of(bytes),
                is_executable: false,
                stored: attempt.slice(bytes.len()),
            },
            mtime_ns: Some(attempt.noise.into()),
        });
        let (outputs, _) = Outputs::of(files.collect());
        TaskResult { stdout: Some(attempt.log(&products[0])), outputs, ..attempt.result() }.encode().into()
    });
    Command.document(tasks.len() as u64, &mut (0..).zip(results))
}

fn run_batch(first: u32, values: &[Vec<u8>], attempt: Circumstances) -> TaskResult {
    let mut records = Vec::new();
    let mut sums = CallSums::default();
    let mut earlier = EarlierCalls::default();
    for (value, count) in values.iter().zip(0u16..) {
        earlier = EarlierCalls { count, duration_ms: 0, value_bytes: records.len() as u64 };
        records.extend(record::encode(Status::Returned, value));
        let last = CallHasher::new(first + u32::from(count)).update(value).finish();
        sums = CallSums { earlier: sums.earlier + sums.last, last };
    }
    let stored = TaskValue::Stored(attempt.slice(records.len()), sums);
    TaskResult {
        outcome: if attempt.fails && earlier.count > 0 { Outcome::Timeout } else { Outcome::Exited(0) },
        stdout: attempt.result().stderr,
        value: Some(if attempt.is_inline { TaskValue::Inline(records) } else { stored }),
        earlier: Some(earlier),
        ..attempt.result()
    }
}

fn run_calls(values: &[Vec<u8>], history: &[Circumstances]) -> Vec<u8> {
    let mut rows = Vec::new();
    let mut next = 0;
    for attempt in history.iter().cycle() {
        let Some(batch) = values[next as usize..].chunks(attempt.batch_size).next() else { break };
        for outcome in Python.outcomes(&run_batch(next, batch, *attempt).encode().into()) {
            if outcome.verdict == TaskVerdict::Succeeded {
                rows.push((next, outcome.result));
                next += outcome.count;
            }
        }
    }
    Python.document(values.len() as u64, &mut rows.into_iter())
}

proptest! {
    #[test]
    fn digest_of_commands_follows_their_files_and_stdout_alone(
        tasks in vec(products(), 1..4),
        histories in [history(), history()],
        at in any::<[Index; 3]>(),
        flipped in 1..=u8::MAX,
    ) {
        let document = run_commands(&tasks, "out", &histories[0]);
        let is_same = |tasks: &[Vec<Vec<u8>>], folder: &str| run_commands(tasks, folder, &histories[1]) == document;
        prop_assert!(is_same(&tasks, "out"));
        prop_assert_eq!(is_same(&tasks, "renamed"), tasks.iter().all(|products| products.len() == 1));

        let mut changed = tasks.clone();
        let products = at[0].get_mut(&mut changed);
        let product = at[1].get_mut(products);
        *at[2].get_mut(product) ^= flipped;
        prop_assert!(!is_same(&changed, "out"));

        let reversed = Vec::from_iter(tasks.iter().rev().cloned());
        prop_assert_eq!(is_same(&reversed, "out"), reversed == tasks);
    }

    #[test]
    fn digest_of_calls_follows_their_values_alone(
        values in products(),
        histories in [history(), history()],
        at in any::<[Index; 2]>(),
        flipped in 1..=u8::MAX,
    ) {
        let document = run_calls(&values, &histories[0]);
        let is_same = |values: &[Vec<u8>]| run_calls(values, &histories[1]) == document;
        prop_assert!(is_same(&values));

        let mut changed = values.clone();
        let value = at[0].get_mut(&mut changed);
        *at[1].get_mut(value) ^= flipped;
        prop_assert!(!is_same(&changed));

        let mut swapped = values.clone();
        swapped.swap(at[0].index(values.len()), at[1].index(values.len()));
        prop_assert_eq!(is_same(&swapped), swapped == values);
    }
}
