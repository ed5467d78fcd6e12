//! Compares the `units` attributes of two files, and converts between the units that often differ among data sets.

use alloc::string::String;

/// Each row has a quantity, the scale and offset that convert to its base unit, and the spellings after [`normalized`].
const KNOWN: [(&str, f64, f64, &[&str]); 14] = [
    ("temperature", 1.0, 0.0, &["k", "kelvin", "kelvins", "degk", "degkelvin"]),
    ("temperature", 1.0, 273.15, &["c", "celsius", "degc", "degcelsius"]),
    ("temperature", 5.0 / 9.0, 273.15 - 160.0 / 9.0, &["f", "fahrenheit", "degf", "degfahrenheit"]),
    ("pressure", 1.0, 0.0, &["pa", "pascal", "pascals"]),
    ("pressure", 100.0, 0.0, &["hpa", "mb", "mbar", "millibar", "millibars"]),
    ("length", 1.0, 0.0, &["m", "meter", "meters", "metre", "metres", "gpm"]),
    ("length", 0.01, 0.0, &["cm", "centimeter", "centimeters"]),
    ("length", 0.001, 0.0, &["mm", "millimeter", "millimeters"]),
    ("speed", 1.0, 0.0, &["m/s", "ms-1"]),
    ("speed", 0.01, 0.0, &["cm/s", "cms-1", "centimeter/s"]),
    ("precipitation", 86_400.0, 0.0, &["kgm-2s-1", "kg/m2/s", "mm/s", "mms-1"]),
    ("precipitation", 1.0, 0.0, &["mm/day", "mm/d", "mmday-1", "mmd-1"]),
    ("fraction", 1.0, 0.0, &["1", "fraction", "(0-1)"]),
    ("fraction", 0.01, 0.0, &["%", "percent"]),
];

fn normalized(units: &str) -> String {
    let units = units.to_lowercase().replace([' ', '_', '*', '^', '.'], "");
    units.replace("degrees", "deg").replace("degree", "deg").replace('°', "deg")
}

/// Returns the scale and offset that convert values in `from` to `to`, or `None` if that is not known.
pub fn conversion(from: &str, to: &str) -> Option<(f64, f64)> {
    let from = normalized(from);
    let to = normalized(to);
    if from == to {
        return Some((1.0, 0.0));
    }
    let find = |units: &str| KNOWN.iter().find(|(.., spellings)| spellings.contains(&units));
    let (from_quantity, from_scale, from_offset, _) = find(&from)?;
    let (to_quantity, to_scale, to_offset, _) = find(&to)?;
    if from_quantity != to_quantity {
        return None;
    }
    Some((from_scale / to_scale, (from_offset - to_offset) / to_scale))
}
