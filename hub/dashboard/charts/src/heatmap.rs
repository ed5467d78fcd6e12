//! Arrays drawn as images: red for positive values, blue for negative ones and grey for NaN or infinity.
//!
//! Opacity encodes magnitude, so the same image works on a light or a dark background.

use crate::px;
use forge_adapters::npy::Header;
use forge_spec::results::format::{rounded, rounded_to};
use forge_spec::results::report::{Heatmaps, OutputFile, non_finite_warnings};
use maud::{Html, html};
use std::io::{Chain, Cursor, Read};

const POSITIVE: [u8; 3] = [214, 69, 65];
const NEGATIVE: [u8; 3] = [42, 121, 196];
const MISSING: [u8; 4] = [128, 128, 128, 80];
/// Number of swatches in a colour bar.
const SWATCHES: u32 = 21;
/// Space above an image for its label, and below it for its colour bar, in pixels.
const ABOVE: f64 = 20.0;
const BELOW: f64 = 34.0;
/// Number of elements read at a time.
const BLOCK_LEN: u64 = 1 << 15;

/// The images of a result's [`Heatmaps`] section, with notes and warnings about the array's values, such as their range
/// and any NaNs.
#[derive(Clone, Debug)]
pub struct Panels {
    pub panels: Vec<Panel>,
    /// The section's own notes, followed by the range of the values or the meaning of grey.
    pub notes: Vec<String>,
    pub warnings: Vec<String>,
}

/// One slice of an array, resampled to pixels.
#[derive(Clone, Debug)]
pub struct Panel {
    label: String,
    /// The value of each pixel, row by row from the top.
    pixels: Vec<f64>,
    columns: usize,
    /// The largest finite magnitude in the slice, which gets full opacity.
    limit: f64,
    pub(crate) bounds: Option<[f64; 4]>,
    /// Width in pixels, including the label and the colour bar.
    pub(crate) width: f64,
}

impl Panels {
    /// Reads the `.npy` file that `heatmaps` refers to, in one pass and keeping only the pixels in memory.
    ///
    /// # Errors
    /// A message, if the file cannot be read, is malformed or does not match the raster.
    pub fn read(heatmaps: &Heatmaps, npy: impl Read) -> Result<Panels, String> {
        let Heatmaps { array, raster, labels, is_masked, .. } = heatmaps;
        let unreadable = |error: std::io::Error| format!("failed to read array `{}`: {error}", array.name);
        let (header, mut data) = open(array, npy)?;

        // Pair each pixel's index with that of the array element that it shows, as `(element, pixel)`. Sorting by
        // element lets one pass over the file fill all pixels.
        let elements = raster.rows.iter().flat_map(|row| raster.columns.iter().map(move |column| row + column));
        let mut element_pixels: Vec<(usize, usize)> = elements.zip(0..).collect();
        element_pixels.sort_unstable();
        let drawn_len = (labels.len() * raster.slice_len) as u64;
        let is_within_slice = element_pixels.last().is_some_and(|(element, _)| *element < raster.slice_len);
        if header.fortran || !is_within_slice || header.count() < drawn_len {
            return Err(format!("array `{}` does not have the expected layout", array.name));
        }

        let mut panels = Vec::new();
        let mut statistics = Statistics::default();
        for label in labels {
            let mut pixels = vec![0.0; element_pixels.len()];
            // The largest finite magnitude in the slice, which sets both ends of the colour scale.
            let mut limit = 0.0f64;
            let mut unfilled = element_pixels.iter().peekable();
            let scanned = scan(&mut data, &header, raster.slice_len as u64, |block_start, values| {
                statistics.add(values);
                limit = values.iter().filter(|value| value.is_finite()).fold(limit, |max, value| value.abs().max(max));
                while let Some((element, pixel)) =
                    unfilled.next_if(|(element, _)| *element < block_start + values.len())
                {
                    pixels[*pixel] = values[element - block_start];
                }
            });
            scanned.map_err(unreadable)?;
            let columns = raster.columns.len();
            let width = if labels.len() == 1 { 480.0 } else { 400.0 };
            panels.push(Panel { label: label.clone(), pixels, columns, limit, bounds: raster.bounds, width });
        }
        // The slices that are not drawn still count towards the statistics.
        scan(&mut data, &header, header.count() - drawn_len, |_, values| statistics.add(values)).map_err(unreadable)?;

        let Statistics { range, nan_count, infinite_count } = statistics;
        let mut notes = heatmaps.notes.clone();
        let mut warnings = Vec::new();
        if *is_masked {
            if nan_count > 0 {
                notes.push("Masked points are grey".into());
            }
        } else {
            let [min, max] = range.unwrap_or([f64::NAN; 2]).map(rounded);
            notes.push(format!("Values from {min} to {max}"));
            warnings.extend(non_finite_warnings("elements", nan_count, infinite_count));
        }
        Ok(Panels { panels, notes, warnings })
    }
}

