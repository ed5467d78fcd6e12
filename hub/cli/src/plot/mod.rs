//! Draws results as SVG: histograms, loss curves, maps and matrices.

mod curve;
mod histogram;
mod map;
mod svg;

use forge_api::map::Map;
use serde_json::Value;

/// Why a result cannot be drawn.
#[derive(Debug, thiserror::Error)]
pub enum PlotError {
    #[error("results of kind `{0}` cannot be plotted")]
    Kind(String),
    #[error("the result has no `{output}`; submit the job with {hint}")]
    MissingOutput { output: &'static str, hint: &'static str },
    #[error("the array cannot be read: {0}")]
    Array(String),
}

/// The digest of the blob that is drawn; `None` if the result document alone is drawn.
pub fn blob_of(document: &Value) -> Option<&str> {
    let field = match document["kind"].as_str() {
        Some("climate_pca") => "eofs",
        Some("blas") => "C",
        _ => return None,
    };
    document[field]["digest"].as_str()
}

/// Draws a result. `array` is the blob named by [`blob_of`]; `map` says where the points of patterns lie.
///
/// # Errors
/// [`PlotError`].
pub fn draw(document: &Value, array: Option<&[u8]>, map: Option<&Map>) -> Result<String, PlotError> {
    match document["kind"].as_str() {
        Some("monte_carlo") => histogram::draw(document),
        Some("cat_model") => curve::draw(document),
        Some("climate_pca") => {
            let missing = PlotError::MissingOutput { output: "eofs", hint: "outputs=[\"eigenvalues\",\"eofs\"]" };
            let (array, map) = array.zip(map).ok_or(missing)?;
            map::patterns(document, array, map)
        }
        Some("blas") => map::matrix(array.ok_or_else(|| PlotError::Array("it is missing".into()))?),
        kind => Err(PlotError::Kind(kind.unwrap_or("?").to_string())),
    }
}

