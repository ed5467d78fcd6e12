//! Reads the members' headers, checks that they are consistent, and builds an [`Ensemble`].

use super::attributes::{Decoding, MISSING_MAX};
use super::blob_reader::HubBlobs;
use super::ensemble::{Ensemble, Member, ValueRules};
use super::netcdf::{HEADER_MEMORY_BYTES, Header, Variable};
use super::spec::{Center, Latitude, Mask, Spec};
use crate::faults::{Faults, FileFault, excerpt, nearest};
use crate::npy;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, SpecFault};

/// Maximum number of grid points, including masked ones.
pub const POINTS_MAX: u64 = 1 << 26;
/// Maximum number of samples across all members.
pub const SAMPLES_MAX: u64 = 1 << 32;
const SPACE_AXES_MAX: usize = 3;
/// A list of coordinates up to this length is read without reserving memory.
const SMALL_AXIS_MAX: u64 = 1 << 16;
/// Memory per coordinate: the latitudes and longitudes of the first member and of the current one, and their bytes.
const COORDINATE_BYTES: u64 = 5 * 8;
/// Tolerance for comparing coordinates and for latitudes beyond ±90, because some files store rounded values.
const ROUNDING_DEGREES: f64 = 1e-3;
/// CF units for latitude, matched case-insensitively.
const LATITUDE_UNITS: [&str; 6] = ["degrees_north", "degree_north", "degree_n", "degrees_n", "degreen", "degreesn"];

/// The latitude axis of a sample and its coordinates.
#[derive(Clone, PartialEq, Debug)]
pub struct Latitudes {
    pub axis: usize,
    /// Degrees north.
    pub values: Vec<f64>,
}

/// The result of reading all headers.
#[derive(Clone, PartialEq, Debug)]
pub struct Inputs {
    pub ensemble: Ensemble,
    /// `None` without weighting.
    pub latitudes: Option<Latitudes>,
    /// One message per ignored attribute.
    pub warnings: Vec<String>,
}

/// The parsed header of one member.
struct MemberHeader {
    member: Member,
    space: Vec<u64>,
    latitudes: Option<Latitudes>,
    /// Coordinates of the last axis in degrees east, if the file has them.
    longitudes: Option<Vec<f64>>,
    warnings: Vec<String>,
}

impl Inputs {
    /// Reads the headers of `members`, which are the spec's members or their conversions.
    ///
    /// # Errors
    /// Returns every error, each pointing at the spec field that refers to the blob.
    pub fn read(spec: &Spec, members: &[Digest], blobs: &dyn Blobs) -> Result<Inputs, Vec<SpecFault>> {
        let mut faults = Faults::default();
        // Only the first member's coordinates are kept, and a file that is named many times is read once.
        let mut first: Option<MemberHeader> = None;
        let mut files: BTreeMap<Digest, Option<Member>> = BTreeMap::new();
        let mut warnings: Vec<String> = Vec::new();
        for (i, blob) in members.iter().enumerate() {
            if files.contains_key(blob) {
                continue;
            }
            let pointer = format!("/spec/members/{i}");
            let read = match &spec.var {
                None => read_npy(blobs, blob, &pointer, &mut faults),
                Some(var) => read_netcdf(spec, blobs, blob, var, &pointer, &mut faults),
            };
            files.insert(*blob, read.as_ref().map(|read| read.member.clone()));
            let Some(mut read) = read else { continue };
            if let Some(first) = &first {
                check_same_grid(first, &read, &pointer, &mut faults);
            }
            for warning in core::mem::take(&mut read.warnings) {
                if spec.strict {
                    faults.add(
                        &*pointer,
                        "attribute-not-applied",
                        &*warning,
                        "fix or remove the attribute, or turn off `strict`",
                    );
                } else if !warnings.contains(&warning) {
                    warnings.push(warning);
                }
            }
            first.get_or_insert(read);
            let named = members.iter().filter_map(|blob| files.get(blob)?.as_ref());
            if named.map(|member| member.missing.len()).sum::<usize>() > MISSING_MAX {
                let detail = format!("the members declare more than {MISSING_MAX} fill and missing values in total");
                faults.add("/spec/members", "too-many-fill-values", detail, "use a single `_FillValue` per file");
                break;
            }
        }
        let Some(MemberHeader { space, mut latitudes, .. }) = first.filter(|_| faults.is_empty()) else {
            return Err(faults.into_vec());
        };
        if let Some(Latitude::Blob(blob)) = spec.lat {
            latitudes = read_latitudes(blobs, &blob, &space, latitudes.map(|l| l.axis), &mut faults);
        }
        if let Some(latitudes) = &latitudes {
            check_latitudes(latitudes, &mut faults);
        }
        let members = members.iter().filter_map(|blob| files[blob].clone()).collect();
        let ensemble = Ensemble { members, space, center_member: spec.center == Center::Member };
        check_counts(spec, &ensemble, &mut faults);
        faults.finish(Some(Inputs { ensemble, latitudes, warnings }))
    }
}