/// A reader of an array's elements: first the bytes that were buffered while reading the header, then the rest of the
/// file.
type Elements<R> = Chain<Cursor<Vec<u8>>, R>;

/// Reads the header of a `.npy` file, and returns it with a reader of the elements.
pub(crate) fn open<R: Read>(array: &OutputFile, mut npy: R) -> Result<(Header, Elements<R>), String> {
    let mut start = Vec::new();
    let read = npy.by_ref().take(Header::SPAN_BYTES_MAX).read_to_end(&mut start);
    read.map_err(|error| format!("failed to read array `{}`: {error}", array.name))?;
    let header = Header::of_prefix(&start, array.file.bytes).map_err(|fault| fault.detail)?;
    // More than the header may have been read, so put those bytes back in front of the rest of the file.
    let data = Cursor::new(start.split_off(header.data_start as usize)).chain(npy);
    Ok((header, data))
}

/// Reads `count` elements in blocks, and calls `each` with the index of a block's first element and its values.
pub(crate) fn scan(
    data: &mut impl Read,
    header: &Header,
    count: u64,
    mut each: impl FnMut(usize, &[f64]),
) -> std::io::Result<()> {
    let mut bytes = Vec::new();
    let mut values = Vec::new();
    for first in (0..count).step_by(BLOCK_LEN as usize) {
        let length = BLOCK_LEN.min(count - first);
        bytes.resize((length * header.number.bytes()) as usize, 0);
        values.resize(length as usize, 0.0);
        data.read_exact(&mut bytes)?;
        header.number.decode(&bytes, &mut values);
        each(first as usize, &values);
    }
    Ok(())
}

#[derive(Default)]
struct Statistics {
    /// The minimum and maximum, ignoring NaN.
    range: Option<[f64; 2]>,
    nan_count: u64,
    infinite_count: u64,
}

impl Statistics {
    fn add(&mut self, values: &[f64]) {
        for &value in values {
            let [min, max] = self.range.unwrap_or([value; 2]);
            self.range = Some([min.min(value), max.max(value)]);
            if value.is_nan() {
                self.nan_count += 1;
            } else if value.is_infinite() {
                self.infinite_count += 1;
            }
        }
    }
}

impl Panel {
    /// Encodes the pixels as a PNG image.
    pub fn png(&self) -> Vec<u8> {
        // Avoid dividing by zero if all values are zero.
        let limit = self.limit.max(f64::MIN_POSITIVE);
        let rgba: Vec<u8> = self.pixels.iter().flat_map(|value| colour(value / limit)).collect();
        let mut out = Vec::new();
        let mut encoder = png::Encoder::new(&mut out, self.columns as u32, (self.pixels.len() / self.columns) as u32);
        encoder.set_color(png::ColorType::Rgba);
        let written = encoder.write_header().and_then(|mut writer| writer.write_image_data(&rgba));
        written.expect("a panel is a non-empty rectangle");
        out
    }

