//! Annotations: the metadata in the input NetCDF files that the analysis itself does not need, such as attributes,
//! labels, bounds and flags.
//!
//! Every annotation is either copied to the NetCDF output, or named in a warning. The annotations of several files are
//! joined as by xarray's `concat` with `combine_attrs="drop_conflicts"`.

mod read;

use super::grid::{Grid, TEXT_BYTES_MAX};
use super::members::file_fault;
use super::netcdf::AttributeValue;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::SpecFault;
use forge_event::FailureCode;
use forge_spec::encoding::{at_most, encode};
use forge_spec::faults::excerpt;
use serde::{Deserialize, Serialize};

/// Maximum total size of the metadata that is copied from the input files to the NetCDF output, counting 8 bytes per
/// number.
pub const BYTES_MAX: u64 = 8 << 20;
const COMPANIONS_MAX: usize = 64;
const RANK_MAX: usize = 4;
/// Limits on the attributes of one variable or file.
const ATTRIBUTES_MAX: usize = 256;
const ATTRIBUTES_BYTES_MAX: u64 = 256 << 10;
/// Maximum number of attributes and variables that the warnings name as missing from the NetCDF output.
const OMISSIONS_MAX: usize = 32;

/// The metadata of the input files that is copied to the NetCDF output.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Annotations {
    pub(super) global: Attributes,
    /// The attributes of the variable that is analysed, with the variable's own name as an extra attribute `name`.
    pub(super) field: Attributes,
    #[serde(deserialize_with = "at_most::<_, _, COMPANIONS_MAX>")]
    pub(super) companions: Vec<Companion>,
    omissions: Omissions,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Attributes(
    #[serde(deserialize_with = "at_most::<_, _, ATTRIBUTES_MAX>")] pub Vec<(String, AttributeValue)>,
);

/// A NetCDF variable that describes the analysed variable, such as a coordinate, cell bounds or quality flags.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Companion {
    pub name: String,
    pub role: Role,
    #[serde(deserialize_with = "at_most::<_, _, RANK_MAX>")]
    pub axes: Vec<Axis>,
    pub attributes: Attributes,
    /// The stored values, with NUL between strings. `None` for the times and the coordinates of the [`Grid`].
    pub values: Option<AttributeValue>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Role {
    Time,
    /// The bounds of the time coordinate. Like the times, they are decoded to seconds.
    TimeBounds,
    Coordinate,
    /// Any other variable that describes the data: coordinate bounds, flags, cell measures or a grid mapping.
    Ancillary,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Axis {
    Sample,
    Grid(usize),
    /// The name and length of a dimension that the field lacks, such as the vertices of a cell.
    Other(String, u64),
}

/// Why an attribute or a variable of the input was not copied to the NetCDF output.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Reason {
    PerValue,
    Conflict,
    TooLarge,
    Unsupported,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
struct Omissions(#[serde(deserialize_with = "at_most::<_, _, OMISSIONS_MAX>")] Vec<(Reason, String)>);

impl Omissions {
    /// Records that an attribute or variable is left out of the NetCDF output, unless its name is already listed or the
    /// list is full.
    fn add(&mut self, reason: Reason, name: &str) {
        let name = excerpt(name);
        if self.0.len() < OMISSIONS_MAX && self.0.iter().all(|(_, known)| *known != name) {
            self.0.push((reason, name));
        }
    }
}

/// Returns the number of values, and the size of the largest one.
pub(super) fn extent(values: &AttributeValue) -> (u64, u64) {
    match values {
        AttributeValue::Numbers(_, numbers) => (numbers.len() as u64, 8),
        AttributeValue::UserDefined => (0, 0),
        AttributeValue::Text(text) => {
            // The text holds several strings, separated by NUL. Their width counts as at least 1.
            text.split('\0').fold((0, 1), |(count, width), string| (count + 1, width.max(string.len() as u64)))
        }
    }
}

fn bytes_of(values: &AttributeValue) -> u64 {
    let (count, width) = extent(values);
    count.saturating_mul(width)
}

/// Compares by encoding, so that NaN equals NaN.
fn is_same<T: Serialize>(ours: &T, theirs: &T) -> bool {
    encode(ours) == encode(theirs)
}

impl Attributes {
    pub fn get(&self, name: &str) -> Option<&AttributeValue> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value)
    }

    fn bytes(&self) -> u64 {
        self.0.iter().map(|(name, value)| name.len() as u64 + bytes_of(value)).sum()
    }

    /// Keeps only the attributes that have the same value in `other`. The rest are added to `omissions`, as
    /// `owner:name` like in `ncdump`.
    fn intersect(&mut self, other: &Attributes, owner: &str, omissions: &mut Omissions) {
        let names = self.0.iter().chain(&other.0).map(|(name, _)| name);
        let conflicts: Vec<String> =
            names.filter(|name| !is_same(&self.get(name), &other.get(name))).cloned().collect();
        self.0.retain(|(name, _)| !conflicts.contains(name));
        for name in conflicts {
            omissions.add(Reason::Conflict, &format!("{owner}:{name}"));
        }
    }
}