/// Returns a NetCDF variable's latitudes, or `None` if it has none or the file is unreadable.
pub fn latitudes_in(blobs: &dyn Blobs, blob: &Digest, variable: &str) -> Option<Latitudes> {
    let header = Header::read(blobs, blob).ok()?;
    let axes = space_dimensions(&header, header.variable(variable)?);
    let (axis, list) = axes.iter().enumerate().find_map(|(axis, of)| Some((axis, latitude_variable(&header, *of)?)))?;
    let count = header.dimensions[axes[axis]].length;
    let (list, _) = to_member(false, &header, list, blob, 1, count).ok()?;
    Some(Latitudes { axis, values: values(blobs, &list, count).ok()? })
}

/// Like [`latitudes_in`], for the longitude axis and its coordinates in degrees east.
pub fn longitudes_in(blobs: &dyn Blobs, blob: &Digest, variable: &str) -> Option<(usize, Vec<f64>)> {
    let header = Header::read(blobs, blob).ok()?;
    let axes = space_dimensions(&header, header.variable(variable)?);
    axes.into_iter().enumerate().find_map(|(axis, of)| Some((axis, longitudes_of(blobs, blob, &header, of)?)))
}

/// Returns the spatial dimensions: all but the first, after dropping singleton dimensions.
fn space_dimensions(header: &Header, variable: &Variable) -> Vec<usize> {
    let all = variable.dimensions.iter().copied().zip(header.shape(variable));
    let kept = all.filter(|(dimension, length)| *length != 1 || header.dimensions[*dimension].record);
    kept.skip(1).map(|(dimension, _)| dimension).collect()
}

fn longitudes_of(blobs: &dyn Blobs, blob: &Digest, header: &Header, dimension: usize) -> Option<Vec<f64>> {
    let is_named = |name: &str| ["lon", "longitude"].iter().any(|known| known.eq_ignore_ascii_case(name));
    let is_longitude = |v: &&Variable| {
        let is_unit = |units: &str| units.to_ascii_lowercase().starts_with("degrees_e");
        v.dimensions == [dimension] && v.kind.is_some() && (is_named(&v.name) || v.text("units").is_some_and(is_unit))
    };
    let list = header.variables.iter().find(is_longitude)?;
    let count = header.dimensions[dimension].length;
    let (list, _) = to_member(false, header, list, blob, 1, count).ok()?;
    values(blobs, &list, count).ok()
}

/// Checks the sample and grid point counts against the limits and the spec.
fn check_counts(spec: &Spec, ensemble: &Ensemble, faults: &mut Faults) {
    let (n, p) = (ensemble.samples(), ensemble.points());
    if p > POINTS_MAX || n > SAMPLES_MAX {
        let detail = format!("got {n} samples and {p} grid points; the limits are {SAMPLES_MAX} and {POINTS_MAX}");
        faults.add("/spec/members", "too-large", detail, "use a coarser grid or a smaller region");
        return;
    }
    if n < 2 {
        let detail = format!("at least 2 samples are required, got {n}");
        faults.add("/spec/members", "too-few-samples", detail, "add samples or members");
        return;
    }
    if spec.divisor(n).is_none() {
        let detail = format!("{n} samples leave no degrees of freedom after centering with `ddof` {}", spec.ddof);
        faults.add("/spec/ddof", "out-of-range", detail, "lower `ddof`, or add samples");
    }
    check_modes(spec, n, p, faults);
}

