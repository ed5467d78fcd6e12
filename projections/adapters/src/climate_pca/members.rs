//! The list of a job's input files, from `members` or from a manifest, and errors that name them.

use super::memory;
use super::spec::Spec;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, SpecFault};
use forge_event::{Digest, FailureCode};
use forge_spec::faults::excerpt;

/// Maximum number of files in a manifest.
pub const FILES_MAX: usize = 32_768;
pub const MANIFEST_BYTES_MAX: u64 = 8 << 20;
/// Names are cut to this length in messages.
const NAME_CHARS_MAX: usize = 120;

/// The job's input files in order, each with its digest and its name. The name is empty unless a manifest gives one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Members {
    pub files: Vec<(Digest, String)>,
    is_manifest: bool,
}

/// Builds an error in a field of the spec, such as `/spec/var`.
pub fn field_fault(pointer: &str, code: FailureCode, detail: impl Into<String>, fix: impl Into<String>) -> SpecFault {
    SpecFault { pointer: pointer.into(), code, detail: detail.into(), fix: Some(fix.into()) }
}

/// Builds an error about an input file. Its JSON pointer is left empty, for [`Members`] to fill in once it is known
/// which file is at fault.
pub fn file_fault(code: FailureCode, detail: impl Into<String>, fix: impl Into<String>) -> SpecFault {
    field_fault("", code, detail, fix)
}

/// Turns an error that was found after submission into a job's error.
pub fn job_fault(fault: SpecFault) -> Fault {
    let SpecFault { code, detail, fix, .. } = fault;
    Fault::new(code, fix.map_or_else(|| detail.clone(), |fix| format!("{detail}; {fix}")))
}

/// Returns the name of a file in messages if no manifest names it.
pub fn unnamed(index: usize) -> String {
    format!("file {index}")
}

impl Members {
    /// Lists the input files of a spec, from its `members` or its manifest.
    ///
    /// # Errors
    /// See [`Members::of_manifest`].
    pub fn of(spec: &Spec, blobs: &dyn Blobs) -> Result<Members, SpecFault> {
        if let Some(manifest) = &spec.manifest {
            return Members::of_manifest(manifest, blobs);
        }
        let files = spec.members.iter().flatten().map(|blob| (*blob, String::new())).collect();
        Ok(Members { files, is_manifest: false })
    }

    /// Parses a manifest. Blank lines are skipped.
    ///
    /// # Errors
    /// If the manifest is unreadable, malformed, empty or too long.
    pub fn of_manifest(manifest: &Digest, blobs: &dyn Blobs) -> Result<Members, SpecFault> {
        let fix = "list one file per line, as `blake3:HEX`, optionally followed by a space and its name";
        let fault = |code, detail: String| field_fault("/spec/manifest", code, detail, fix);
        let read = || {
            memory::reserve(blobs, 4 * blobs.bytes(manifest)?.min(MANIFEST_BYTES_MAX))?;
            blobs.whole(manifest, MANIFEST_BYTES_MAX)
        };
        let bytes = read().map_err(|error| fault(error.code, error.detail))?;
        let text =
            str::from_utf8(&bytes).map_err(|_| fault(FailureCode::BadManifest, "the manifest is not UTF-8".into()))?;
        let mut files = Vec::new();
        let lines = (1u64..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim));
        // Read one file more than the limit, so that the check below notices an excess.
        for (number, line) in lines.filter(|(_, line)| !line.is_empty()).take(FILES_MAX + 1) {
            let (digest, name) = line.split_once(' ').unwrap_or((line, ""));
            let malformed =
                |_| fault(FailureCode::BadManifest, format!("line {number}: `{}` is not a digest", excerpt(digest)));
            let name = name.trim_start().chars().filter(|c| !c.is_control()).take(NAME_CHARS_MAX).collect();
            files.push((digest.parse().map_err(malformed)?, name));
        }
        if !(1..=FILES_MAX).contains(&files.len()) {
            let detail = format!("a manifest must list 1 to {FILES_MAX} files");
            return Err(field_fault(
                "/spec/manifest",
                FailureCode::OutOfRange,
                detail,
                "join files with `cdo mergetime`",
            ));
        }
        Ok(Members { files, is_manifest: true })
    }

    /// Returns the name of a file in messages.
    pub fn name(&self, index: usize) -> String {
        match self.files.get(index) {
            Some((_, name)) if !name.is_empty() => format!("`{name}`"),
            _ => unnamed(index),
        }
    }

    /// Returns the JSON pointer of the spec field that lists the input files.
    pub fn pointer(&self) -> &'static str {
        if self.is_manifest { "/spec/manifest" } else { "/spec/members" }
    }

    /// Attributes an error to one file.
    pub fn blame(&self, index: usize, mut fault: SpecFault) -> SpecFault {
        if fault.pointer.is_empty() {
            fault.pointer = if self.is_manifest { self.pointer().into() } else { format!("/spec/members/{index}") };
        }
        SpecFault { detail: format!("{}: {}", self.name(index), fault.detail), ..fault }
    }
}
