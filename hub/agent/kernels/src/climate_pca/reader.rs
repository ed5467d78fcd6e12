//! Reads the values of some samples at some points from an input file, and no other bytes that it can avoid.
//!
//! A file may store its axes in any order and in any chunks. The position of a value is nevertheless a sum: its sample
//! gives one part of the chunk's index and of the offset within the chunk, and its point gives the other. So the reader
//! works out the [`Place`] of each sample and of each point once, and sorts both lists by their order in the file.
//!
//! One of the two varies fastest in the file, usually the points. Its places are joined into *spans* of adjacent bytes.
//! Each chunk is then visited once, and each span in it is decoded for each place of the other list.

use super::Netcdf;
use crate::host::{Host, Stop};
use crate::math::{Simd, vectorized};
use alloc::vec::Vec;
use alloc::{format, vec};
use core::ops::Range;
use forge_adapters::climate_pca::grid::PointOrder;
use forge_adapters::climate_pca::storage::{Axis, Chunk, Role, Storage};
use forge_event::{Digest, FailureCode};

/// The most values in a span, so that its decoded values stay in the L1 cache.
const SPAN_VALUES: usize = 2048;
/// A span may include gaps of up to this size, which are decoded in vain.
const SPAN_GAP_BYTES: u64 = 256;
/// Spans with gaps of up to this size between them are read together, up to [`WINDOW_BYTES`] at a time.
const READ_GAP_BYTES: u64 = 4 << 10;
const WINDOW_BYTES: u64 = 512 << 10;
/// The chunk index of a place that was never written. The sum of a few such indices is not that of any chunk either.
const UNWRITTEN: u64 = 1 << 56;
/// The ID of HDF5's filter that stores the first bytes of all values, then their second bytes, and so on.
const SHUFFLE: u16 = 2;

/// The type of a value in memory.
pub trait Value: Copy + Default + Into<f64> {
    /// Converts a value that this type represents exactly.
    fn of(value: f64) -> Self;
}

impl Value for f32 {
    #[inline(always)]
    fn of(value: f64) -> f32 {
        value as f32
    }
}

impl Value for f64 {
    #[inline(always)]
    fn of(value: f64) -> f64 {
        value
    }
}

/// What a sample or a point adds to the index of a value's chunk, and to its offset in that chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct Place {
    chunk: u64,
    offset: u64,
}

impl Place {
    fn plus(self, other: Place) -> Place {
        Place { chunk: self.chunk + other.chunk, offset: self.offset + other.offset }
    }

    /// Returns a function that gives the place of an index along the axis with this role.
    fn along(storage: &Storage, role: Role) -> impl Fn(u64) -> Place {
        let axis = storage.axis_of(role).map(|axis| {
            let chunk_counts = storage.axes[axis + 1..].iter().map(|inner| inner.length.div_ceil(inner.chunk_length));
            (storage.axes[axis], chunk_counts.product::<u64>())
        });
        move |index| match axis {
            None => Place::default(),
            Some((axis, _)) if index >= axis.written => Place { chunk: UNWRITTEN, offset: 0 },
            Some((axis, chunk_stride)) => Place {
                chunk: index / axis.chunk_length * chunk_stride,
                offset: index % axis.chunk_length * axis.stride_bytes,
            },
        }
    }
}

/// Samples or points that follow each other both in the file and in the block.
#[derive(Clone, Copy, Debug)]
struct Run {
    place: Place,
    /// The index of the first one in the block.
    target: usize,
    count: usize,
}

/// Adjacent values of a chunk that are decoded together.
#[derive(Clone, Debug)]
struct Span {
    place: Place,
    count: usize,
    runs: Range<usize>,
}

/// The places of a block's samples or points, in the order of the file.
#[derive(Debug, Default)]
struct Places {
    runs: Vec<Run>,
    spans: Vec<Span>,
}