/// Checks that the data can support the requested number of modes.
pub fn check_modes(spec: &Spec, samples: u64, points: u64, faults: &mut Faults) {
    let most = samples.saturating_sub(spec.means()).min(points);
    if spec.modes > most {
        let detail = format!(
            "{samples} samples and {points} grid points allow at most {most} modes after centering, but {} were requested",
            spec.modes
        );
        faults.add("/spec/modes", "out-of-range", detail, &format!("the nearest allowed value is {most}"));
    }
}

/// Checks that a member has the same shape and coordinates as the first one.
fn check_same_grid(first: &MemberHeader, read: &MemberHeader, pointer: &str, faults: &mut Faults) {
    if first.space != read.space {
        let detail = format!("grid shape {:?} does not match member 0's {:?}", read.space, first.space);
        faults.add(pointer, "shape-differs", detail, "regrid the members to a common grid");
    } else if !same_latitudes(first.latitudes.as_ref(), read.latitudes.as_ref()) {
        faults.add(
            pointer,
            "lat-differs",
            "the latitudes do not match member 0",
            "regrid the members to a common grid",
        );
    } else if !same_longitudes(first.longitudes.as_deref(), read.longitudes.as_deref()) {
        let fix = "use the same grid and longitude convention (0 to 360, or -180 to 180) for all members";
        faults.add(pointer, "lon-differs", "the longitudes do not match member 0", fix);
    }
}

/// Whether the longitudes match, or are unknown for either member.
fn same_longitudes(a: Option<&[f64]>, b: Option<&[f64]>) -> bool {
    a.zip(b).is_none_or(|(a, b)| are_near(a, b))
}

fn are_near(a: &[f64], b: &[f64]) -> bool {
    a.iter().zip(b).all(|(a, b)| (a - b).abs() <= ROUNDING_DEGREES)
}

fn same_latitudes(a: Option<&Latitudes>, b: Option<&Latitudes>) -> bool {
    match (a, b) {
        (Some(a), Some(b)) => a.axis == b.axis && are_near(&a.values, &b.values),
        (a, b) => a.is_none() && b.is_none(),
    }
}

fn read_npy(blobs: &dyn Blobs, blob: &Digest, pointer: &str, faults: &mut Faults) -> Option<MemberHeader> {
    let header = npy_header(blobs, blob, pointer, faults)?;
    if !(2..=3).contains(&header.shape.len()) || header.shape.contains(&0) {
        let detail = format!("expected shape (time, point) or (time, lat, lon), got {:?}", header.shape);
        faults.add(pointer, "wrong-rank", detail, "reshape the array so that samples are the first axis");
        return None;
    }
    let space = header.shape[1..].to_vec();
    let stride = space.iter().product::<u64>() * header.number.bytes();
    let member = array(blob, &header, header.shape[0], stride);
    // For `.npy` members, latitude is assumed to be the first spatial axis.
    Some(MemberHeader { member, space, latitudes: None, longitudes: None, warnings: Vec::new() })
}

fn array(blob: &Digest, header: &npy::Header, samples: u64, stride: u64) -> Member {
    Member {
        blob: *blob,
        samples,
        first: header.data_start,
        stride,
        number: header.number,
        packing: None,
        missing: Vec::new(),
        fill_is_missing: false,
        rules: ValueRules::default(),
    }
}

fn npy_header(blobs: &dyn Blobs, blob: &Digest, pointer: &str, faults: &mut Faults) -> Option<npy::Header> {
    npy::Header::of_blob(blobs, blob).map_err(|fault| faults.add_file(pointer, fault)).ok()
}