/// The value of a number with its bits, as result documents write it.
fn double(value: &Value) -> Option<f64> {
    value["value"].as_f64()
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_adapters::npy::{Dtype, Header};
    use serde_json::json;

    fn f(value: f64) -> Value {
        json!({"value": value, "bits": format!("0x{:016x}", value.to_bits())})
    }

    fn drawn(document: &Value) -> String {
        draw(document, None, None).expect("the result can be drawn")
    }

    fn npy(shape: &[u64], values: &[f64]) -> Vec<u8> {
        let mut array = Header::c_order(Dtype::F64, shape).encode();
        array.extend(values.iter().flat_map(|value| value.to_le_bytes()));
        array
    }

    #[test]
    fn a_histogram_has_one_bar_for_each_bin_and_names_samples_outside() {
        let document = json!({"kind": "monte_carlo", "samples": 10, "mean": f(1.5), "stderr": f(0.1),
            "hist": {"edges": [f(0.0), f(1.0), f(2.0), f(3.0)], "counts": [2, 5, 3], "under": 0, "over": 0, "nan": 0}});
        let svg = drawn(&document);
        assert_eq!(svg.matches("<rect class=\"bar\"").count(), 3);
        assert!(svg.starts_with("<svg") && svg.ends_with("</svg>\n") && !svg.contains("not a number"));
        let mut holes = document.clone();
        (holes["mean"], holes["hist"]["nan"]) = (json!({"value": null, "bits": "0x7ff8000000000000"}), json!(4));
        let svg = drawn(&holes);
        assert!(svg.contains("4 of 10 samples are not a number") && svg.contains(">0 of 10 samples outside"), "{svg}");
        let without = json!({"kind": "monte_carlo", "hist": null});
        assert!(matches!(draw(&without, None, None), Err(PlotError::MissingOutput { output: "hist", .. })));
    }

    #[test]
    fn a_loss_curve_rises_with_the_return_period() {
        let at = |period: u32, loss: f64| json!({"return_period": period, "loss": f(loss), "low": f(loss * 0.9), "high": f(loss * 1.1)});
        let document = json!({"kind": "cat_model", "aal": f(5.0), "total_value": f(100.0), "cells": 10,
            "oep": [at(10, 1.0), at(100, 7.0)], "aep": [at(10, 2.0), at(100, 9.0)]});
        let svg = drawn(&document);
        assert_eq!((svg.matches("<polyline").count(), svg.matches("<polygon").count()), (2, 1));
        assert!(svg.contains("95 % band"));
    }

    #[test]
    fn a_confidence_band_ends_where_a_bound_is_unknown() {
        let at =
            |period: u32, high: Value| json!({"return_period": period, "loss": f(5.0), "low": f(4.0), "high": high});
        let none = json!({"value": null, "bits": "0x7ff0000000000000"});
        let document = json!({"kind": "cat_model", "aal": f(5.0), "total_value": f(100.0), "cells": 10,
            "oep": [], "aep": [at(10, f(6.0)), at(20, f(6.0)), at(50, none.clone()), at(51, none)]});
        let svg = drawn(&document);
        let polygon = svg.lines().find(|line| line.starts_with("<polygon")).expect("a band");
        assert_eq!(polygon.matches(',').count(), 4, "two periods, two bounds each: {polygon}");
        assert!(svg.contains("no upper bound at 50, 51"), "{svg}");
        assert_eq!(svg.matches(">51</text>").count(), 0, "its label would touch that of 50");
    }

    #[test]
    fn patterns_are_drawn_as_maps_with_north_up() {
        let array = npy(&[2, 2, 3], &[1.0, -1.0, f64::NAN, 0.5, 0.0, 2.0, 1.0, 1.0, f64::NAN, 1.0, 1.0, 1.0]);
        let document = json!({"kind": "climate_pca", "eofs": {"digest": "blake3:00", "bytes": 1},
            "variance_fraction": [f(0.6), f(0.2)]});
        let grid = |latitudes: Value| Map::of(&json!({"shape": [2, 3], "latitudes": latitudes}));
        let rows = |degrees: [f64; 2]| json!({"axis": 0, "step": 1, "degrees": degrees});
        let map = |latitudes| draw(&document, Some(&array), grid(latitudes).as_ref()).expect("it has patterns");
        let south = map(rows([-10.0, 10.0]));
        assert_eq!(south.matches("<rect class=\"cell\"").count(), 12);
        assert!(south.contains("north is up") && south.contains("<rect class=\"scale\""));
        // The first row has one masked cell. It is drawn at the bottom if the first row is the south.
        let masked =
            |svg: &str| svg.lines().find(|line| line.contains("#ddd")).map(str::to_owned).expect("one is masked");
        let (top, bottom) = ("y=\"82.00\"", "y=\"182.00\"");
        assert!(masked(&south).contains(bottom), "{}", masked(&south));
        let north = map(rows([10.0, -10.0]));
        assert!(masked(&north).contains(top), "{}", masked(&north));
        assert!(map(Value::Null).contains("the latitudes are unknown"));
        assert!(draw(&document, Some(b"no array"), grid(Value::Null).as_ref()).is_err());
    }

    #[test]
    fn a_matrix_names_rows_and_columns_that_are_left_out() {
        let document = json!({"kind": "blas"});
        let whole = draw(&document, Some(&npy(&[2, 2], &[1.0, 2.0, 3.0, 4.0])), None).expect("it is drawn");
        assert!(whole.contains("2 × 2") && !whole.contains("drawn from"));
        let wide = npy(&[1, 400], &vec![1.0; 400]);
        let wide = draw(&document, Some(&wide), None).expect("it is drawn");
        assert!(wide.contains("drawn from every row and every 3rd column"), "{wide}");
        let batch = npy(&[8, 1, 2], &[1.0; 16]);
        let batch = draw(&document, Some(&batch), None).expect("it is drawn");
        assert!(batch.contains("8 of 1 × 2") && batch.contains("the first 6 of 8"));
        assert_eq!(batch.matches("<rect class=\"cell\"").count(), 12);
    }
}
