//! Parses the track and exposure files into the blobs that shards read.
//!
//! The hub never parses more than [`HUB_BYTES_MAX`] of a file. If either is larger, a shard calls [`parse`] instead.

use super::DOUBTS;
use super::builder::{Builder, FormatReader};
use super::doubts::Flaws;
use super::exposure::Exposure;
use super::formats::{Files, Parsed};
use super::header::Header;
use super::screening::Screening;
use super::spec::Format;
use super::table::{Row, each_row};
use super::texts::{END, Texts};
use super::tracks::{ID_BYTES, Node};
use super::{hurdat2, ibtracs, mapping, storm, track_csv};
use crate::waivers::Tolerance;
use crate::warnings::Warnings;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::{Blobs, Fault, SpecFault};
use forge_event::{Digest, FailureCode};
use forge_spec::faults::{Faults, FileFault, OWN_MODEL_FIX};

/// How many bytes of the track file and of the exposure file the hub parses itself. If either file is larger, a shard
/// parses both in full.
pub const HUB_BYTES_MAX: u64 = 512 * 1024;
/// Maximum total size of the warnings about the track and exposure files. Each kind of warning appears at most once, so
/// real warnings take only a few KiB.
pub const WARNINGS_BYTES_MAX: u64 = 32 * 1024;
/// Size of the pieces in which tracks and texts are stored.
const PIECE_BYTES: usize = 1 << 18;

/// Errors that affect only one row of a track file. Official HURDAT2 and IBTrACS files contain a few, so such rows are
/// skipped, as the tropycal library does. [`Flaws`] decides whether that is a doubt.
const ROW_FAULTS: [FailureCode; 5] = [
    FailureCode::BadLine,
    FailureCode::BadNumber,
    FailureCode::BadTime,
    FailureCode::NotFinite,
    FailureCode::OutOfRange,
];

/// Parses the exposure file every time.
pub const UNCACHED: ExposureCache<'static> = &|parse| parse().map(Arc::new);

type Pieces<'a> = &'a mut dyn Iterator<Item = Result<Vec<u8>, Fault>>;

/// Passes on a parsed exposure file, which several jobs may share. It is given the function that parses the file.
pub type ExposureCache<'a> = &'a dyn Fn(&dyn Fn() -> Result<Exposure, Fault>) -> Result<Arc<Exposure>, Fault>;

/// Parses the track file and the exposure file in full, and stores their encoded contents as blobs.
///
/// # Errors
/// Fails with the first problem in a file, or with an error of `blobs`. The problem's code is
/// [`FailureCode::InvalidInput`] unless it is one of the [`DOUBTS`].
pub fn parse(files: &Files, blobs: &dyn Blobs, cache: ExposureCache<'_>) -> Result<Parsed, Fault> {
    // `read` blames every error on a file. A failure of the blob store is therefore recorded on the side, and returned
    // with its own code instead.
    let failure = core::cell::RefCell::new(None);
    let recording_blobs = Watched { blobs, failure: &failure };
    read(files, &recording_blobs, u64::MAX, cache, &|pieces| Ok(recording_blobs.put(pieces)?.0)).map_err(|faults| {
        let SpecFault { pointer, code, detail, fix } = &faults[0];
        let code = if DOUBTS.contains(&code.name()) { *code } else { FailureCode::InvalidInput };
        let fix = fix.as_deref().unwrap_or_default();
        failure.take().unwrap_or_else(|| Fault::new(code, format!("{pointer}: {detail}; {fix}")))
    })
}

/// Validates the first [`HUB_BYTES_MAX`] bytes of the track file and of the exposure file, and describes their contents
/// without storing anything.
///
/// # Errors
/// Returns the first error in each file, at its spec field, or else the problems that the job does not tolerate.
pub fn check(files: &Files, blobs: &dyn Blobs) -> Result<Parsed, Vec<SpecFault>> {
    let discard = |pieces: Pieces<'_>| {
        for piece in pieces {
            piece?;
        }
        Ok(Digest::default())
    };
    read(files, blobs, HUB_BYTES_MAX, UNCACHED, &discard)
}

/// Wraps a blob store and records its last failure, so that a storage error is not mistaken for an error in an input
/// file.
struct Watched<'a> {
    blobs: &'a dyn Blobs,
    failure: &'a core::cell::RefCell<Option<Fault>>,
}