impl Places {
    /// Sorts places. They are joined into longer runs and spans only if they are the `is_fastest` side.
    fn new(places: impl Iterator<Item = Place>, value_bytes: u64, is_fastest: bool) -> Places {
        let mut runs: Vec<Run> = Vec::new();
        for (target, place) in places.enumerate() {
            let end = |run: &Run| run.place.plus(Place { chunk: 0, offset: run.count as u64 * value_bytes });
            match runs.last_mut() {
                Some(run) if is_fastest && run.count < SPAN_VALUES && end(run) == place => run.count += 1,
                _ => runs.push(Run { place, target, count: 1 }),
            }
        }
        runs.sort_unstable_by_key(|run| run.place);
        let mut spans: Vec<Span> = Vec::new();
        for (index, run) in runs.iter().enumerate().filter(|_| is_fastest) {
            if let Some(span) = spans.last_mut().filter(|span| span.place.chunk == run.place.chunk) {
                let distance = run.place.offset - span.place.offset;
                let count = span.count.max((distance / value_bytes) as usize + run.count);
                let is_near = distance <= span.count as u64 * value_bytes + SPAN_GAP_BYTES;
                if is_near && distance.is_multiple_of(value_bytes) && count <= SPAN_VALUES {
                    *span = Span { place: span.place, count, runs: span.runs.start..index + 1 };
                    continue;
                }
            }
            spans.push(Span { place: run.place, count: run.count, runs: index..index + 1 });
        }
        Places { runs, spans }
    }
}

/// Reads the same points from one file after another.
pub struct FileReader<'a> {
    points: Range<u64>,
    /// What a fill value becomes: NaN, or infinity.
    marker: f64,
    netcdf: &'a dyn Netcdf,
    /// The places of the points in the last file, which serve for the next if it has the same axes and order.
    places: Option<(Vec<Axis>, &'a PointOrder, Places)>,
    /// A window of the file, or a chunk, and the space for undoing its filters.
    buffers: [Vec<u8>; 2],
}

impl<'a> FileReader<'a> {
    pub fn new(points: Range<u64>, marker: f64, netcdf: &'a dyn Netcdf) -> FileReader<'a> {
        FileReader { points, marker, netcdf, places: None, buffers: Default::default() }
    }

    /// Fills `out` with a row for each of some samples, which count from the start of the file.
    ///
    /// # Errors
    /// If the shard is cancelled, or the file cannot be read.
    pub fn read<T: Value>(
        &mut self,
        blob: &Digest,
        storage: &Storage,
        order: &'a PointOrder,
        samples: Range<u64>,
        out: &mut [T],
        host: &mut dyn Host,
    ) -> Result<(), Stop> {
        let value_bytes = storage.decoding.number.bytes();
        let is_long = |axis: &&Axis| axis.chunk_length > 1 && matches!(axis.role, Role::Time | Role::Space(_));
        let is_time_fastest = storage.axes.iter().rfind(is_long).is_some_and(|axis| axis.role == Role::Time);
        self.places.take_if(|(axes, known, _)| *axes != storage.axes || !core::ptr::eq(*known, order));
        let (.., points) = self.places.get_or_insert_with(|| {
            let places = point_places(storage, order, self.points.clone());
            (storage.axes.clone(), order, Places::new(places, value_bytes, !is_time_fastest))
        });
        let width = (self.points.end - self.points.start) as usize;
        let steps = storage.length_of(Role::Time);
        let [member, time, version] = [Role::Member, Role::Time, Role::Version].map(|role| Place::along(storage, role));
        let mut read_version = |index: u64, out: &mut [T]| {
            let places =
                samples.clone().map(|sample| member(sample / steps).plus(time(sample % steps)).plus(version(index)));
            let samples = Places::new(places, value_bytes, is_time_fastest);
            let (fast, slow, strides) =
                if is_time_fastest { (&samples, &*points, [width, 1]) } else { (&*points, &samples, [1, width]) };
            let mut target = Target {
                storage,
                marker: self.marker,
                simd: Simd::detect(),
                runs: &fast.runs,
                strides,
                out,
                decoded: [0.0; _],
            };
            let mut file = Source { blob, storage, netcdf: self.netcdf, buffers: &mut self.buffers, host };
            for lines in slow.runs.chunk_by(|one, other| one.place.chunk == other.place.chunk) {
                for spans in fast.spans.chunk_by(|one, other| one.place.chunk == other.place.chunk) {
                    file.read_chunk(lines, spans, &mut target)?;
                }
            }
            Ok::<(), Stop>(())
        };
        read_version(0, out)?;
        if storage.axis_of(Role::Version).is_some() {
            let mut preliminary = vec![T::default(); out.len()];
            read_version(1, &mut preliminary)?;
            for (value, other) in out.iter_mut().zip(preliminary) {
                *value = if (*value).into().is_finite() { *value } else { other };
            }
        }
        Ok(())
    }
}

/// Returns the places of some points, which are numbered in canonical order.
fn point_places(storage: &Storage, order: &PointOrder, points: Range<u64>) -> impl Iterator<Item = Place> {
    // An axis of length 1 that was never written makes every value a fill value.
    let is_unwritten = storage.axes.iter().any(|axis| axis.written == 0);
    let start = Place { chunk: if is_unwritten { UNWRITTEN } else { 0 }, offset: 0 };
    let axes = Vec::from_iter(
        order.0.iter().rev().map(|(axis, indices)| (Place::along(storage, Role::Space(*axis)), indices)),
    );
    points.map(move |mut point| {
        let mut place = start;
        for (along, indices) in &axes {
            let length = indices.len() as u64;
            place = place.plus(along(indices[(point % length) as usize].into()));
            point /= length;
        }
        place
    })
}

/// The block that is being filled.
struct Target<'a, T> {
    storage: &'a Storage,
    marker: f64,
    simd: Simd,
    runs: &'a [Run],
    /// The distance in `out` between the values of a run, and between lines.
    strides: [usize; 2],
    out: &'a mut [T],
    decoded: [f64; SPAN_VALUES],
}

