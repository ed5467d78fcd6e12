//! The columns of an array as line charts over its rows.
//!
//! A long series is downsampled: each point is the mean of several consecutive rows. A shaded band shows their minimum
//! and maximum, so that no peak is lost.

use crate::heatmap::{open, scan};
use forge_spec::results::format::{grouped, rounded};
use forge_spec::results::report::{Chart, Series, Table, TimeSeries};
use std::io::Read;

/// Maximum number of points in a line.
const POINTS_MAX: u64 = 300;
const X_LABEL: &str = "Sample";

/// The charts of a [`TimeSeries`] section.
#[derive(Clone, Debug)]
pub struct Lines {
    /// One chart for each column, labelled on its y axis. They share the x axis, which only the last one draws.
    pub charts: Vec<Chart>,
    /// The plotted points of all charts, as a table with one column per chart.
    pub table: Table,
    pub notes: Vec<String>,
}

/// The sum, minimum and maximum of one column over the consecutive rows that become one point of a chart.
#[derive(Clone, Copy)]
struct Bin {
    sum: f64,
    min: f64,
    max: f64,
}

impl Lines {
    /// Reads the `.npy` file that `series` refers to, in one pass and keeping only the points in memory.
    ///
    /// # Errors
    /// A message, if the file cannot be read, is malformed or is not a matrix with a column for each label.
    pub fn read(series: &TimeSeries, npy: impl Read) -> Result<Lines, String> {
        let TimeSeries { array, labels, .. } = series;
        let (header, mut data) = open(array, npy)?;
        let (rows, columns) = match header.shape[..] {
            [rows, columns] if !header.fortran && rows > 0 && columns >= labels.len().max(1) as u64 => {
                (rows, columns as usize)
            }
            _ => return Err(format!("array `{}` does not have the expected layout", array.name)),
        };

        // Each run of consecutive rows becomes one point, and is summarised in one bin for each labelled column.
        let rows_per_bin = rows.div_ceil(POINTS_MAX);
        let empty = Bin { sum: 0.0, min: f64::INFINITY, max: f64::NEG_INFINITY };
        let mut bins = vec![vec![empty; labels.len()]; rows.div_ceil(rows_per_bin) as usize];
        let scanned = scan(&mut data, &header, header.count(), |first, values| {
            for (index, &value) in (first..).zip(values) {
                let row = index / columns;
                let column = index % columns;
                // A column without a label has no bin.
                if let Some(bin) = bins[row / rows_per_bin as usize].get_mut(column) {
                    *bin = Bin { sum: bin.sum + value, min: bin.min.min(value), max: bin.max.max(value) };
                }
            }
        });
        scanned.map_err(|error| format!("failed to read array `{}`: {error}", array.name))?;

        let mut lines = vec![Series::default(); labels.len()];
        let mut table = Table { columns: [&[X_LABEL][..], &labels[..]].concat(), ..Table::default() };
        for (first, bins_by_column) in (0..rows).step_by(rows_per_bin as usize).zip(&bins) {
            let last = (first + rows_per_bin).min(rows) - 1;
            let mut cells =
                vec![if last == first { grouped(first) } else { format!("{}–{}", grouped(first), grouped(last)) }];
            for (line, bin) in lines.iter_mut().zip(bins_by_column) {
                let middle_row = (first + last) as f64 / 2.0;
                let mean = bin.sum / (last - first + 1) as f64;
                line.points.push([middle_row, mean]);
                if rows_per_bin > 1 {
                    line.band.push([middle_row, bin.min, bin.max]);
                }
                cells.push(rounded(mean));
            }
            table.rows.push(cells);
        }

        let chart = |(column, line): (usize, Series)| {
            let magnitudes =
                bins.iter().flat_map(|by_column| [by_column[column].min.abs(), by_column[column].max.abs()]);
            let largest = magnitudes.filter(|value| value.is_finite()).fold(0.0, f64::max);
            let limit = if largest > 0.0 { largest * 1.05 } else { 1.0 };
            Chart {
                // The charts are stacked, so only the lowest one labels the x axis.
                x_label: if column + 1 == labels.len() { X_LABEL.into() } else { String::new() },
                y_label: labels[column].into(),
                y_range: Some([-limit, limit]),
                series: vec![line],
                ..Chart::default()
            }
        };
        let mut notes = series.notes.clone();
        if rows_per_bin > 1 {
            notes.push(format!("Mean and range of every {} samples", grouped(rows_per_bin)));
        }
        Ok(Lines { charts: lines.into_iter().enumerate().map(chart).collect(), table, notes })
    }

    /// Returns each chart with its height in pixels. The chart that labels the x axis is taller, so that all plot areas
    /// are equally high.
    pub fn with_heights(&self) -> impl Iterator<Item = (&Chart, f64)> {
        self.charts.iter().map(|chart| (chart, if chart.x_label.is_empty() { 136.0 } else { 170.0 }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_adapters::npy::{Dtype, Header};
    use forge_spec::results::report::Report;

    /// Reads the first two columns.
    fn read(shape: &[u64], values: impl IntoIterator<Item = f64>) -> Result<Lines, String> {
        let mut npy = Header::c_order(Dtype::F64, shape).encode();
        npy.extend(values.into_iter().flat_map(f64::to_le_bytes));
        let file = (format!("blake3:{}", "ab".repeat(32)).parse().expect("a digest"), npy.len() as u64).into();
        let array = Report::default().file("pcs", "PCs", "npy", file);
        Lines::read(&TimeSeries { array, labels: vec!["PC 1", "PC 2"], notes: Vec::new() }, npy.as_slice())
    }

    #[test]
    fn short_series_is_drawn_point_by_point() {
        let lines = read(&[2, 3], [1.0, -20.0, 9.0, 3.0, 4.0, 9.0]).expect("a valid array");
        let second = &lines.charts[1];
        assert_eq!(second.series[0].points, [[0.0, -20.0], [1.0, 4.0]]);
        assert_eq!((second.y_range, second.series[0].band.len()), (Some([-21.0, 21.0]), 0));
        assert_eq!(lines.table.rows[1], ["1", "3", "4"]);
    }

    #[test]
    fn long_series_keeps_its_peaks() {
        let values = (0..30_001).flat_map(|row| [f64::from(row), if row == 20_000 { 101.0 } else { 0.0 }, 7.0]);
        let lines = read(&[30_001, 3], values).expect("a valid array");
        assert_eq!(lines.notes, ["Mean and range of every 101 samples"]);
        assert_eq!(lines.charts[0].series[0].points.last(), Some(&[29_998.5, 29_998.5]));
        let spiky = &lines.charts[1].series[0];
        assert_eq!((spiky.points[198], spiky.band[198]), ([20_048.0, 1.0], [20_048.0, 0.0, 101.0]));
    }

    #[test]
    fn array_with_too_few_columns_is_rejected() {
        assert!(read(&[2, 1], [1.0, 2.0]).is_err() && read(&[2], [1.0, 2.0]).is_err());
    }
}
