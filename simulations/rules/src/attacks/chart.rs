//! Renders the wrong-result rates as an SVG chart.

use super::{Outcome, Row};
use std::fmt::Write;

const WIDTH: f64 = 760.0;
const LEFT: f64 = 320.0;
const RIGHT: f64 = 30.0;
const TOP: f64 = 76.0;
const ROW: f64 = 24.0;
/// Decades on the axis: from 10⁻⁶ to 10⁻².
const DECADES: (i32, i32) = (-6, -2);

fn position(share: f64) -> f64 {
    let first = f64::from(DECADES.0);
    let last = f64::from(DECADES.1);
    let at = (share.max(1e-9).log10().clamp(first, last) - first) / (last - first);
    LEFT + at * (WIDTH - LEFT - RIGHT)
}

/// Plots wrong-result rates under the hub's rules and under 10% duplication, on a log scale clamped at 10⁻⁶.
pub fn chart(rows: &[(&str, Row)]) -> String {
    let height = TOP + ROW * rows.len() as f64 + 34.0;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" width=\"{WIDTH}\" height=\"{height}\" \
         font-family=\"system-ui, sans-serif\" font-size=\"12\">\n<style>text{{fill:#445}}.title{{font-size:15px;font-weight:600;fill:#223}}\
         .grid{{stroke:#dde}}.gap{{stroke:#9ab;stroke-width:2}}.hub{{fill:#0f766e}}.twice{{fill:#fff;stroke:#c2410c;stroke-width:2}}</style>\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n\
         <text x=\"16\" y=\"24\" class=\"title\">Wrong-result rate in completed jobs</text>\n\
         <circle cx=\"22\" cy=\"46\" r=\"5\" class=\"hub\"/><text x=\"34\" y=\"50\">Forge Hub</text>\n\
         <circle cx=\"152\" cy=\"46\" r=\"5\" class=\"twice\"/><text x=\"164\" y=\"50\">10% duplication</text>\n"
    );
    for decade in DECADES.0..=DECADES.1 {
        let x = position(10f64.powi(decade));
        let end = height - 30.0;
        let label = format!("10<tspan dy=\"-4\" font-size=\"9\">{decade}</tspan>");
        let _ = writeln!(
            svg,
            "<line x1=\"{x:.1}\" x2=\"{x:.1}\" y1=\"{TOP}\" y2=\"{end}\" class=\"grid\"/>\
             <text x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{label}</text>",
            height - 12.0
        );
    }
    for (number, (what, row)) in rows.iter().enumerate() {
        let y = TOP + ROW * (number as f64 + 0.5);
        let [hub, twice] = [&row.hub, &row.duplication].map(|cell| position(cell.mean(Outcome::wrong_share)));
        let _ = writeln!(
            svg,
            "<text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\">{what}, {}%</text>\
             <line x1=\"{hub:.1}\" x2=\"{twice:.1}\" y1=\"{y}\" y2=\"{y}\" class=\"gap\"/>\
             <circle cx=\"{twice:.1}\" cy=\"{y}\" r=\"5\" class=\"twice\"/><circle cx=\"{hub:.1}\" cy=\"{y}\" r=\"5\" class=\"hub\"/>",
            LEFT - 14.0,
            y + 4.0,
            row.percent
        );
    }
    svg + "</svg>\n"
}
