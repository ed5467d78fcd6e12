//! Field descriptions for `cat_model` specs.

use super::DOUBTS;
use super::rates::RATE_MAX;
use super::spec::{
    CURVES_MAX, GROUP_COLUMNS_MAX, MEMBERS_MAX, PERIOD_MAX, PERIODS_MAX, TABLE_MAX, WIND_NAMES, YEARS_MAX,
};
use super::tracks::TRACKS_MAX;
use crate::waivers;
use alloc::boxed::Box;
use alloc::vec;
use core::f64::consts::PI;
use forge_spec::fields::{Entries, Kind, Type, between, list, optional, required, with_default};
use serde_json::json;

/// Describes the fields of this kind's spec, for validation and documentation.
pub fn describe() -> Kind {
    let blob = "blake3:6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85";
    // Defaults match CLIMADA's `calc_perturbed_trajectories`.
    let perturb = vec![
        with_default("max_shift_ini", between(0.0, 10.0), 0.75, "Maximum shift of the initial position.").unit("°"),
        with_default("max_dspeed_rel", between(0.0, 1.0), 0.3, "Maximum relative change in translation speed."),
        with_default("max_ddirection", between(0.0, 3.15), PI / 360.0, "Maximum rate of change in heading.")
            .unit("rad/h"),
        with_default(
            "autocorr_dspeed",
            between(0.0, 1.0),
            0.85,
            "Autocorrelation of the speed perturbation at a lag of one hour.",
        ),
        with_default(
            "autocorr_ddirection",
            between(0.0, 1.0),
            0.5,
            "Autocorrelation of the heading perturbation at a lag of one hour.",
        ),
    ];
    let analytic = vec![
        with_default(
            "kind",
            Type::Enum(&["analytic"]),
            "analytic",
            "Selects the sigmoidal damage function of Emanuel (2011). This is the default unless `v` or `mdr` is \
             given.",
        ),
        with_default("v_threshold", between(0.0, 200.0), 25.7, "Wind speed below which there is no damage.")
            .unit("m/s"),
        with_default(
            "v_half",
            Type::Number { min: 0.0, max: 500.0, above: true },
            74.7,
            "Wind speed at which the damage ratio is 50%.",
        )
        .unit("m/s"),
    ];
    let table = vec![
        with_default(
            "kind",
            Type::Enum(&["table"]),
            "table",
            "Selects a piecewise linear curve that is constant beyond its end points. This is the default if `v` or \
             `mdr` is given.",
        ),
        required("v", list(between(0.0, 1000.0), 1..=TABLE_MAX), "1-minute sustained wind speeds, in ascending order.")
            .unit("m/s"),
        required("mdr", list(between(0.0, 1.0), 1..=TABLE_MAX), "Mean damage ratio at each wind speed."),
    ];
    let columns = Entries { key: Type::String, value: Type::String, count_max: 16, nullable: false };
    let curve = Type::AnyOf(vec![Type::Object(analytic), Type::Object(table)]);
    let curves = Entries { key: Type::String, value: curve.clone(), count_max: CURVES_MAX, nullable: false };
    Kind {
        name: "cat_model",
        summary: "Tropical cyclone catastrophe model. Computes an event loss table (ELT), the average annual loss (AAL), and OEP and AEP curves.",
        fields: vec![
            required("tracks", Type::Blob, "Storm track file."),
            with_default(
                "tracks_format",
                Type::Enum(&["auto", "csv", "hurdat2", "ibtracs", "storm"]),
                "auto",
                "Track file format: IBTrACS, HURDAT2, STORM, or CSV with the columns `track,node,dt_h,lat,lon,vmax_kn,pcen_mb,penv_mb,rmax_nm`. `auto` detects it from the first row, and also recognizes IRIS.",
            ),
            with_default(
                "tracks_columns",
                Type::Map(Box::new(columns)),
                json!({}),
                "The track file's own column names, as in `tracks_columns.vmax_ms=Wind`. The keys are `track` (the storm ID), `lat`, `lon`, `year`, `basin`, `node`; one of `time`, `dt_h`, `step_1h`, `step_3h` and `step_6h`; and `vmax`, `pcen`, `penv` and `rmax`, each with its unit.",
            ),
            required("exposure", Type::Blob, "The insured locations: an Open Exposure Data (OED) location file, or CSV \
                with the columns `lat,lon,value` and optionally `deductible,limit`."),
            with_default("group_by", list(Type::String, 0..=GROUP_COLUMNS_MAX), json!([]), "Columns of the exposure \
                file by which to break down the average annual loss (AAL), such as `State`, or `AccNumber,LocNumber` \
                for single locations."),
            with_default("members", Type::Integer(0..=MEMBERS_MAX), 0, "Number of synthetic tracks to generate from \
                each input track. They keep the input track's intensity, even over land."),
            with_default("include_original", Type::Boolean, true, "Include the unperturbed tracks in the event set."),
            with_default("perturb", Type::Object(perturb), json!({}), "Random walk parameters for the synthetic tracks."),
            optional(
                "dt_h",
                between(0.0, 100.0),
                "Time step to resample the tracks to, or 0 to use their points as given. If omitted, steps last at most an hour and are short enough for the eye to move at most a quarter of the radius of maximum wind.",
            )
            .unit("hours"),
            with_default(
                "wind",
                Type::Enum(&WIND_NAMES),
                "H08",
                "Wind field model: Holland (2008), Holland (1980), Holland et al. (2010), or Emanuel and Rotunno (2011).",
            ),
            with_default("wind_threshold", between(0.0, 100.0), 17.5, "Wind speeds below this threshold are ignored.").unit("m/s"),
            with_default(
                "vulnerability",
                curve,
                json!({"kind": "analytic"}),
                "Vulnerability curve: mean damage ratio as a function of the 1-minute sustained wind. The default is Emanuel's curve for the United States.",
            ),
            optional("vulnerability_by", Type::String, "Column of the exposure file that chooses each location's curve \
                from `vulnerabilities`. Where the column is blank, `vulnerability` applies."),
            with_default(
                "vulnerabilities",
                Type::Map(Box::new(curves)),
                json!({}),
                "A curve like `vulnerability` for each value of the `vulnerability_by` column, as in \
                 `vulnerabilities.wood.v_half=60`.",
            ),
            optional(
                "years",
                between(0.001, 1e9),
                "Number of years that the track file represents. Each track gets an annual rate of 1/`years`. If this \
                 and `rates` are omitted, it is the number of years that the tracks span, and they must have dates.",
            )
            .unit("years"),
            optional(
                "rates",
                Type::AnyOf(vec![list(between(0.0, RATE_MAX), 0..=TRACKS_MAX), Type::Blob]),
                "Annual rate of each track, as an array or a `.npy` blob.",
            )
            .unit("1/year"),
            optional(
                "years_simulated",
                Type::Integer(1..=YEARS_MAX),
                "Number of years to simulate for the annual loss curve (`aep`) and the tail value at risk (`tvar`). If \
                 omitted, neither is computed.",
            )
            .unit("years"),
            with_default("return_periods", list(between(1.0, PERIOD_MAX), 0..=PERIODS_MAX), json!([10, 25, 50, 100, 250]), "Return periods to report, in ascending order.").unit("years"),
            with_default("export", list(Type::Enum(&["ylt", "group_elt"]), 0..=2), json!([]), "Further tables to \
                write: `ylt` has the events of each simulated year, and `group_elt` each event's loss in each group. \
                Each may have up to ten million rows."),
            with_default("seed", Type::Seed, 0, "Random seed. The same seed reproduces the same result."),
            with_default(
                "stream",
                Type::Seed,
                0,
                "Selects an independent random stream for the same seed.",
            ),
            with_default("strict", Type::Boolean, false, "Treat warnings about the input files as errors."),
            waivers::field(DOUBTS),
        ],
        variants: vec![],
        example: json!({"tracks": blob, "exposure": blob, "members": 9, "years_simulated": 10_000}),
    }
}
