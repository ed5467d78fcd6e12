//! Number formatting for display.

use alloc::format;
use alloc::string::{String, ToString};

/// A value and its standard error, rounded to the same decimal place.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Estimate {
    pub value: String,
    pub error: String,
    /// The word that scales both numbers, with a leading space: ` million`, ` billion` or ` trillion`. Empty for small
    /// numbers.
    pub unit: &'static str,
}

impl core::fmt::Display for Estimate {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "{} ± {}{}", self.value, self.error, self.unit)
    }
}

/// Rounds to two significant digits of the error: `10.45062` and `0.00131` become `10.4506 ± 0.0013`.
pub fn estimate(value: f64, error: f64) -> Estimate {
    let (scale, unit) = unit_of(value);
    let value = value / scale;
    let error = error / scale;
    if !(error.is_finite() && error > 0.0) {
        return Estimate { value: rounded(value), error: "0".into(), unit };
    }
    Estimate { value: supported(value, error), error: supported(error, error), unit }
}

/// Rounds an estimate and the ends of its interval to two significant digits of the interval's half-width.
pub fn interval(value: f64, low: f64, high: f64) -> [String; 3] {
    let (scale, unit) = unit_of(if value == 0.0 { high } else { value });
    let half_width = (high - low) / 2.0 / scale;
    if !(half_width.is_finite() && half_width > 0.0) {
        return [value, low, high].map(large);
    }
    [value, low, high].map(|number| supported(number / scale, half_width) + unit)
}

/// Rounds a value at the second significant digit of its uncertainty, on either side of the decimal point.
pub fn supported(value: f64, uncertainty: f64) -> String {
    if !(1e-9..1e15).contains(&uncertainty) && !(1e-4..1e15).contains(&value.abs()) {
        let places = (exponent(value, 17) - exponent(uncertainty, 2) + 1).clamp(0, 15) as usize;
        return format!("{value:.places$e}");
    }
    let step: f64 = (1..exponent(uncertainty, 2)).map(|_| 10.0).product();
    let steps = format!("{:.0}", value / step).parse::<f64>().unwrap_or(f64::NAN);
    decimal(if step > 1.0 { steps * step } else { value }, places(uncertainty, 2))
}

/// Rounds to six significant digits, without trailing zeros.
pub fn rounded(value: f64) -> String {
    rounded_to(value, 6)
}

/// Rounds to `digits` significant digits, but never left of the decimal point, and drops trailing zeros.
pub fn rounded_to(value: f64, digits: i32) -> String {
    if value != 0.0 && !(1e-4..1e15).contains(&value.abs()) {
        // Very small and very large values get an exponent and four digits. Parsing and printing again drops trailing
        // zeros.
        let text = format!("{value:.3e}").parse().map(|short: f64| format!("{short:e}"));
        return text.unwrap_or_default();
    }
    let text = decimal(value, places(value, digits));
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.').into() } else { text }
}

/// Like [`rounded`], but with four digits and a word for large numbers: `543.8 million`.
pub fn large(value: f64) -> String {
    let (scale, unit) = unit_of(value);
    rounded_to(value / scale, if scale > 1.0 { 4 } else { 6 }) + unit
}

/// Formats a fraction as a percentage with one decimal: `71.3%`.
pub fn percent(fraction: f64) -> String {
    format!("{:.1}%", fraction * 100.0)
}

/// Formats an integer with thousands separators.
pub fn grouped(number: u64) -> String {
    with_commas(&number.to_string())
}

/// Formats a count with a regular plural: `1 shard`, `2,560 shards`.
pub fn counted(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", grouped(count), if count == 1 { "" } else { "s" })
}

/// Returns the smallest number of the form 1, 2 or 5 × 10ⁿ that is at least `value`, which must be positive.
pub fn round_step(value: f64) -> f64 {
    let exponent = exponent(value, 12);
    let steps = [1, 2, 5, 10].into_iter().filter_map(|factor| format!("{factor}e{exponent}").parse().ok());
    steps.into_iter().find(|step| *step >= value).unwrap_or(value)
}

/// Returns the divisor and the word with which to abbreviate a number, from ten million on.
fn unit_of(value: f64) -> (f64, &'static str) {
    match value.abs() {
        1e12..1e18 => (1e12, " trillion"),
        1e9..1e12 => (1e9, " billion"),
        1e7..1e9 => (1e6, " million"),
        _ => (1.0, ""),
    }
}

/// The decimal exponent after rounding to `digits` significant digits, which may carry: 0.0996 becomes 0.10.
fn exponent(value: f64, digits: i32) -> i32 {
    let text = format!("{value:.*e}", digits.max(1) as usize - 1);
    text.split_once('e').and_then(|(_, exponent)| exponent.parse().ok()).unwrap_or(0)
}

/// The number of decimal places that show `digits` significant digits.
fn places(value: f64, digits: i32) -> usize {
    (digits - 1 - exponent(value, digits)).clamp(0, 15) as usize
}

/// Formats a number with thousands separators and `places` decimals. A negative number that rounds to zero is shown
/// without a minus sign.
fn decimal(value: f64, places: usize) -> String {
    let text = format!("{:.places$}", value.abs());
    let (whole, fraction) = text.split_at(text.find('.').unwrap_or(text.len()));
    let is_zero = text.bytes().all(|byte| matches!(byte, b'0' | b'.'));
    let sign = if value < 0.0 && !is_zero { "−" } else { "" };
    format!("{sign}{}{fraction}", with_commas(whole))
}

/// Separates digits into groups of three, from the right.
fn with_commas(digits: &str) -> String {
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimates_keep_two_digits_of_the_error() {
        let shown = |value, error| estimate(value, error).to_string();
        assert_eq!(shown(10.450583572185565, 0.0013127), "10.4506 ± 0.0013");
        assert_eq!(shown(3.141552, 0.000164), "3.14155 ± 0.00016");
        assert_eq!(shown(-0.5, 0.0996), "−0.50 ± 0.10");
        assert_eq!(shown(12345.6, 1234.6), "12,300 ± 1,200");
        assert_eq!(shown(543_812_345.0, 2_100_000.0), "543.8 ± 2.1 million");
        assert_eq!(shown(4.5678e-19, 1.234e-21), "4.568e-19 ± 1.2e-21");
        assert_eq!(shown(4.0, 0.0), "4 ± 0");
    }

    #[test]
    fn intervals_keep_two_digits_of_their_half_width() {
        assert_eq!(interval(2.32638, 2.31899, 2.33371), ["2.3264", "2.3190", "2.3337"]);
        assert_eq!(interval(33_123_456.0, 9e6, 46e6), ["33 million", "9 million", "46 million"]);
        assert_eq!(interval(123_456.0, 110_111.0, 139_999.0), ["123,000", "110,000", "140,000"]);
        assert_eq!(interval(3.0, 3.0, 3.0), ["3", "3", "3"]);
    }

    #[test]
    fn numbers_keep_at_most_six_digits() {
        let values = [0.05, 100.0, 1234567.0, 0.1 + 0.2, 0.0, 1.50001e-9, f64::NAN, f64::INFINITY];
        assert_eq!(values.map(rounded), ["0.05", "100", "1,234,567", "0.3", "0", "1.5e-9", "NaN", "inf"]);
    }

    #[test]
    fn steps_are_round() {
        assert_eq!([0.013, 0.2, 3.5, 51.0].map(round_step), [0.02, 0.2, 5.0, 100.0]);
    }
}
