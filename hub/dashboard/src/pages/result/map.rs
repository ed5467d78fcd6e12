//! Patterns on a map, with coasts and degrees.

use crate::assets;
use forge_api::map::Map;
use maud::{Markup, html};

/// Units: pixels.
const HEIGHT_MAX: f64 = 560.0;

/// A map of the picture at `address`. Without coordinates, the picture alone.
pub fn show(map: &Map, address: &str, name: &str) -> Markup {
    // In tenths of a degree, as in `coast.svg`.
    let Some([west, bottom, east, top]) = map.edges().map(|edges| edges.map(|degrees| degrees * 10.0)) else {
        return html! {
            img class="sheet" src=(address) alt=(name);
        };
    };
    let (south, north) = (bottom.max(-900.0), top.min(900.0));
    let (width, height) = (east - west, north - south);
    let coast = format!("{}#coast", assets::path("coast.svg"));
    let font = width.max(height) / 40.0;
    // Maps that are higher than wide would need several screens.
    let shown_width = if height > width { format!("{:.0}", HEIGHT_MAX * width / height) } else { "100%".into() };
    // The coasts run from -180 to 180 degrees, a map may go beyond.
    let batches = [-3600.0, 0.0, 3600.0].into_iter().filter(|batch| west < batch + 1800.0 && east > batch - 1800.0);
    html! {
        svg class="map" width=(shown_width) viewBox=(format!("{west:.1} {:.1} {width:.1} {height:.1}", -north)) role="img" {
            title { (name) }
            image   href=(address) x=(format!("{west:.1}")) y=(format!("{:.1}", -top)) width=(format!("{width:.1}"))
                    height=(format!("{:.1}", top - bottom)) preserveAspectRatio="none" {}
            @for batch in batches { use href=(coast) x=(batch) {} }
            @for mark in marks(west, east) {
                line x1=(mark) x2=(mark) y1=(-north) y2=(-south) {}
                text x=(mark) y=(-south) dx=(font / 4.0) dy=(-font / 2.0) font-size=(font) { (longitude(mark / 10.0)) }
            }
            @for mark in marks(south, north) {
                line x1=(west) x2=(east) y1=(-mark) y2=(-mark) {}
                text x=(west) y=(-mark) dx=(font / 4.0) dy=(-font / 4.0) font-size=(font) { (latitude(mark / 10.0)) }
            }
        }
    }
}

/// Round degrees strictly between two edges, all in tenths.
fn marks(first: f64, last: f64) -> Vec<f64> {
    let step =
        [50.0, 100.0, 200.0, 300.0, 600.0].into_iter().find(|step| (last - first) / step <= 6.0).unwrap_or(600.0);
    let start = (first / step).floor() as i64 + 1;
    (start..(last / step).ceil() as i64).map(|n| n as f64 * step).collect()
}

fn latitude(degrees: f64) -> String {
    match degrees {
        0.0 => "0°".into(),
        south if south < 0.0 => format!("{}° S", -south),
        north => format!("{north}° N"),
    }
}

fn longitude(degrees: f64) -> String {
    match (degrees + 180.0).rem_euclid(360.0) - 180.0 {
        0.0 => "0°".into(),
        -180.0 => "180°".into(),
        west if west < 0.0 => format!("{}° W", -west),
        east => format!("{east}° E"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pacific_is_in_one_piece() {
        let names = [160.0, 180.0, 220.0, 360.0].map(longitude);
        assert_eq!(names, ["160° E", "180°", "140° W", "0°"]);
        assert_eq!(marks(1200.0, 2900.0), [1500.0, 1800.0, 2100.0, 2400.0, 2700.0]);
    }
}