fn read_latitudes(
    blobs: &dyn Blobs,
    blob: &Digest,
    space: &[u64],
    axis: Option<usize>,
    faults: &mut Faults,
) -> Option<Latitudes> {
    let header = npy_header(blobs, blob, "/spec/lat", faults)?;
    let axis = axis.unwrap_or(0);
    if header.shape.len() != 1 {
        let detail = format!("expected a 1-D array of latitudes, got shape {:?}", header.shape);
        faults.add("/spec/lat", "wrong-rank", detail, "provide one latitude per grid row");
        return None;
    }
    if header.shape[0] != space[axis] {
        let detail = format!("got {} latitudes for a grid of shape {space:?}", header.shape[0]);
        faults.add("/spec/lat", "lat-length", detail, &format!("provide {} latitudes", space[axis]));
        return None;
    }
    match values(blobs, &array(blob, &header, 1, 0), header.shape[0]) {
        Ok(values) => Some(Latitudes { axis, values }),
        Err(fault) => {
            faults.add_file("/spec/lat", fault);
            None
        }
    }
}

/// Reads a one-dimensional variable.
fn values(blobs: &dyn Blobs, list: &Member, count: u64) -> Result<Vec<f64>, FileFault> {
    if count > SMALL_AXIS_MAX {
        blobs.reserve(HEADER_MEMORY_BYTES + COORDINATE_BYTES * count, super::memory::MEMBERS)?;
    }
    let mut values = vec![0.0; count as usize];
    list.read(&mut HubBlobs(blobs), 0, 0..count, &mut Vec::new(), &mut values)?;
    Ok(values)
}

fn check_latitudes(latitudes: &Latitudes, faults: &mut Faults) {
    if let Some(i) = latitudes.values.iter().position(|lat| lat.is_nan() || lat.abs() > 90.0 + ROUNDING_DEGREES) {
        let detail =
            format!("the latitude at index {i} is {:?}; it must be between -90 and 90 degrees", latitudes.values[i]);
        faults.add("/spec/lat", "lat-out-of-range", detail, "provide latitudes in degrees north");
    }
}

fn read_netcdf(
    spec: &Spec,
    blobs: &dyn Blobs,
    blob: &Digest,
    var: &str,
    pointer: &str,
    faults: &mut Faults,
) -> Option<MemberHeader> {
    let header = Header::read(blobs, blob).map_err(|fault| faults.add_file(pointer, fault)).ok()?;
    let Some(variable) = header.variable(var) else {
        let names: Vec<&str> = header.variables.iter().map(|v| v.name.as_str()).take(20).collect();
        let fix = match nearest(var, &names) {
            Some(near) => format!("did you mean `{near}`?"),
            None => format!("available variables: {}", shown_names(&names)),
        };
        let detail = format!("`{pointer}` has no variable `{}`", excerpt(var));
        faults.add("/spec/var", "unknown-variable", detail, &fix);
        return None;
    };
    read_variable(spec, blobs, blob, &header, variable).map_err(|fault| faults.add_file(pointer, fault)).ok()
}

fn shown_names(names: &[&str]) -> String {
    names.iter().map(|n| excerpt(n)).collect::<Vec<_>>().join(", ")
}

