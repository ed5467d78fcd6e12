//! Reads the metadata of one input file that is to be copied to the NetCDF output. Only agents do this.
//!
//! Source: CF Conventions 1.11, sections 3.4, 3.5, 5, 6.1 and 7.

use super::{
    ATTRIBUTES_BYTES_MAX, ATTRIBUTES_MAX, Annotations, Attributes, Axis, BYTES_MAX, COMPANIONS_MAX, Companion,
    RANK_MAX, Reason, Role, bytes_of,
};
use crate::climate_pca::calendar::Times;
use crate::climate_pca::cf::{base_name, is_bounds, split_path, text};
use crate::climate_pca::means::bits_of;
use crate::climate_pca::netcdf::{AttributeValue, Variable};
use crate::climate_pca::source::{Dataset, Source};
use crate::number::Number;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_event::FailureCode;
use forge_spec::faults::{FileFault, excerpt};

/// The attributes that say what stored values mean. They no longer apply once the values are decoded.
pub(super) const ENCODING: [&str; 10] = [
    "units",
    "calendar",
    "scale_factor",
    "add_offset",
    "_FillValue",
    "_Unsigned",
    "missing_value",
    "valid_min",
    "valid_max",
    "valid_range",
];
/// Attributes that describe a file's layout. They are not copied, because the output has its own layout.
const LAYOUT: [&str; 5] = ["Conventions", "coordinates", "_Encoding", "_NCProperties", "_ChunkSizes"];
/// From this magnitude on, a double does not hold every integer.
const INEXACT_MIN: f64 = (1u64 << 53) as f64;

impl Annotations {
    /// Reads the attributes and related variables of the NetCDF variable that `source` describes, so that they can be
    /// copied to the output.
    ///
    /// # Errors
    /// If the blob cannot be read.
    pub fn read(file: &dyn Dataset, source: &Source) -> Result<Annotations, FileFault> {
        let header = file.header();
        let field = &header.variables[source.variable];
        let mut annotations = Annotations::default();
        let mut field_attributes = vec![("name".into(), AttributeValue::Text(base_name(field).into()))];
        field_attributes.extend(field.attributes.iter().cloned());
        // The last argument says whether the values are decoded, which makes attributes about their encoding stale.
        annotations.field = annotations.attributes("input", &field_attributes, true);
        annotations.global = annotations.attributes("", &header.attributes, false);
        let time = source.time_variable.map(|index| &header.variables[index]);
        let reader = Reader { file, source, field, time };
        for (index, (variable, role)) in reader.related().into_iter().enumerate() {
            let name = excerpt(base_name(variable));
            // The analysis already has the values of the time and grid coordinates, so only their attributes are kept.
            let is_analysed = role == Role::Time || reader.is_in_grid(variable);
            let contents = if index >= COMPANIONS_MAX {
                Err(Reason::TooLarge)
            } else if is_analysed {
                Ok((Vec::new(), None))
            } else {
                reader.contents(variable, role)?.map(|(axes, values)| (axes, Some(values)))
            };
            let companion = contents.map(|(axes, values)| {
                let attributes =
                    annotations.attributes(&name, &variable.attributes, is_analysed || role == Role::TimeBounds);
                Companion { name: name.clone(), role, axes, attributes, values }
            });
            match companion {
                Ok(companion) if companion.is_consistent(&source.grid, source.contents.samples) => {
                    annotations.keep(companion)
                }
                Ok(_) => annotations.omissions.add(Reason::Unsupported, &name),
                Err(reason) => annotations.omissions.add(reason, &name),
            }
        }
        Ok(annotations)
    }

    /// Returns the attributes to copy. `is_decoded` says whether the output has the variable's values in another form.
    fn attributes(&mut self, owner: &str, all: &[(String, AttributeValue)], is_decoded: bool) -> Attributes {
        let mut kept = Attributes::default();
        let mut kept_bytes = 0;
        for (name, value) in all {
            if *value == AttributeValue::UserDefined {
                self.omissions.add(Reason::Unsupported, &format!("{owner}:{name}"));
                continue;
            }
            let is_stale = is_decoded && (ENCODING.contains(&name.as_str()) || name == "actual_range");
            if is_stale || LAYOUT.contains(&name.as_str()) {
                continue;
            }
            let size = name.len() as u64 + bytes_of(value);
            if kept.0.len() == ATTRIBUTES_MAX || kept_bytes + size > ATTRIBUTES_BYTES_MAX {
                self.omissions.add(Reason::TooLarge, &format!("{owner}:{name}"));
            } else if let Some(value) = portable(value.clone()) {
                kept_bytes += size;
                kept.0.push((name.clone(), value));
            } else {
                self.omissions.add(Reason::Unsupported, &format!("{owner}:{name}"));
            }
        }
        kept
    }
}