impl<T: Value> Target<'_, T> {
    /// Decodes the `bytes` of a span in one line, and puts the values where they belong.
    fn put(&mut self, line: &Run, span: &Span, bytes: &[u8]) {
        let Target { storage, marker, simd, runs, strides: [stride, line_stride], out, decoded } = self;
        let value_bytes = storage.decoding.number.bytes();
        let out = &mut out[line.target * *line_stride..];
        vectorized!(simd, {
            storage.decoding.decode(bytes, *marker, &mut decoded[..span.count]);
            for run in &runs[span.runs.clone()] {
                let values =
                    &decoded[((run.place.offset - span.place.offset) >> value_bytes.ilog2()) as usize..][..run.count];
                if *stride == 1 {
                    for (to, value) in out[run.target..][..run.count].iter_mut().zip(values) {
                        *to = T::of(*value);
                    }
                } else {
                    for (index, value) in values.iter().enumerate() {
                        out[(run.target + index) * *stride] = T::of(*value);
                    }
                }
            }
        });
    }
}

/// The file that is being read.
struct Source<'a> {
    blob: &'a Digest,
    storage: &'a Storage,
    netcdf: &'a dyn Netcdf,
    buffers: &'a mut [Vec<u8>; 2],
    host: &'a mut dyn Host,
}

