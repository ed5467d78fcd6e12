//! Field descriptions for `climate_pca` specs.

use super::spec::{MEMBERS_MAX, MODES_MAX};
use crate::fields::{Kind, Type, list, optional, required, with_default};
use alloc::vec;
use serde_json::json;

pub fn describe() -> Kind {
    Kind {
        name: "climate_pca",
        summary: "Empirical orthogonal function (EOF) analysis of gridded climate data.",
        fields: vec![
            required(
                "members",
                list(Type::Blob, 1..=MEMBERS_MAX),
                "Input files: ensemble members, or consecutive parts of one record. All must be on the same grid.",
            ),
            required(
                "layout",
                Type::Enum(&["npy", "netcdf"]),
                "File format. `netcdf` covers both classic NetCDF and NetCDF-4.",
            ),
            optional("var", Type::String, "Variable name. Required for NetCDF, ignored for `npy`."),
            optional(
                "lat",
                Type::AnyOf(vec![Type::Enum(&["from_file"]), Type::Blob]),
                "Latitudes for area weighting: read from the NetCDF files, or a `.npy` blob in degrees. Required unless `weights` is `none`.",
            ),
            required(
                "weights",
                Type::Enum(&["sqrt_cos_lat", "cos_lat", "none"]),
                "Area weighting of the anomalies: the square root of the cosine of latitude, the cosine itself, or none.",
            ),
            with_default(
                "center",
                Type::Enum(&["grand", "member"]),
                "grand",
                "Compute anomalies from the `grand` mean of all members, or from each `member`'s own mean.",
            ),
            with_default(
                "ddof",
                Type::Integer(0..=1_000_000),
                1,
                "Delta degrees of freedom. The covariance divisor is n − `ddof`, \
                 or n − `ddof` · (number of members) if `center` is `member`.",
            ),
            required("modes", Type::Integer(1..=MODES_MAX), "Number of leading EOFs to compute."),
            required(
                "mask",
                Type::Enum(&["nan", "fill"]),
                "Which values count as missing. `nan`: only NaN, and NetCDF files that contain fill values are rejected. \
                 `fill`: NaN and NetCDF fill values.",
            ),
            required(
                "outputs",
                list(Type::Enum(&["eigenvalues", "eofs", "pcs", "reconstruction"]), 0..=4),
                "Outputs to compute.",
            ),
            with_default("strict", Type::Boolean, false, "Treat warnings about the input files as errors."),
        ],
        variants: vec![],
        example: json!({"members": ["blake3:6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85"],
            "layout": "netcdf", "var": "sst", "lat": "from_file", "weights": "sqrt_cos_lat", "modes": 5, "mask": "fill",
            "outputs": ["eigenvalues", "eofs", "pcs"]}),
    }
}