/// Returns values whose NaNs have the same bits on every CPU, or `None` if an integer may have been rounded.
fn portable(mut values: AttributeValue) -> Option<AttributeValue> {
    if let AttributeValue::Numbers(kind, numbers) = &mut values {
        if matches!(kind, Number::BigI64 | Number::BigU64) && numbers.iter().any(|number| number.abs() >= INEXACT_MIN) {
            return None;
        }
        for number in numbers.iter_mut() {
            *number = f64::from_bits(bits_of(*number));
        }
    }
    Some(values)
}

/// Returns the names of the other variables that a variable lists in the given attributes, such as `coordinates` or
/// `bounds`.
fn references<'a>(variable: &'a Variable, attributes: &[&str]) -> BTreeSet<&'a str> {
    let words = attributes.iter().flat_map(|attribute| text(variable, attribute).split_whitespace());
    words.map(|word| word.trim_end_matches(':')).collect()
}

/// The axes and the values of a variable, or why they cannot be copied.
type Copied = Result<(Vec<Axis>, AttributeValue), Reason>;

struct Reader<'a> {
    file: &'a dyn Dataset,
    source: &'a Source,
    field: &'a Variable,
    time: Option<&'a Variable>,
}

impl<'a> Reader<'a> {
    fn is_in_grid(&self, variable: &Variable) -> bool {
        let name = excerpt(base_name(variable));
        self.source.grid.coordinates().any(|coordinate| coordinate.name == name)
    }

    /// Returns the variables that describe the field, starting with its coordinates.
    fn related(&self) -> Vec<(&'a Variable, Role)> {
        let header = self.file.header();
        let field = self.field;
        // A variable is visible if it is in the field's NetCDF group or in an enclosing one.
        let is_visible = |other: &&Variable| other.name != field.name && field.name.starts_with(split_path(other).0);
        let shares_axis = |other: &Variable| other.dimensions.iter().any(|at| field.dimensions.contains(at));
        let is_time = |other: &Variable| self.time.is_some_and(|time| time.name == other.name);
        let mut declared = references(field, &["coordinates"]);
        declared.extend(field.dimensions.iter().map(|at| header.dimensions[*at].name.as_str()));
        let (coordinates, others): (Vec<&Variable>, Vec<&Variable>) =
            header.variables.iter().filter(is_visible).partition(|other| {
                // A variable without a numeric type holds text.
                let is_label = other.kind.is_none() && shares_axis(other);
                is_label || is_time(other) || self.is_in_grid(other) || declared.contains(base_name(other))
            });

        let mut ancillary = references(field, &["ancillary_variables", "cell_measures", "grid_mapping"]);
        let mut related = Vec::new();
        for coordinate in coordinates {
            ancillary.extend(references(coordinate, &["bounds", "climatology", "formula_terms"]));
            related.push((coordinate, if is_time(coordinate) { Role::Time } else { Role::Coordinate }));
        }
        let time_bounds = self.time.map(|time| references(time, &["bounds", "climatology"])).unwrap_or_default();
        for other in others {
            let name = base_name(other);
            let is_flag = ["flag_values", "flag_masks"].iter().any(|attribute| other.attribute(attribute).is_some());
            let is_named_after_time = self.time.is_some_and(|time| other.name.starts_with(&time.name));
            if time_bounds.contains(name) || (is_bounds(name) && is_named_after_time) {
                related.push((other, Role::TimeBounds));
            } else if ancillary.contains(name) || (shares_axis(other) && (is_flag || is_bounds(name))) {
                related.push((other, Role::Ancillary));
            }
        }
        related
    }

    /// Returns what a dimension becomes in the output, or `None` for a dimension of the field that has length 1.
    fn axis(&self, dimension: usize) -> Option<Axis> {
        let name = excerpt(&self.file.header().dimensions[dimension].name);
        let length = self.file.header().dimensions[dimension].length;
        if !self.field.dimensions.contains(&dimension) {
            return Some(Axis::Other(name, length));
        }
        if self.source.axes.contains(dimension) {
            return Some(Axis::Sample);
        }
        match self.source.grid.axes.iter().position(|(own, _)| *own == name) {
            Some(axis) => Some(Axis::Grid(axis)),
            None if length > 1 => Some(Axis::Other(name, length)),
            None => None,
        }
    }