    /// Draws the panel as an `<svg class="heatmap">`. `image_url` must serve [`Panel::png`], and `coast_url` the
    /// document [`COASTLINES`](crate::COASTLINES).
    pub fn svg(&self, image_url: &str, coast_url: &str) -> Html {
        let (width, height) = self.image_size();
        let bar_top = ABOVE + height + 8.0;
        let bar_width = width.max(160.0);
        let swatch_width = bar_width / f64::from(SWATCHES);
        let view = format!("0 0 {} {}", self.width, px(self.height()));
        html! {
            svg class="heatmap" width=(self.width) height=(px(self.height())) viewBox=(view) role="img" {
                title { "Heatmap " (self.label) }
                text class="label" y="13" { (self.label) }
                svg y=(ABOVE) width=(px(width)) height=(px(height)) {
                    @match self.bounds {
                        Some(bounds) => (map(bounds, width, image_url, coast_url)),
                        None => image href=(image_url) width="100%" height="100%" preserveAspectRatio="none" {},
                    }
                    rect class="grid" width="100%" height="100%" {}
                }
                // The colour bar, whose swatches run from -1 to 1 on the colour scale, and then its three labels.
                @for swatch in 0..SWATCHES {
                    @let [red, green, blue, alpha] = colour(f64::from(2 * swatch) / f64::from(SWATCHES - 1) - 1.0);
                    rect x=(px(f64::from(swatch) * swatch_width)) y=(px(bar_top)) width=(px(swatch_width)) height="7"
                        fill=(format!("#{red:02x}{green:02x}{blue:02x}")) opacity=(format!("{:.2}", f64::from(alpha) / 255.0)) {}
                }
                @for (share, anchor) in [(0.0, "start"), (0.5, "middle"), (1.0, "end")] {
                    @let value = rounded_to((share * 2.0 - 1.0) * self.limit, 3);
                    text x=(px(share * bar_width)) y=(px(bar_top + 21.0)) text-anchor=(anchor) { (value) }
                }
            }
        }
    }

    pub(crate) fn height(&self) -> f64 {
        let (_, image_height) = self.image_size();
        ABOVE + image_height + BELOW
    }

    /// The largest size with the data's aspect ratio that fits a square of the panel's width.
    fn image_size(&self) -> (f64, f64) {
        let aspect = match self.bounds {
            Some([west, south, east, north]) => (east - west) / (north.min(90.0) - south.max(-90.0)),
            // This is columns divided by rows, limited to 8:1 either way so that a thin array stays visible.
            None => (self.columns.pow(2) as f64 / self.pixels.len() as f64).clamp(0.125, 8.0),
        };
        (self.width * aspect.min(1.0), self.width / aspect.max(1.0))
    }
}

/// The RGBA colour of a value in `-1..=1`.
fn colour(value: f64) -> [u8; 4] {
    let [red, green, blue] = if value < 0.0 { NEGATIVE } else { POSITIVE };
    if value.is_finite() { [red, green, blue, (value.abs() * 255.0).round() as u8] } else { MISSING }
}

/// Draws an image that covers `bounds` at `width` pixels, with coastlines and a graticule.
fn map([west, bottom, east, top]: [f64; 4], width: f64, image_url: &str, coast_url: &str) -> Html {
    // A grid cell that is centred on a pole extends beyond it, so the map is cropped to valid latitudes.
    let south = bottom.max(-90.0);
    let north = top.min(90.0);
    let scale = width / (east - west);
    let x = |longitude: f64| px((longitude - west) * scale);
    let y = |latitude: f64| px((north - latitude) * scale);
    // The coastlines span −180° to 180°, but a map may cover other longitudes, such as 0° to 360°. They are therefore
    // drawn once for each turn of the globe that the map overlaps.
    let coastline_centres =
        [-360.0, 0.0, 360.0].into_iter().filter(|centre| west < centre + 180.0 && east > centre - 180.0);
    html! {
        image href=(image_url) y=(y(top)) width="100%" height=(px((top - bottom) * scale)) preserveAspectRatio="none" {}
        @for centre in coastline_centres {
            // The coastlines' coordinates are tenths of a degree.
            @let transform = format!("translate({} {}) scale({:.4})", x(centre), y(0.0), scale / 10.0);
            use class="coast" href={ (coast_url) "#coast" } transform=(transform) stroke-width=(format!("{:.3}", 8.0 / scale)) {}
        }
        @for longitude in graticule(west, east) {
            line class="graticule" x1=(x(longitude)) x2=(x(longitude)) y2="100%" {}
            text class="degrees" x=(x(longitude)) y="100%" dx="3" dy="-4" font-size="10" {
                (degrees((longitude + 180.0).rem_euclid(360.0) - 180.0, "W", "E"))
            }
        }
        @for latitude in graticule(south, north) {
            line class="graticule" y1=(y(latitude)) y2=(y(latitude)) x2="100%" {}
            text class="degrees" x="3" y=(y(latitude)) dy="-3" font-size="10" { (degrees(latitude, "S", "N")) }
        }
    }
}