impl Watched<'_> {
    fn record(&self, fault: &Fault) {
        self.failure.replace(Some(fault.clone()));
    }
}

impl Blobs for Watched<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        self.blobs.bytes(digest).inspect_err(|fault| self.record(fault))
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        self.blobs.read(digest, first, buffer).inspect_err(|fault| self.record(fault))
    }

    fn put(&self, parts: Pieces<'_>) -> Result<(Digest, u64), Fault> {
        let mut has_invalid_input = false;
        let stored = self.blobs.put(&mut parts.inspect(|part| has_invalid_input |= part.is_err()));
        // An error that came from `parts` is not a failure of the store.
        stored.inspect_err(|fault| {
            if !has_invalid_input {
                self.record(fault);
            }
        })
    }
}

/// Parses the first `bytes_max` bytes of the track file and of the exposure file, and passes the encoding of each to
/// `store`.
fn read(
    files: &Files,
    blobs: &dyn Blobs,
    bytes_max: u64,
    cache: ExposureCache<'_>,
    store: &dyn Fn(Pieces<'_>) -> Result<Digest, Fault>,
) -> Result<Parsed, Vec<SpecFault>> {
    let mut parsed = Parsed::default();
    // The locations are dropped before the tracks are read, so that the two never take memory together.
    let exposure = cache(&|| Exposure::read(blobs, files, bytes_max)).and_then(|exposure| {
        parsed.exposure.blob = store(&mut exposure.encode().map(Ok))?;
        parsed.labels = store_texts(&exposure.labels, store)?;
        parsed.exposure.points = exposure.locations.len() as u32;
        parsed.exposure.steps = exposure.step_count();
        parsed.exposure.total_value = exposure.total_value;
        Ok((Screening::new(files, &exposure.locations), exposure.warnings.clone()))
    });
    // Read the tracks even if the exposure is invalid, so that the errors in both files are reported together.
    let (mut screening, exposure) = match exposure {
        Ok((screening, warnings)) => (screening, Ok(warnings)),
        Err(fault) => (Screening::new(files, &[]), Err(fault)),
    };
    let mut flaws = Flaws::default();
    let tracks = rows(files, blobs, bytes_max).and_then(|(mut builder, is_whole)| {
        let is_any_usable = store_tracks(&mut builder, &mut screening, &mut parsed, store)?;
        if !builder.has_rows() || (is_whole && !is_any_usable) {
            // A malformed row, or else the first warning, explains best why there is no usable track.
            if let Some(fault) = builder.first_malformed.take().or_else(|| builder.warnings.faults().next()) {
                return Err(fault);
            }
            if is_whole {
                return Err(Fault::new(FailureCode::NoTracks, "the file contains no tracks"));
            }
        }
        parsed.years = builder.years;
        flaws = builder.flaws;
        flaws.excuse(&mut builder.warnings);
        Ok((builder.warnings, is_whole))
    });
    parsed.work = screening.work;
    parsed.track_nodes_max = screening.track_nodes_max;
    parsed.tracks.wind_max = screening.wind_max;
    // If only the start of the track file was read, its warnings may not hold for the whole file. Warnings about the
    // rows of the exposure always do, but its screening depends on all of both files.
    let are_tracks_whole = tracks.as_ref().is_ok_and(|(_, is_whole)| *is_whole);
    let are_both_whole = are_tracks_whole && blobs.bytes(&files.exposure).is_ok_and(|bytes| bytes <= bytes_max);
    let [mut track_screening, exposure_screening] = screening.warnings(parsed.exposure.total_value);
    flaws.excuse(&mut track_screening);
    let outcomes = [
        ("/spec/tracks", tracks.map(|(warnings, _)| warnings), are_tracks_whole, track_screening, are_tracks_whole),
        ("/spec/exposure", exposure, true, exposure_screening, are_both_whole),
    ];
    let mut faults = Faults::default();
    let mut warning_texts = String::new();
    for (pointer, outcome, are_warnings_final, screening_warnings, is_screening_final) in outcomes {
        match outcome {
            Err(fault) if (pointer, fault.code) == ("/spec/tracks", FailureCode::MissingColumn) => {
                let fix = "if the column has another name in the file, map it, as in `tracks_columns.lat=NAME`";
                faults.add(pointer, fault.code, fault.detail, fix);
            }
            Err(fault) if (pointer, fault.code) == ("/spec/exposure", FailureCode::MissingColumn) => {
                faults.add(pointer, fault.code, fault.detail, "add the column to the file, or correct its name");
            }
            Err(fault) if (pointer, fault.code) == ("/spec/exposure", FailureCode::UnknownValue) => {
                let fix = "define a vulnerability curve for that value, as in `vulnerabilities.VALUE.v_half=60`, or \
                    correct it in the file";
                faults.add(pointer, fault.code, fault.detail, fix);
            }
            Err(fault) if fault.code == FailureCode::OtherPeril => {
                faults.add(pointer, fault.code, fault.detail, OWN_MODEL_FIX);
            }
            Err(fault) => faults.add(pointer, fault.code, fault.detail, "fix the file and upload it again"),
            Ok(warnings) => {
                if are_warnings_final {
                    refuse(&warnings, files.tolerance(), pointer, &mut faults);
                }
                // Apart from its doubts, the screening gives caveats and not defects, so `strict` does not apply.
                if is_screening_final {
                    refuse(
                        &screening_warnings,
                        Tolerance { is_strict: false, ..files.tolerance() },
                        pointer,
                        &mut faults,
                    );
                }
                for text in [warnings.texts(), screening_warnings.texts()].concat() {
                    warning_texts.push_str(&text);
                    warning_texts.push(END);
                }
            }
        }
    }
    faults.finish(Some(()))?;
    parsed.warnings = store_texts(&warning_texts, store).map_err(|fault| vec![FileFault::from(fault).at("/spec")])?;
    Ok(parsed)
}

/// Adds an error for each warning about the file at `pointer` that the job does not tolerate.
fn refuse(warnings: &Warnings, tolerance: Tolerance<'_>, pointer: &str, faults: &mut Faults) {
    // A location that is insured against other perils is no defect, even under `strict`.
    for Fault { code, detail, .. } in warnings.faults().filter(|fault| fault.code != FailureCode::OtherPeril) {
        let problem = SpecFault { pointer: pointer.into(), code, detail, fix: Some("fix the file".into()) };
        if let Some(fault) = tolerance.refusal(problem) {
            faults.push(fault);
        }
    }
}

/// Stores `joined`, in which each text is followed by [`END`], as a blob. Returns `None` if there are no texts.
fn store_texts(joined: &str, store: &dyn Fn(Pieces<'_>) -> Result<Digest, Fault>) -> Result<Option<Texts>, Fault> {
    if joined.is_empty() {
        return Ok(None);
    }
    let blob = store(&mut joined.as_bytes().chunks(PIECE_BYTES).map(|piece| Ok(piece.to_vec())))?;
    Ok(Some(Texts::new(blob, joined)))
}

/// Fills the gaps in each track, checks its plausibility with `screening`, and stores all tracks in a blob. Returns
/// whether any track has usable positions and intensities.
fn store_tracks(
    builder: &mut Builder,
    screening: &mut Screening<'_>,
    parsed: &mut Parsed,
    store: &dyn Fn(Pieces<'_>) -> Result<Digest, Fault>,
) -> Result<bool, Fault> {
    let labels = core::mem::take(&mut builder.labels);
    let mut padded_id_bytes = labels.lines().flat_map(|id| id.bytes().chain(core::iter::repeat(b' ')).take(ID_BYTES));
    let mut tracks = builder.tracks();
    // The blob has the nodes, then an index of where each track ends, and then the IDs. The index is taken and written
    // after the last track. From then on the loop is skipped, and the pieces are filled with IDs.
    let mut unwritten_index = Some(vec![]);
    let mut is_any_usable = false;
    let mut next_piece = || {
        let mut piece = Vec::new();
        while piece.len() < PIECE_BYTES
            && let Some(index) = &mut unwritten_index
        {
            let Some(track) = tracks.next().transpose()? else {
                piece.extend(unwritten_index.take().unwrap_or_default());
                break;
            };
            screening.add(&track);
            is_any_usable |= track.is_usable;
            for node in track.nodes.iter() {
                piece.extend_from_slice(&Node::encode(node));
            }
            parsed.tracks.count += 1;
            parsed.tracks.nodes += track.nodes.len() as u32;
            index.extend(parsed.tracks.nodes.to_le_bytes());
        }
        if piece.is_empty() {
            piece.extend(padded_id_bytes.by_ref().take(PIECE_BYTES));
        }
        Ok(if piece.is_empty() { None } else { Some(piece) })
    };
    parsed.tracks.blob = store(&mut core::iter::from_fn(|| next_piece().transpose()))?;
    Ok(is_any_usable)
}

/// Reads the rows in the first `bytes_max` bytes of the track file. The boolean says whether that was the whole file.
fn rows(files: &Files, blobs: &dyn Blobs, bytes_max: u64) -> Result<(Builder, bool), Fault> {
    let mut builder = Builder::new(files, blobs.bytes(&files.tracks)?.min(bytes_max));
    let mut reader = None;
    let is_whole = each_row(blobs, &files.tracks, bytes_max, &mut |row| {
        let Some((reader, skips_malformed_rows)) = &mut reader else {
            reader = Some(reader_for(files, row, &mut builder)?);
            return Ok(());
        };
        let outcome = reader.row(row, &mut builder);
        builder.flaws.add_row(outcome.as_ref().err().map(|fault| fault.code));
        match outcome {
            Err(fault) if *skips_malformed_rows && ROW_FAULTS.contains(&fault.code) => {
                let what = ("malformed row", "skipped");
                builder.warnings.count(FailureCode::MalformedRows, what, format_args!("on {}", fault.detail));
                builder.first_malformed.get_or_insert(fault);
                Ok(())
            }
            read => read,
        }
    })?;
    if let Some((mut reader, _)) = reader {
        reader.end(&mut builder)?;
    }
    Ok((builder, is_whole))
}

/// Reads the first row of a track file to choose a parser for the remaining rows. The boolean says whether malformed
/// rows are to be skipped and counted instead of ending the parsing.
fn reader_for(files: &Files, first: &Row<'_>, builder: &mut Builder) -> Result<(Box<dyn FormatReader>, bool), Fault> {
    let header = mapping::apply(&files.tracks_columns, Header::new(first))?;
    let format = match files.tracks_format {
        _ if !files.tracks_columns.is_empty() => table_format(&header),
        Format::Auto => detected(first, &header),
        format => format,
    };
    builder.flaws.is_published =
        matches!(format, Format::Hurdat2 | Format::Storm) || (header.has("sid") && header.has("iso_time"));
    let mut reader: Box<dyn FormatReader> = match format {
        Format::Csv => return Ok((Box::new(track_csv::Reader::new(header, builder)?), false)),
        Format::Auto | Format::Ibtracs => return Ok((Box::new(ibtracs::Reader::new(header, builder)?), true)),
        Format::Hurdat2 => Box::new(hurdat2::Reader::default()),
        Format::Storm => Box::new(storm::Reader::default()),
    };
    // These two formats need no row of column names, so the reader gets the first row too.
    reader.row(first, builder).map_err(|fault| match files.tracks_format {
        Format::Auto => {
            let name = if format == Format::Storm { "STORM" } else { "HURDAT2" };
            Fault::new(
                fault.code,
                format!("{} (assuming the {name} layout, which the first row resembles)", fault.detail),
            )
        }
        _ => fault,
    })?;
    let skips_malformed_rows = format == Format::Hurdat2;
    Ok((reader, skips_malformed_rows))
}

/// Guesses the format of a track file from its first row, which `header` reads as column names.
fn detected(first: &Row<'_>, header: &Header) -> Format {
    let is_number = |column: usize| first.field(column).parse::<f64>().is_ok();
    let is_storm_format_row =
        (storm::INDEXES_MAX..storm::FIELDS_MIN).all(|column| is_number(column) || storm::is_date(first.field(column)));
    if is_storm_format_row || storm::NUMBER.iter().any(|name| header.has(name)) {
        Format::Storm
    } else if !is_number(0) && !is_number(1) && is_number(2) && !is_number(3) {
        // A storm header, such as `AL041992, ANDREW, 66,`.
        Format::Hurdat2
    } else if header.has("dt_h") {
        Format::Csv
    } else {
        Format::Ibtracs
    }
}

/// Returns the format of a table with renamed columns. The native CSV format is chosen only if it supports every
/// renamed column.
fn table_format(header: &Header) -> Format {
    let is_foreign = |name: &str| matches!(name, "storm_id" | "time" | "basin") || name.starts_with("step_");
    let has_foreign = header.names().iter().enumerate().any(|(at, name)| header.is_renamed(at) && is_foreign(name));
    let is_native = ["track", "node", "dt_h"].iter().all(|name| header.has(name)) && !has_foreign;
    if is_native { Format::Csv } else { Format::Ibtracs }
}
