//! Arrays drawn as coloured cells: maps and matrices.

use super::svg::{Sheet, short};
use super::{PlotError, double};
use forge_api::array::Array;
use forge_api::map::Map;
use serde_json::Value;

/// Rows and columns that are drawn at most. Larger arrays are drawn from every nth row or column.
const CELLS_MAX: usize = 180;
/// Panels that are drawn at most.
const PANELS_MAX: usize = 6;
const PANEL: (f64, f64) = (340.0, 200.0);
/// Space around panels and titles.
const MARGIN: f64 = 16.0;
/// Height of the titles.
const TOP: f64 = 60.0;
/// Space above a panel for its name, and below it for its colour scale.
const ABOVE: f64 = 22.0;
const BELOW: f64 = 38.0;
/// Colours of a scale.
const STEPS: usize = 40;

/// Panels of one shape, each with a name.
struct Panels<'a> {
    values: &'a [f64],
    shape: (usize, usize),
    names: Vec<String>,
}

/// Draws each EOF as a map.
pub fn patterns(document: &Value, array: &[u8], map: &Map) -> Result<String, PlotError> {
    let array = Array::read(array).map_err(PlotError::Array)?;
    let modes = array.shape.first().copied().unwrap_or(0);
    let pictures: Option<Vec<Vec<f64>>> =
        (0..modes.min(PANELS_MAX)).map(|mode| map.pixels(&array.values, mode)).collect();
    let pictures = pictures.ok_or_else(|| PlotError::Array("it does not fit the job's grid".into()))?;
    let share = |mode: usize| double(&document["variance_fraction"][mode]).map(|f| format!(" · {:.1} %", f * 100.0));
    let name = |mode: usize| format!("mode {}{}", mode + 1, share(mode).unwrap_or_default());
    let panels = Panels { values: &pictures.concat(), shape: map.shape(), names: (0..modes).map(name).collect() };
    Ok(panels.draw("Patterns of variability (EOFs)", &["red: positive · blue: negative · grey: masked", &map.note()]))
}

/// Draws one or several matrices, the first row at the top.
pub fn matrix(array: &[u8]) -> Result<String, PlotError> {
    let array = Array::read(array).map_err(PlotError::Array)?;
    let (count, rows, columns) = match array.shape[..] {
        [rows] => (1, rows, 1),
        [rows, columns] => (1, rows, columns),
        [batch, rows, columns] => (batch, rows, columns),
        _ => return Err(PlotError::Array("it does not have one to three axes".into())),
    };
    let batched = array.shape.len() == 3;
    let name = |at: usize| if batched { format!("matrix {at} of the batch") } else { String::new() };
    let panels = Panels { values: &array.values, shape: (rows, columns), names: (0..count).map(name).collect() };
    let shape = if batched { format!("{count} of {rows} × {columns}") } else { format!("{rows} × {columns}") };
    let title = if batched { "Entries of the matrices" } else { "Entries of the matrix" };
    let subsampling = panels.subsampling_note();
    let notes = [&shape, "red: positive · blue: negative"].into_iter().chain(subsampling.as_deref());
    Ok(panels.draw(title, &notes.collect::<Vec<_>>()))
}

