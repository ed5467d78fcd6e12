//! Field descriptions for `climate_pca` specs.

use super::spec::{DOUBTS, MEMBERS_MAX, MODES_MAX};
use crate::waivers;
use alloc::vec;
use forge_spec::fields::{Kind, Type, list, optional, with_default};
use serde_json::json;

/// Describes the fields of this kind's spec, for validation and documentation.
pub fn describe() -> Kind {
    Kind {
        name: "climate_pca",
        summary: "Empirical orthogonal function (EOF) analysis of gridded climate data.",
        fields: vec![
            optional(
                "members",
                list(Type::File, 1..=MEMBERS_MAX),
                "Input files on a common grid: consecutive parts of one record, or ensemble members. A NetCDF file \
                 may hold a whole ensemble along a dimension such as `member`. Required unless `manifest` is given.",
            ),
            optional(
                "manifest",
                Type::Blob,
                "A text file that lists up to 32,768 input files, instead of `members`. Each line has a digest, \
                 optionally followed by a space and the file's name.",
            ),
            optional(
                "layout",
                Type::Enum(&["npy", "netcdf"]),
                "File format, detected by default. `netcdf` covers both classic NetCDF and NetCDF-4.",
            ),
            optional(
                "var",
                Type::String,
                "NetCDF variable to analyse. Defaults to the data variable with the most dimensions.",
            ),
            optional(
                "lat",
                Type::AnyOf(vec![Type::Enum(&["from_file"]), Type::Blob]),
                "Latitudes for area weighting: read from the NetCDF files (the default), or a `.npy` file in degrees, \
                 with one value per grid row or per grid point.",
            ),
            optional(
                "weights",
                Type::Enum(&["sqrt_cos_lat", "cos_lat", "none"]),
                "Area weighting of the anomalies: the square root of the cosine of latitude, the cosine itself, or \
                 none. Defaults to `sqrt_cos_lat` if there are latitudes.",
            ),
            optional(
                "area",
                Type::File,
                "Cell areas in any unit, instead of `weights`: a NetCDF file such as CMIP's `areacello`, or a `.npy` \
                 file with one value per grid row or per grid point. Anomalies are weighted by √(area / largest area).",
            ),
            optional(
                "area_var",
                Type::String,
                "NetCDF variable with the cell areas: in `area` if that is given, and otherwise in the first input \
                 file.",
            ),
            with_default(
                "center",
                Type::Enum(&["grand", "member"]),
                "grand",
                "Compute anomalies from the `grand` mean of all members, or from each `member`'s own mean. \
                 Each file counts as a member, so first join a member that comes in several files.",
            ),
            with_default(
                "deseasonalize",
                Type::Enum(&["none", "monthly", "daily"]),
                "none",
                "Remove the seasonal cycle by subtracting the mean of each calendar month or of each calendar day.",
            ),
            with_default(
                "detrend",
                Type::Boolean,
                false,
                "Remove the least-squares linear trend in time at each grid point. If `center` is `member`, each \
                 member has its own trend.",
            ),
            with_default(
                "ddof",
                Type::Integer(0..=1_000_000),
                1,
                "Delta degrees of freedom. The covariance divisor is n − `ddof`, \
                 or n − `ddof` · (number of members) if `center` is `member`.",
            ),
            optional(
                "modes",
                Type::Integer(1..=MODES_MAX),
                "Number of leading EOFs to compute. Defaults to 10, or to fewer if the data does not have that many.",
            ),
            with_default(
                "mask",
                Type::Enum(&["nan", "fill"]),
                "fill",
                "Which values count as missing. `fill`: NaN and NetCDF fill values. `nan`: only NaN, and a fill value \
                 fails the job.",
            ),
            with_default(
                "outputs",
                list(Type::Enum(&["eigenvalues", "eofs", "pcs", "netcdf", "reconstruction"]), 0..=5),
                json!(["eigenvalues", "eofs", "pcs", "netcdf"]),
                "Outputs to write. `netcdf` is one file with the eigenvalues, EOFs, PCs and their coordinates.",
            ),
            with_default("strict", Type::Boolean, false, "Treat warnings as errors."),
            waivers::field(DOUBTS),
        ],
        variants: vec![],
        example: json!({"members": ["blake3:6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85"],
            "deseasonalize": "monthly", "modes": 5}),
    }
}
