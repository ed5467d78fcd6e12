//! The fields of a `climate_pca` spec.

use super::spec::{MEMBERS_MAX, MODES_MAX};
use crate::fields::{Kind, Type, list, optional, required, with_default};
use alloc::vec;
use serde_json::json;

pub fn describe() -> Kind {
    Kind {
        name: "climate_pca",
        summary: "Principal components (EOFs) of gridded climate data over time.",
        fields: vec![
            required(
                "members",
                list(Type::Blob, 1..=MEMBERS_MAX),
                "The files: members of an ensemble, or parts of one record. All have the same grid.",
            ),
            required(
                "layout",
                Type::Enum(&["npy", "netcdf3", "netcdf"]),
                "Format of the files. `netcdf` reads classic NetCDF and NetCDF-4; `netcdf3` is an older name for it.",
            ),
            optional("var", Type::String, "Name of the variable. Required for NetCDF, ignored for `npy`."),
            optional(
                "lat",
                Type::AnyOf(vec![Type::Enum(&["from_file"]), Type::Blob]),
                "Latitudes for the weights: from the NetCDF files, or a `.npy` blob in degrees. Required unless `weights` is `none`.",
            ),
            required(
                "weights",
                Type::Enum(&["sqrt_cos_lat", "cos_lat", "none"]),
                "Factor of each grid point: the cosine of its latitude, its square root, or 1.",
            ),
            with_default(
                "center",
                Type::Enum(&["grand", "member"]),
                "grand",
                "Subtracts the mean of all files together, or of each `member` for itself.",
            ),
            with_default(
                "ddof",
                Type::Integer(0..=1_000_000),
                1,
                "Delta degrees of freedom: the covariance is divided by n − `ddof`. \
                 With a mean for each `member`, the divisor is n − `ddof` · number of members.",
            ),
            required("modes", Type::Integer(1..=MODES_MAX), "Number of principal components."),
            required(
                "mask",
                Type::Enum(&["nan", "fill"]),
                "Which values are missing. `nan`: only NaN; a NetCDF file with fill values is refused. \
                 `fill`: also the fill values of the NetCDF file.",
            ),
            required(
                "outputs",
                list(Type::Enum(&["eigenvalues", "eofs", "pcs", "reconstruction"]), 0..=4),
                "What the result contains.",
            ),
            with_default("strict", Type::Boolean, false, "Rejects files that could only be read with warnings."),
        ],
        variants: vec![],
        example: json!({"members": ["blake3:6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85"],
            "layout": "netcdf", "var": "sst", "lat": "from_file", "weights": "sqrt_cos_lat", "modes": 5, "mask": "fill",
            "outputs": ["eigenvalues", "eofs", "pcs"]}),
    }
}