impl Panels<'_> {
    fn draw(&self, title: &str, notes: &[&str]) -> String {
        let shown = self.names.len().min(PANELS_MAX);
        let (across, down) = (shown.clamp(1, 2), shown.div_ceil(2).max(1));
        let mut notes: Vec<String> = notes.iter().map(|note| (*note).to_string()).collect();
        if self.names.len() > shown {
            notes.push(format!("the first {shown} of {}", self.names.len()));
        }
        // Each line has room for one note above each panel.
        let lines = notes.len().div_ceil(across);
        let top = TOP + (lines - 1) as f64 * 15.0;
        let width = across as f64 * (PANEL.0 + MARGIN) + MARGIN;
        let height = top + down as f64 * (ABOVE + PANEL.1 + BELOW);
        let (first, others) = notes.split_at(across.min(notes.len()));
        let mut sheet = Sheet::new((width, height), MARGIN, title, &first.join(" · "));
        for (line, notes) in others.chunks(across).enumerate() {
            sheet.text(MARGIN, 57.0 + line as f64 * 15.0, "start", "note", &notes.join(" · "));
        }
        let cells = self.shape.0 * self.shape.1;
        for (at, name) in self.names.iter().take(shown).enumerate() {
            let x = MARGIN + (at % 2) as f64 * (PANEL.0 + MARGIN);
            let y = top + (at / 2) as f64 * (ABOVE + PANEL.1 + BELOW) + ABOVE;
            sheet.text(x, y - 6.0, "start", "note", name);
            self.paint(&mut sheet, &self.values[at * cells..(at + 1) * cells], (x, y));
        }
        sheet.end()
    }

    /// Every how many rows and columns one is drawn.
    fn steps(&self) -> (usize, usize) {
        let step = |count: usize| count.div_ceil(CELLS_MAX).max(1);
        (step(self.shape.0), step(self.shape.1))
    }

    /// A note if not every cell is drawn.
    fn subsampling_note(&self) -> Option<String> {
        let nth = |step: usize, what: &str| match step {
            1 => format!("every {what}"),
            2 => format!("every 2nd {what}"),
            3 => format!("every 3rd {what}"),
            step => format!("every {step}th {what}"),
        };
        match self.steps() {
            (1, 1) => None,
            (rows, columns) => Some(format!("drawn from {} and {}", nth(rows, "row"), nth(columns, "column"))),
        }
    }

    fn paint(&self, sheet: &mut Sheet, field: &[f64], (x, y): (f64, f64)) {
        let max = field.iter().copied().filter(|v| v.is_finite()).map(f64::abs).fold(0.0, f64::max);
        let ((rows, columns), (skip_rows, skip_columns)) = (self.shape, self.steps());
        let (down, across) = (rows.div_ceil(skip_rows), columns.div_ceil(skip_columns));
        let (width, height) = (PANEL.0 / across as f64, PANEL.1 / down as f64);
        for row in 0..down {
            for column in 0..across {
                let value = field[row * skip_rows * columns + column * skip_columns];
                let place = (x + column as f64 * width, y + row as f64 * height);
                sheet.rect("cell", place, (width + 0.2, height + 0.2), &colour(value, max));
            }
        }
        scale(sheet, (x, y + PANEL.1 + 8.0), max);
    }
}

/// Draws the colour scale of a panel.
fn scale(sheet: &mut Sheet, (x, y): (f64, f64), max: f64) {
    let width = PANEL.0 / STEPS as f64;
    for step in 0..STEPS {
        let value = ((step as f64 + 0.5) / STEPS as f64 * 2.0 - 1.0) * max;
        sheet.rect("scale", (x + step as f64 * width, y), (width + 0.2, 6.0), &colour(value, max));
    }
    for (share, anchor) in [(0.0, "start"), (0.5, "middle"), (1.0, "end")] {
        sheet.text(x + share * PANEL.0, y + 18.0, anchor, "note", &short((share * 2.0 - 1.0) * max));
    }
}

/// White at zero, red above, blue below; masked cells are grey.
fn colour(value: f64, max: f64) -> String {
    if !value.is_finite() {
        return "#ddd".into();
    }
    let share = if max > 0.0 { (value / max).clamp(-1.0, 1.0) } else { 0.0 };
    let fade = |full: f64| (255.0 - (255.0 - full) * share.abs()).round() as u8;
    let (r, g, b) = if share >= 0.0 { (178.0, 24.0, 43.0) } else { (33.0, 102.0, 172.0) };
    format!("#{:02x}{:02x}{:02x}", fade(r), fade(g), fade(b))
}
