//! Fuzz targets for the code that parses bytes from outside. See `README.md`.

mod files;
mod frames;
mod input;

use forge_contract::adapter::UNRESERVED_BYTES_MAX;
use input::Input;
use std::fs;
use std::path::Path;

/// An input and its name.
pub type Sample = (String, Vec<u8>);

/// Some parsers, and the properties that they must have on every input.
pub struct Target {
    /// The target's name, which is also that of its directory in `corpus/`.
    pub name: &'static str,
    /// Asserts the properties, and returns whether the input was accepted.
    check: fn(&Input<'_>) -> bool,
    /// Returns valid inputs that are derived from golden files, so that they follow changes of the format.
    golden: fn() -> Vec<Sample>,
}

/// All fuzz targets.
pub static TARGETS: &[Target] = &[
    Target { name: "agent_messages", check: frames::agent_message, golden: frames::golden_messages },
    Target { name: "event_batches", check: frames::event_batch, golden: frames::golden_batches },
    Target { name: "manifests", check: files::manifest, golden: Vec::new },
    Target { name: "parameter_tables", check: files::parameter_table, golden: Vec::new },
    Target { name: "cat_model_tables", check: files::cat_model_table, golden: Vec::new },
    Target { name: "array_headers", check: files::array, golden: Vec::new },
    Target { name: "media_headers", check: files::media, golden: Vec::new },
];

impl Target {
    /// Parses `bytes`, and returns whether they were accepted.
    ///
    /// # Panics
    /// If a parser panics, violates a property, or uses more memory than it has reserved.
    pub fn run(&self, bytes: &[u8]) -> bool {
        let input = Input::new(bytes);
        let mut is_accepted = false;
        let peak = allocation_counter::measure(|| is_accepted = (self.check)(&input)).bytes_max;
        let reserved = input.reserved_bytes();
        assert!(peak <= reserved + UNRESERVED_BYTES_MAX, "used {peak} bytes, but reserved {reserved}");
        is_accepted
    }

    /// Returns the valid inputs that fuzzing starts from, and earlier findings, whose names start with `finding-`.
    pub fn corpus(&self) -> Vec<Sample> {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(self.name);
        let files = fs::read_dir(folder).into_iter().flatten().map(|entry| {
            let entry = entry.expect("list the corpus");
            (entry.file_name().to_string_lossy().into_owned(), fs::read(entry.path()).expect("read the corpus"))
        });
        files.chain((self.golden)()).collect()
    }
}