impl Source<'_> {
    /// Reads some spans in some lines, which are all in one chunk.
    fn read_chunk<T: Value>(&mut self, lines: &[Run], spans: &[Span], target: &mut Target<'_, T>) -> Result<(), Stop> {
        let storage = self.storage;
        let value_bytes = storage.decoding.number.bytes() as usize;
        let pieces = lines.iter().flat_map(|line| spans.iter().map(move |span| (line, span)));
        let index = lines[0].place.chunk + spans[0].place.chunk;
        let Some(chunk) = storage.chunks.get(index as usize).filter(|chunk| chunk.bytes > 0) else {
            self.host.progress(0, 1)?;
            let fill = storage.fill.repeat(spans.iter().map(|span| span.count).fold(0, usize::max));
            pieces.for_each(|(line, span)| target.put(line, span, &fill));
            return Ok(());
        };
        let range = |(line, span): (&Run, &Span)| {
            let start = line.place.offset + span.place.offset;
            start..start + (span.count * value_bytes) as u64
        };
        if !storage.filters.is_empty() {
            let is_shuffled = self.unfilter(chunk)?;
            let [bytes, unshuffled] = &mut *self.buffers;
            for (line, span) in pieces {
                let start = range((line, span)).start as usize;
                if is_shuffled {
                    unshuffled.resize(unshuffled.len().max(span.count * value_bytes), 0);
                    unshuffle(
                        target.simd,
                        bytes,
                        value_bytes,
                        start / value_bytes,
                        &mut unshuffled[..span.count * value_bytes],
                    );
                }
                target.put(line, span, if is_shuffled { unshuffled } else { &bytes[start..] });
            }
            return Ok(());
        }
        let mut window = 0..0;
        let mut pieces = pieces;
        while let Some((line, span)) = pieces.next() {
            let wanted = range((line, span));
            if wanted.start < window.start || wanted.end > window.end {
                window = wanted.clone();
                for next in pieces.clone().map(range) {
                    let is_near = (window.start..=window.end + READ_GAP_BYTES).contains(&next.start);
                    if !is_near || next.end - window.start > WINDOW_BYTES {
                        break;
                    }
                    window.end = window.end.max(next.end);
                }
                self.fetch(chunk.offset + window.start, window.end - window.start)?;
            }
            target.put(line, span, &self.buffers[0][(wanted.start - window.start) as usize..]);
        }
        Ok(())
    }

    /// Reads some bytes of the file into the first buffer.
    fn fetch(&mut self, first: u64, count: u64) -> Result<(), Stop> {
        self.host.progress(0, 1)?;
        let buffer = &mut self.buffers[0];
        buffer.resize(count as usize, 0);
        if self.storage.inline.is_empty() {
            return self.host.read(self.blob, first, buffer);
        }
        buffer.copy_from_slice(&self.storage.inline[first as usize..][..count as usize]);
        Ok(())
    }

    /// Reads a chunk into the first buffer and undoes its filters. Returns whether it is still shuffled, which is undone
    /// only for the values that are wanted.
    fn unfilter(&mut self, chunk: &Chunk) -> Result<bool, Stop> {
        self.fetch(chunk.offset, chunk.bytes)?;
        let chunk_bytes = self.storage.chunk_bytes() as usize;
        let value_bytes = self.storage.decoding.number.bytes() as usize;
        let applied =
            self.storage.filters.iter().enumerate().filter(|(index, _)| chunk.skipped_filters >> index & 1 == 0);
        let mut filters = Vec::from_iter(applied.map(|(_, filter)| filter).rev());
        let is_shuffled = filters.pop_if(|filter| filter.id == SHUFFLE).is_some();
        for filter in filters {
            let [bytes, undone] = &mut *self.buffers;
            // What an earlier filter has produced may be a little larger than the chunk, as with a checksum.
            self.netcdf.unfilter(filter, bytes, value_bytes, chunk_bytes + chunk_bytes / 16 + 4096, undone)?;
            self.buffers.swap(0, 1);
        }
        let found = self.buffers[0].len();
        if found != chunk_bytes {
            let detail = format!("a chunk has {found} bytes instead of {chunk_bytes}; the NetCDF file is corrupt");
            return Err(Stop::failed(FailureCode::NetcdfUnreadable, detail));
        }
        Ok(is_shuffled && value_bytes > 1)
    }
}

/// Fills `out` with the values of a shuffled chunk from index `first` on.
fn unshuffle(simd: Simd, chunk: &[u8], value_bytes: usize, first: usize, out: &mut [u8]) {
    #[inline(always)]
    fn gather<const BYTES: usize>(chunk: &[u8], first: usize, out: &mut [u8]) {
        let values = out.as_chunks_mut::<BYTES>().0;
        let mut planes = [chunk; BYTES];
        for (index, plane) in planes.iter_mut().enumerate() {
            *plane = &chunk[index * (chunk.len() / BYTES) + first..][..values.len()];
        }
        for (index, value) in values.iter_mut().enumerate() {
            for (byte, plane) in value.iter_mut().zip(&planes) {
                *byte = plane[index];
            }
        }
    }
    vectorized!(
        simd,
        match value_bytes {
            2 => gather::<2>(chunk, first, out),
            4 => gather::<4>(chunk, first, out),
            _ => gather::<8>(chunk, first, out),
        }
    );
}