impl Companion {
    fn bytes(&self) -> u64 {
        self.attributes.bytes() + self.values.as_ref().map_or(0, bytes_of)
    }

    /// Whether the variable has at least one of the grid's axes.
    pub fn is_on_grid(&self) -> bool {
        self.axes.iter().any(|axis| matches!(axis, Axis::Grid(_)))
    }

    /// Whether this variable holds labels, such as station names, for an axis that has no numeric coordinate.
    fn identifies_points(&self, grid: &Grid) -> bool {
        let [Axis::Grid(axis)] = self.axes[..] else { return false };
        self.role == Role::Coordinate
            && matches!(self.values, Some(AttributeValue::Text(_)))
            && grid.coordinates().all(|coordinate| !coordinate.axes.contains(&axis))
    }

    /// Appends the values that the same variable has in a later file. Returns `false` if the two variables cannot be
    /// joined.
    fn append(&mut self, later: &Companion, is_same_grid: bool) -> bool {
        // If the later file lays out its grid differently, its values cannot be compared with ours. The outputs are on
        // the first file's grid, so keep that file's variable unchanged.
        if self.is_on_grid() && !is_same_grid {
            return true;
        }
        let agree = |name: &&str| is_same(&self.attributes.get(name), &later.attributes.get(name));
        if self.role != later.role || self.axes != later.axes || !read::ENCODING.iter().all(agree) {
            return false;
        }
        // A variable without a sample axis has nothing to append, and must be the same in both files.
        if self.axes.first() != Some(&Axis::Sample) {
            return is_same(&self.values, &later.values);
        }
        match (&mut self.values, &later.values) {
            (Some(AttributeValue::Text(ours)), Some(AttributeValue::Text(theirs))) => {
                ours.push('\0');
                ours.push_str(theirs);
            }
            (Some(AttributeValue::Numbers(our_kind, ours)), Some(AttributeValue::Numbers(their_kind, theirs)))
                if *our_kind == *their_kind =>
            {
                ours.extend(theirs);
            }
            _ => return false,
        }
        true
    }

    /// Returns whether the names and axes are valid, and the number of values matches the axes.
    fn is_consistent(&self, grid: &Grid, samples: u64) -> bool {
        // An invalid axis has no length, which makes the count `None`.
        let mut lengths = self.axes.iter().enumerate().map(|(position, axis)| match axis {
            Axis::Sample if position == 0 && !self.is_on_grid() => Some(samples),
            Axis::Grid(axis) => grid.axes.get(*axis).map(|(_, length)| *length),
            Axis::Other(name, length) if name.len() <= TEXT_BYTES_MAX && *length > 0 => Some(*length),
            _ => None,
        });
        let count = lengths.try_fold(1, |count: u64, length| count.checked_mul(length?));
        self.name.len() <= TEXT_BYTES_MAX && self.values.iter().all(|values| Some(extent(values).0) == count)
    }
}

impl Annotations {
    /// Returns the size of all values and attributes.
    pub fn bytes(&self) -> u64 {
        self.global.bytes() + self.field.bytes() + self.companions.iter().map(Companion::bytes).sum::<u64>()
    }