    /// Reads a variable's axes and values, or returns the reason why the output omits it.
    fn contents(&self, variable: &Variable, role: Role) -> Result<Copied, FileFault> {
        let mut axes = Vec::from_iter(variable.dimensions.iter().filter_map(|dimension| self.axis(*dimension)));
        // The dimensions of time and of the members become a single one.
        axes.dedup_by(|one, other| *one == Axis::Sample && *other == Axis::Sample);
        if axes.contains(&Axis::Sample) && axes.iter().any(|axis| matches!(axis, Axis::Grid(_))) {
            return Ok(Err(Reason::PerValue));
        }
        // A file without a sample axis holds one sample. Its bounds get that axis so that files can be joined along it.
        if role == Role::TimeBounds && self.source.axes.time.is_none() {
            axes.insert(0, Axis::Sample);
        }
        let count = self.file.header().shape(variable).into_iter().fold(1, u64::saturating_mul);
        if count > BYTES_MAX / 8 {
            return Ok(Err(Reason::TooLarge));
        }
        if count == 0 || variable.dimensions.len() > RANK_MAX || axes.len() > RANK_MAX {
            return Ok(Err(Reason::Unsupported));
        }
        let values = match variable.kind {
            Some(kind) => self.numbers(variable, kind, role),
            None => {
                // The last dimension of a character array is the length of its strings.
                let width = match axes.pop_if(|axis| matches!(axis, Axis::Other(..))) {
                    Some(Axis::Other(_, length)) => length as usize,
                    _ => 1,
                };
                self.file.read_text(variable, width).map(|text| Some(AttributeValue::Text(text)))
            }
        };
        match values {
            Ok(Some(values)) if self.source.axes.member.is_some() && axes.contains(&Axis::Sample) => {
                Ok(self.per_sample(variable, values).map(|values| (axes, values)))
            }
            Ok(values) => Ok(values.map(|values| (axes, values)).ok_or(Reason::Unsupported)),
            // The analysis does not need the variable, so a type that the library cannot read must not fail the job.
            Err(fault) if fault.code == FailureCode::NetcdfUnreadable => Ok(Err(Reason::Unsupported)),
            Err(fault) => Err(fault),
        }
    }

    /// Repeats the values of a variable so that there is one for each sample. In a file with an ensemble dimension, a
    /// sample is one time step of one ensemble member.
    fn per_sample(&self, variable: &Variable, values: AttributeValue) -> Result<AttributeValue, Reason> {
        let header = self.file.header();
        let samples = self.source.axes;
        let [members, steps] = samples.lengths(header, variable);
        let copies = self.source.contents.samples / (members * steps);
        if bytes_of(&values).saturating_mul(copies) > BYTES_MAX {
            return Err(Reason::TooLarge);
        }
        match values {
            AttributeValue::Numbers(kind, numbers) => {
                Ok(AttributeValue::Numbers(kind, samples.broadcast(header, variable, &numbers)))
            }
            AttributeValue::Text(text) => {
                let strings = Vec::from_iter(text.split('\0'));
                Ok(AttributeValue::Text(samples.broadcast(header, variable, &strings).join("\0")))
            }
            AttributeValue::UserDefined => Err(Reason::Unsupported),
        }
    }

    /// Reads a numeric variable in the units of the output, or returns `None` if it cannot be converted.
    fn numbers(&self, variable: &Variable, kind: Number, role: Role) -> Result<Option<AttributeValue>, FileFault> {
        let bytes = self.file.read(variable, &[])?;
        let mut numbers = vec![0.0; bytes.len() / kind.bytes() as usize];
        kind.decode(&bytes, &mut numbers);
        if role == Role::TimeBounds
            && let Some(time) = self.time
        {
            let units = variable.text("units").unwrap_or(text(time, "units"));
            let Some(times) = Times::decode(units, text(time, "calendar"), &numbers) else { return Ok(None) };
            let seconds = times.seconds.iter().map(|second| *second as f64).collect();
            return Ok(Some(AttributeValue::Numbers(Number::BigF64, seconds)));
        }
        // A variable of cell bounds without `units` inherits those of its coordinate. The output has latitudes and
        // longitudes in degrees, so bounds that inherit radians have to be converted too.
        let is_parent_in_radians = |parent: &Variable| {
            text(parent, "bounds") == base_name(variable)
                && text(parent, "units").starts_with("rad")
                && [&self.source.grid.latitude, &self.source.grid.longitude]
                    .into_iter()
                    .flatten()
                    .any(|coordinate| coordinate.name == base_name(parent))
        };
        if variable.text("units").is_none() && self.file.header().variables.iter().any(is_parent_in_radians) {
            for angle in numbers.iter_mut() {
                *angle = angle.to_degrees();
            }
        }
        Ok(portable(AttributeValue::Numbers(kind, numbers)))
    }
}