/// Returns round degrees between two edges, leaving out those too close to an edge to be labelled.
fn graticule(first: f64, last: f64) -> impl Iterator<Item = f64> {
    // Take the smallest step that gives at most six intervals.
    let step = [1.0, 2.0, 5.0, 10.0, 20.0, 30.0].into_iter().find(|step| (last - first) / step <= 6.0).unwrap_or(60.0);
    let margin = (last - first) * 0.08;
    let first_multiple = ((first + margin) / step).ceil() as i32;
    let last_multiple = ((last - margin) / step).floor() as i32;
    (first_multiple..=last_multiple).map(move |n| f64::from(n) * step)
}

/// Formats a latitude or longitude with the letter of its hemisphere. 0° and 180° have none.
fn degrees(value: f64, negative: &str, positive: &str) -> String {
    let hemisphere = if value % 180.0 == 0.0 {
        ""
    } else if value < 0.0 {
        negative
    } else {
        positive
    };
    format!("{}°{hemisphere}", value.abs())
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_adapters::npy::Dtype;
    use forge_spec::results::report::{Raster, Report};

    /// Reads one 2 × 2 slice with its last row on top.
    fn read(values: &[f64], bounds: Option<[f64; 4]>) -> Result<Panels, String> {
        read_slices(values, Raster { slice_len: 4, rows: vec![2, 0], columns: vec![0, 1], bounds }, 1)
    }

    fn read_slices(values: &[f64], raster: Raster, count: usize) -> Result<Panels, String> {
        let mut npy = Header::c_order(Dtype::F64, &[values.len() as u64]).encode();
        npy.extend(values.iter().flat_map(|value| value.to_le_bytes()));
        let file = (format!("blake3:{}", "ab".repeat(32)).parse().expect("a digest"), npy.len() as u64).into();
        let heatmaps = Heatmaps {
            array: Report::default().file("C", "Output", "npy", file),
            raster,
            labels: vec![String::new(); count],
            is_masked: false,
            notes: Vec::new(),
        };
        Panels::read(&heatmaps, npy.as_slice())
    }

    #[test]
    fn slices_that_span_several_blocks_are_sampled() {
        let values: Vec<f64> = (0..240_000).map(f64::from).collect();
        let raster = Raster { slice_len: 80_000, rows: vec![79_000, 0, 32_767], columns: vec![0, 1], bounds: None };
        let read = read_slices(&values, raster, 2).expect("a valid array");
        assert_eq!(read.panels[1].pixels, [159_000.0, 159_001.0, 80_000.0, 80_001.0, 112_767.0, 112_768.0]);
        assert_eq!((read.panels[0].limit, read.panels[1].limit), (79_999.0, 159_999.0));
        assert_eq!(read.notes, [format!("Values from 0 to {}", rounded(239_999.0))]);
    }

    #[test]
    fn pixels_follow_the_raster_and_encode_sign_and_magnitude() {
        let read = read(&[0.0, f64::NAN, -2.0, 1.0], None).expect("a valid array");
        let decoder = png::Decoder::new(Cursor::new(read.panels[0].png()));
        let mut pixels = [0; 16];
        decoder.read_info().and_then(|mut reader| reader.next_frame(&mut pixels)).expect("a valid PNG");
        assert_eq!(pixels.as_chunks().0, [[42, 121, 196, 255], [214, 69, 65, 128], [214, 69, 65, 0], MISSING]);
        assert_eq!((&*read.notes[0], &*read.warnings[0]), ("Values from −2 to 1", "NaN elements: 1"));
    }

    #[test]
    fn colour_bar_is_labelled_with_the_largest_magnitude() {
        let svg = read(&[0.0, 1.0, -2.5, 1.0], None).expect("a valid array").panels[0].svg("", "").into_string();
        assert!([">−2.5<", ">0<", ">2.5<", "#2a79c4", "#d64541"].iter().all(|part| svg.contains(part)), "{svg}");
    }

    #[test]
    fn a_short_array_is_rejected() {
        assert!(read(&[1.0; 3], None).is_err());
    }

    #[test]
    fn a_map_of_the_pacific_spans_the_date_line() {
        let read = read(&[1.0; 4], Some([120.0, -30.0, 290.0, 30.0])).expect("a valid array");
        let svg = read.panels[0].svg("image.png", "").into_string();
        assert_eq!(svg.matches("#coast").count(), 2);
        assert!([">150°E<", ">180°<", ">120°W<", ">0°<", ">20°S<"].iter().all(|label| svg.contains(label)), "{svg}");
    }
}