    /// Whether this metadata, which an untrusted agent has reported, is within the size limits and has the right number
    /// of values for each variable.
    pub fn is_consistent(&self, grid: &Grid, samples: u64) -> bool {
        self.bytes() <= BYTES_MAX
            && self.companions.iter().all(|companion| companion.is_consistent(grid, samples))
            && self.omissions.0.iter().all(|(_, name)| name.len() <= TEXT_BYTES_MAX)
    }

    /// Returns the name of a text coordinate that identifies the points of `grid`, and has other values in `other`.
    pub(super) fn differing_labels(&self, grid: &Grid, other: &Annotations) -> Option<&str> {
        for ours in &self.companions {
            if ours.identifies_points(grid)
                && let Some(theirs) = other.companions.iter().find(|theirs| theirs.name == ours.name)
                && theirs.values != ours.values
            {
                return Some(&ours.name);
            }
        }
        None
    }

    /// Merges in the metadata of later input files. `grid` is the grid of the first file, and `later_grid` must match
    /// it.
    ///
    /// # Errors
    /// `coordinate_differs` if the files label their points differently.
    pub fn append(&mut self, grid: &Grid, later: &Annotations, later_grid: &Grid) -> Result<(), SpecFault> {
        if let Some(labels) = self.differing_labels(grid, later) {
            let detail = format!("the file's point labels (`{labels}`) do not match those of earlier files");
            let fix = "give all files the same labels, in the same order";
            return Err(file_fault(FailureCode::CoordinateDiffers, detail, fix));
        }
        for (reason, name) in &later.omissions.0 {
            self.omissions.add(*reason, name);
        }
        let is_same_grid = grid == later_grid;
        // Join the companion variables by name. One that cannot be joined, or has values on only one side, is omitted.
        let mut unmatched = Vec::from_iter(&later.companions);
        for mut ours in core::mem::take(&mut self.companions) {
            let theirs = unmatched.iter().position(|theirs| theirs.name == ours.name).map(|at| unmatched.remove(at));
            match theirs {
                Some(theirs) if ours.append(theirs, is_same_grid) => {
                    ours.attributes.intersect(&theirs.attributes, &ours.name, &mut self.omissions);
                    self.keep(ours);
                }
                None if ours.values.is_none() => self.keep(ours),
                _ => self.omissions.add(Reason::Conflict, &ours.name),
            }
        }
        for theirs in unmatched.into_iter().filter(|theirs| theirs.values.is_some()) {
            self.omissions.add(Reason::Conflict, &theirs.name);
        }
        self.field.intersect(&later.field, "input", &mut self.omissions);
        self.global.intersect(&later.global, "", &mut self.omissions);
        Ok(())
    }

    /// Adds a variable to the metadata that is copied to the output. If it exceeds the limits, records it as omitted
    /// instead.
    fn keep(&mut self, companion: Companion) {
        if self.companions.len() < COMPANIONS_MAX && self.bytes() + companion.bytes() <= BYTES_MAX {
            self.companions.push(companion);
        } else {
            self.omissions.add(Reason::TooLarge, &companion.name);
        }
    }

    /// Returns warnings that name what the NetCDF output lacks.
    pub fn warnings(&self) -> Vec<String> {
        let reasons = [
            (Reason::PerValue, "variables over both time and space, which were not applied as a mask either"),
            (Reason::Conflict, "metadata that differs between the members"),
            (Reason::TooLarge, "metadata that exceeds the size limits"),
            (Reason::Unsupported, "metadata of an unsupported type or shape"),
        ];
        let more = if self.omissions.0.len() == OMISSIONS_MAX { ", and possibly more" } else { "" };
        let mut warnings = Vec::new();
        for (reason, what) in reasons {
            let omitted = self.omissions.0.iter().filter(|(omitted_for, _)| *omitted_for == reason);
            let names = Vec::from_iter(omitted.map(|(_, name)| format!("`{name}`"))).join(", ");
            if !names.is_empty() {
                warnings.push(format!("the NetCDF output omits {what}: {names}{more}"));
            }
        }
        warnings
    }
}
