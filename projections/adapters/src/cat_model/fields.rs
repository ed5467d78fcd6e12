//! The fields of a `cat_model` spec.

use super::rates::RATE_MAX;
use super::spec::{MEMBERS_MAX, PERIOD_MAX, PERIODS_MAX, TABLE_MAX, WIND_NAMES, YEARS_MAX};
use super::tracks::TRACKS_MAX;
use crate::fields::{Kind, Type, between, list, optional, required, with_default};
use alloc::vec;
use core::f64::consts::PI;
use serde_json::json;

pub fn describe() -> Kind {
    let blob = "blake3:6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85";
    // The defaults are those of CLIMADA's `calc_perturbed_trajectories`.
    let perturb = vec![
        with_default("max_shift_ini", between(0.0, 10.0), 0.75, "Largest shift of the first position.").unit("°"),
        with_default("max_dspeed_rel", between(0.0, 1.0), 0.3, "Largest relative change of the storm's speed."),
        with_default("max_ddirection", between(0.0, 3.15), PI / 360.0, "Largest change of its direction.")
            .unit("rad/h"),
        with_default(
            "autocorr_dspeed",
            between(0.0, 1.0),
            0.85,
            "Correlation of the changes of speed in successive hours.",
        ),
        with_default("autocorr_ddirection", between(0.0, 1.0), 0.5, "Correlation of the changes of direction."),
    ];
    let analytic = vec![
        required("kind", Type::Enum(&["analytic"]), "Damage grows smoothly (Emanuel 2011)."),
        required("v_threshold", between(0.0, 200.0), "Wind below which nothing is damaged.").unit("m/s"),
        required(
            "v_half",
            Type::Number { min: 0.0, max: 500.0, above: true },
            "Wind at which half of the value is lost.",
        )
        .unit("m/s"),
    ];
    let table = vec![
        required("kind", Type::Enum(&["table"]), "Damage is interpolated between points, and constant outside."),
        required("v", list(between(0.0, 1000.0), 1..=TABLE_MAX), "Winds, ascending.").unit("m/s"),
        required("mdr", list(between(0.0, 1.0), 1..=TABLE_MAX), "Share of the value that is lost at each wind."),
    ];
    Kind {
        name: "cat_model",
        summary: "Losses from tropical cyclones: expected annual loss, and losses by return period.",
        fields: vec![
            required("tracks", Type::Blob, "The storms."),
            required(
                "tracks_format",
                Type::Enum(&["csv", "hurdat2", "ibtracs"]),
                "Format of the tracks: IBTrACS, HURDAT2, or CSV with the columns `track,node,dt_h,lat,lon,vmax_kn,pcen_mb,penv_mb,rmax_nm`.",
            ),
            required("exposure", Type::Blob, "What can be damaged: CSV with the columns `lat,lon,value`."),
            with_default("members", Type::Integer(0..=MEMBERS_MAX), 0, "Randomly perturbed copies of each storm."),
            with_default("include_original", Type::Boolean, true, "Also uses each storm as it was."),
            with_default("perturb", Type::Object(perturb), json!({}), "How far the copies differ from the original."),
            optional(
                "dt_h",
                between(0.01, 100.0),
                "Interpolates the tracks to this time step. Use 1 for tracks with a point every 3 or 6 hours: without it, places between the points get too little wind.",
            )
            .unit("hours"),
            with_default(
                "wind",
                Type::Enum(&WIND_NAMES),
                "H08",
                "Wind model: Holland 2008, Holland 1980, Holland 2010, or Emanuel and Rotunno 2011.",
            ),
            with_default("wind_threshold", between(0.0, 100.0), 17.5, "Weaker winds are ignored.").unit("m/s"),
            required(
                "vulnerability",
                Type::AnyOf(vec![Type::Object(analytic), Type::Object(table)]),
                "Share of the value that a wind destroys.",
            ),
            optional(
                "years",
                between(0.001, 1e9),
                "Length of the record: each storm happens once in that time. Either this or `rates` is required.",
            )
            .unit("years"),
            optional(
                "rates",
                Type::AnyOf(vec![list(between(0.0, RATE_MAX), 0..=TRACKS_MAX), Type::Blob]),
                "How often each storm happens: numbers, or a `.npy` blob.",
            )
            .unit("1/year"),
            optional(
                "years_simulated",
                Type::Integer(1..=YEARS_MAX),
                "Random years for the annual losses `aep` and `tvar`. Without it they are left out.",
            )
            .unit("years"),
            required("return_periods", list(between(1.0, PERIOD_MAX), 0..=PERIODS_MAX), "Ascending.").unit("years"),
            required("seed", Type::Seed, "Seed of the random numbers. The same seed gives the same result."),
            with_default(
                "stream",
                Type::Seed,
                0,
                "Selects an independent sequence of random numbers of the same seed.",
            ),
            with_default("strict", Type::Boolean, false, "Rejects inputs that could only be used with warnings."),
        ],
        variants: vec![],
        example: json!({"tracks": blob, "tracks_format": "ibtracs", "exposure": blob, "members": 9, "dt_h": 1,
            "vulnerability": {"kind": "analytic", "v_threshold": 25.7, "v_half": 74.7}, "years": 50, "years_simulated": 10_000,
            "return_periods": [10, 50, 100], "seed": 42}),
    }
}