fn read_variable(
    spec: &Spec,
    blobs: &dyn Blobs,
    blob: &Digest,
    header: &Header,
    variable: &Variable,
) -> Result<MemberHeader, FileFault> {
    let shape = header.shape(variable);
    // Drop singleton dimensions, except for the record dimension, which counts samples.
    let kept: Vec<usize> =
        (0..shape.len()).filter(|i| shape[*i] != 1 || header.dimensions[variable.dimensions[*i]].record).collect();
    let wrong_rank = |what: &str| {
        let detail = format!("`{}` has shape {shape:?}: {what}", excerpt(&variable.name));
        FileFault::new(
            "wrong-rank",
            detail,
            "use a variable with dimensions (time, lat, lon) or (time, point); singleton dimensions are ignored",
        )
    };
    if !(2..=1 + SPACE_AXES_MAX).contains(&kept.len()) {
        return Err(wrong_rank("expected a sample dimension and 1 to 3 spatial dimensions"));
    }
    if shape.contains(&0) {
        return Err(wrong_rank("it is empty"));
    }
    let is_latitude = |i: usize| latitude_variable(header, variable.dimensions[i]).is_some();
    if is_latitude(kept[0]) {
        return Err(wrong_rank("the first dimension is latitude, but must be time"));
    }
    let is_time = |i: usize| is_time_axis(header, variable.dimensions[i]);
    if !is_time(kept[0]) && kept[1..].iter().any(|i| is_time(*i)) {
        let first = excerpt(&header.dimensions[variable.dimensions[kept[0]]].name);
        return Err(wrong_rank(&format!(
            "the first dimension is `{first}`, not time; move time first, and store each ensemble member in its own file"
        )));
    }
    let samples = shape[kept[0]];
    let points: u64 = shape[kept[0] + 1..].iter().product();
    let (member, warnings) = to_member(spec.mask == Mask::Fill, header, variable, blob, samples, points)?;
    let axis = (1..kept.len()).find(|k| is_latitude(kept[*k]));
    let latitudes = match (spec.lat, axis) {
        (None, _) => None,
        (Some(Latitude::FromFile), Some(k)) => {
            let index = variable.dimensions[kept[k]];
            let list = latitude_variable(header, index).expect("this is the latitude axis");
            let count = header.dimensions[index].length;
            let (list, _) = to_member(spec.mask == Mask::Fill, header, list, blob, 1, count)?;
            Some(Latitudes { axis: k - 1, values: values(blobs, &list, count)? })
        }
        (Some(Latitude::FromFile), None) => {
            let detail = format!("`{}` has no latitude coordinate", excerpt(&variable.name));
            let fix = "set `lat` to a `.npy` blob of latitudes, or set `weights` to `none`";
            return Err(FileFault::new("no-latitude", detail, fix));
        }
        // The values come from the blob. The file only identifies the axis, which defaults to the first spatial one.
        (Some(Latitude::Blob(_)), axis) => Some(Latitudes { axis: axis.map_or(0, |k| k - 1), values: Vec::new() }),
    };
    Ok(MemberHeader {
        member,
        space: kept[1..].iter().map(|i| shape[*i]).collect(),
        latitudes,
        longitudes: variable.dimensions.last().and_then(|last| longitudes_of(blobs, blob, header, *last)),
        warnings,
    })
}

/// Whether a dimension is time, judging by its name or by units such as `days since 1900-01-01`.
fn is_time_axis(header: &Header, dimension: usize) -> bool {
    let is_named =
        ["time", "t", "date"].iter().any(|name| name.eq_ignore_ascii_case(&header.dimensions[dimension].name));
    let counts_from = |v: &Variable| v.text("units").is_some_and(|units| units.contains(" since "));
    is_named || header.variables.iter().any(|v| v.dimensions == [dimension] && counts_from(v))
}

/// Finds a dimension's latitudes: its coordinate variable, or an auxiliary coordinate that looks like latitude.
fn latitude_variable(header: &Header, dimension: usize) -> Option<&Variable> {
    let name = header.dimensions[dimension].name.as_str();
    let lists = || header.variables.iter().filter(|v| v.dimensions == [dimension] && v.kind.is_some());
    let has_cf_metadata = |v: &&Variable| {
        let is_unit = |units: &str| LATITUDE_UNITS.iter().any(|known| known.eq_ignore_ascii_case(units));
        v.text("units").is_some_and(is_unit) || v.text("standard_name") == Some("latitude")
    };
    let named = |v: &&Variable| v.name.eq_ignore_ascii_case("lat") || v.name.eq_ignore_ascii_case("latitude");
    let own = lists().find(|v| v.name == name).filter(|v| has_cf_metadata(v) || named(v));
    own.or_else(|| lists().find(has_cf_metadata)).or_else(|| lists().find(named))
}

/// Describes a variable as a member, and returns any warnings about its attributes.
fn to_member(
    fill_is_missing: bool,
    header: &Header,
    variable: &Variable,
    blob: &Digest,
    samples: u64,
    points: u64,
) -> Result<(Member, Vec<String>), FileFault> {
    let Decoding { number, packing, missing, rules, warnings } = Decoding::of(variable)?;
    let stride = if header.has_records(variable) { header.record_bytes } else { points * number.bytes() };
    let member = Member {
        blob: *blob,
        samples,
        first: variable.begin,
        stride,
        number,
        packing,
        missing,
        fill_is_missing,
        rules,
    };
    Ok((member, warnings))
}
