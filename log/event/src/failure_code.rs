//! The table of failure codes. The manual's list is generated from it.

use alloc::string::String;
use core::fmt;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Defines [`FailureCode`] from sections of rows, each with a variant, its public name and its meaning.
macro_rules! failure_codes {
    ($($section:literal { $($code:ident = $name:literal: $meaning:literal,)* })*) => {
        /// Why a job, a task or an attempt failed, or why an adapter rejected a spec or an input file.
        ///
        /// Every format stores the name, so the order of the variants does not matter.
        ///
        /// # Examples
        /// ```
        /// use forge_event::FailureCode;
        ///
        /// assert_eq!(FailureCode::BlobLost.name(), "blob-lost");
        /// assert_eq!(FailureCode::from_name("blob-lost"), Some(FailureCode::BlobLost));
        /// ```
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum FailureCode {
            $($(#[doc = $meaning] $code,)*)*
        }

        impl FailureCode {
            /// All codes with their meanings, under the headings that they have in the manual.
            pub const SECTIONS: &[(&str, &[(FailureCode, &str)])] =
                &[$(($section, &[$((FailureCode::$code, $meaning)),*])),*];

            /// Returns the name that clients branch on.
            pub fn name(self) -> &'static str {
                match self {
                    $($(FailureCode::$code => $name,)*)*
                }
            }

            /// Returns the code with this name, if there is one.
            pub fn from_name(name: &str) -> Option<FailureCode> {
                match name {
                    $($($name => Some(FailureCode::$code),)*)*
                    _ => None,
                }
            }
        }
    };
}

impl FailureCode {
    /// Returns whether a blob could not be found, read or stored.
    pub fn is_about_a_blob(self) -> bool {
        use FailureCode::*;
        matches!(
            self,
            BlobLost
                | BlobMissing
                | BlobNotGranted
                | BlobQuotaExceeded
                | BlobTooLarge
                | BlobUnreachable
                | BlobUnreadable
                | BlobUnwritable
        )
    }
}

impl fmt::Display for FailureCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl Serialize for FailureCode {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl<'de> Deserialize<'de> for FailureCode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = String::deserialize(deserializer)?;
        FailureCode::from_name(&name).ok_or_else(|| de::Error::custom(format_args!("unknown failure code `{name}`")))
    }
}

failure_codes! {
    "Jobs" {
        AccumulatorBudgetExceeded = "accumulator-budget-exceeded": "The job's accumulators exceed the project's quota",
        AttemptsExhausted = "attempts-exhausted": "A shard has used up its attempts",
        Cancelled = "cancelled": "The job or the attempt was cancelled",
        DeadlineExceeded = "deadline-exceeded": "The job did not finish before its deadline",
        DependencyDeleted = "dependency-deleted": "A dependency was deleted as the job was submitted",
        DependencyFailed = "dependency-failed": "A dependency did not succeed",
        Internal = "internal": "The job triggered a bug in the hub's rules",
        Lost = "lost": "A task's agents crashed or disconnected",
        NoPrice = "no-price": "The price table has no entry for the job's kind",
        QuotaExceeded = "quota-exceeded": "A credit limit does not cover the work",
        ShardCrashed = "shard-crashed": "A shard crashed an agent, and did so again when it ran alone",
        TasksFailed = "tasks-failed": "Some of the job's tasks failed",
        Unconfirmed = "unconfirmed": "Other agents could not reproduce a result",
        Unschedulable = "unschedulable": "No known agent has the resources that a task needs",
        WrongOutput = "wrong-output": "The output failed its final check",
    }
    "Work on the hub" {
        BadInput = "bad-input": "The files of an earlier job cannot be used",
        DigestMismatch = "digest-mismatch": "A result does not match its digest",
        EffectCrashed = "effect-crashed": "A node died repeatedly during the work",
        EffectPanicked = "effect-panicked": "The work hit a bug in the hub",
        EffectTimeout = "effect-timeout": "The work exceeded the hub's time limit",
        HubMemoryExceeded = "hub-memory-exceeded": "The work exceeds a node's memory budget",
        JobEnded = "job-ended": "The job ended while its result was being checked",
        JobUnreadable = "job-unreadable": "A node cannot read the job or its outputs",
        NoAnswer = "no-answer": "The agent closed the stream without sending a result",
        NoDocument = "no-document": "The job has no such result document",
        NoStage = "no-stage": "The job has no further stage to plan",
        NotDispatchable = "not-dispatchable": "The hub could not build the shard's assignment",
        Overloaded = "overloaded": "Too much of the project's work was waiting",
        PlanTooLarge = "plan-too-large": "The plan has no shards, or too many",
        Stopped = "stopped": "The hub stopped the work",
        StreamBroken = "stream-broken": "The agent reset the stream or exceeded its size limit",
        TooLargeInline = "too-large-inline": "A spec, plan or result exceeds the inline size limit",
        UnknownJob = "unknown-job": "The project has no such job",
    }
    "Blobs" {
        BlobLost = "blob-lost": "No node has a copy of the blob",
        BlobMissing = "blob-missing": "The project has no such blob",
        BlobNotGranted = "blob-not-granted": "The shard has no access to the blob",
        BlobQuotaExceeded = "blob-quota-exceeded": "The project's blob quota has no room for an upload",
        BlobTooLarge = "blob-too-large": "A file exceeds its size limit",
        BlobUnreachable = "blob-unreachable": "The agent could not transfer a blob",
        BlobUnreadable = "blob-unreadable": "A blob could not be read, or is corrupt",
        BlobUnwritable = "blob-unwritable": "The hub could not store a blob",
        OutputTooLarge = "output-too-large": "An output exceeds its size limit",
    }
    "Agents" {
        AgentDisk = "agent-disk": "The agent's disk failed",
        AgentDiskFull = "agent-disk-full": "The agent's disk is full",
        AgentError = "agent-error": "The agent reported a code that this hub does not know",
        AgentTooSmall = "agent-too-small": "The agent lacks the resources that the shard reserves",
        BadPayload = "bad-payload": "The agent cannot decode the assignment",
        Crashed = "crashed": "A tool or file reader crashed",
        GpuUnavailable = "gpu-unavailable": "The reserved GPUs are not available",
        InputsTooLarge = "inputs-too-large": "The inputs do not fit into the disk space",
        Killed = "killed": "A process was terminated from outside",
        NoAttempt = "no-attempt": "The agent cannot run tasks",
        NotATask = "not-a-task": "A shard that is not a task produced logs or files",
        NotStartedInTime = "not-started-in-time": "The agent handed back a task that had not started",
        OutOfMemory = "out-of-memory": "A shard exceeded its memory reservation",
        Panicked = "panicked": "The shard hit a bug in the agent",
        SandboxUnavailable = "sandbox-unavailable": "The agent could not set up a sandbox",
        DiskLimit = "disk-limit": "A shard exceeded its disk space",
        ScratchUnreadable = "scratch-unreadable": "The agent could not read its scratch directory",
        ScratchUnwritable = "scratch-unwritable": "The agent could not write to its scratch directory",
        TimeLimit = "time-limit": "A tool or file reader exceeded its time limit",
        UnknownKind = "unknown-kind": "The job's kind, or its version, is not supported",
    }
    "Commands and Python" {
        ArgumentsTooLong = "arguments-too-long": "The command line exceeds its size limit",
        BadAxis = "bad-axis": "An entry of `each` is malformed",
        BadCheckpoint = "bad-checkpoint": "A blob is not a valid checkpoint",
        BadColumn = "bad-column": "A column of the parameter table has an invalid name",
        BadItems = "bad-items": "The items of a Python job are missing or malformed",
        BadManifest = "bad-manifest": "A manifest is malformed",
        BadRange = "bad-range": "A parameter's range is invalid",
        BadTree = "bad-tree": "A blob is not a valid list of outputs",
        DuplicateParameter = "duplicate-parameter": "Two parameters have the same name",
        EmptyTable = "empty-table": "The parameter table has no rows",
        EnvironmentFailed = "environment-failed": "The job's software could not be installed",
        GlobsTooLong = "globs-too-long": "The output patterns exceed their size limit",
        InputMismatch = "input-mismatch": "An input does not match its digest",
        InputMissing = "input-missing": "A task's input does not exist",
        InstallerNotStarted = "installer-not-started": "The package installer could not be started",
        InterpreterNotFound = "interpreter-not-found": "The program's interpreter or loader does not exist",
        LauncherFailed = "launcher-failed": "The agent's launcher could not be started",
        MicromambaNotFound = "micromamba-not-found": "The agent does not have micromamba",
        NetworkNotAllowed = "network-not-allowed": "The agent does not allow network access",
        PathCollision = "path-collision": "Two files have the same path",
        ProgramNotFound = "program-not-found": "The program does not exist on the agent",
        ProgramNotStarted = "program-not-started": "The program could not be executed",
        PythonNotFound = "python-not-found": "The agent does not have this version of Python",
        PythonNotStarted = "python-not-started": "The Python interpreter failed to start",
        RaggedTable = "ragged-table": "A row has a different number of fields than the header",
        SecretNotProvided = "secret-not-provided": "The agent does not provide a secret",
        TooManyInputs = "too-many-inputs": "The job has too many input files",
        TooManyItems = "too-many-items": "The Python job has too many items",
        TooManyParameters = "too-many-parameters": "The job has too many parameters",
        TooManyTasks = "too-many-tasks": "The job has too many tasks",
        UnknownParameter = "unknown-parameter": "A field refers to a parameter that does not exist",
        UnknownPlaceholder = "unknown-placeholder": "A placeholder does not name a parameter",
        UnsafePath = "unsafe-path": "A path leads outside the task's folder",
        UvNotFound = "uv-not-found": "The agent does not have uv",
        VolumeNotProvided = "volume-not-provided": "The agent does not offer a volume",
    }
    "Fields and values" {
        BadDigest = "bad-digest": "A value is not a blob digest",
        Conflict = "conflict": "Two fields are mutually exclusive",
        Duplicate = "duplicate": "A list has the same entry twice",
        LengthMismatch = "length-mismatch": "Two lists differ in length",
        MissingField = "missing-field": "A required field is absent",
        NotApplicable = "not-applicable": "A field does not apply with the other settings",
        NotAscending = "not-ascending": "Values are not in ascending order",
        NotFinite = "not-finite": "A value is NaN or infinite",
        OutOfRange = "out-of-range": "A value is outside its allowed range",
        TooLarge = "too-large": "The problem exceeds a size limit",
        UnknownField = "unknown-field": "The spec has no such field",
        UnknownValue = "unknown-value": "A value is not one of the allowed choices",
        WrongType = "wrong-type": "A value has the wrong type",
    }
    "Tables and arrays" {
        BadLine = "bad-line": "A line is malformed",
        BadNumber = "bad-number": "A field is not a number",
        DuplicateColumn = "duplicate-column": "Two columns have the same name",
        LineTooLong = "line-too-long": "A line exceeds its size limit",
        MissingColumn = "missing-column": "A required column is absent",
        NoHeader = "no-header": "The table has no header",
        NotNpy = "not-npy": "The file is not in .npy format",
        NotText = "not-text": "The file is not text",
        NpyDtype = "npy-dtype": "The array's data type is not supported",
        NpyFortranOrder = "npy-fortran-order": "The array is in Fortran order",
        NpyHeader = "npy-header": "The .npy header is malformed",
        NpyHeaderTooLong = "npy-header-too-long": "The .npy header exceeds its size limit",
        NpyLength = "npy-length": "The file's length does not match its header",
        NpyObject = "npy-object": "The array holds Python objects",
        NpyShape = "npy-shape": "The array has the wrong shape",
        NpyShapeOverflow = "npy-shape-overflow": "The array has too many elements",
        NpyStructured = "npy-structured": "The array has a structured data type",
        NpyTruncated = "npy-truncated": "The .npy header is truncated",
        NpyVersion = "npy-version": "The .npy format version is not supported",
        UnclosedQuote = "unclosed-quote": "A quoted field does not end",
    }
    "Linear algebra" {
        Empty = "empty": "A matrix has no rows or no columns",
        NonFinite = "non-finite": "A matrix contains NaN or infinite values",
        NotPositiveDefinite = "not-positive-definite": "The matrix is not positive definite",
        NotSymmetric = "not-symmetric": "The matrix is not symmetric",
        PivotOutOfRange = "pivot-out-of-range": "A pivot is NaN or infinite",
        ShapeMismatch = "shape-mismatch": "The shapes of the operands do not match",
        TileTooLarge = "tile-too-large": "A tile exceeds its size limit",
        TooManyTiles = "too-many-tiles": "The matrix has too many tiles",
    }
    "Monte Carlo" {
        AntitheticDistribution = "antithetic-distribution": "Antithetic sampling distorts the requested distribution",
        BadExpression = "bad-expression": "The expression has a syntax error",
        BadName = "bad-name": "A constant has an invalid name",
        BarrierBreached = "barrier-breached": "The barrier is breached from the start",
        CorrelationMatrix = "correlation-matrix": "The covariance matrix looks like a correlation matrix",
        DiscreteMonitoring = "discrete-monitoring": "The barrier is monitored only at the time steps",
        EmptyColumn = "empty-column": "The data column is empty",
        ExpressionTooLarge = "expression-too-large": "The expression exceeds its size limit",
        ImplausibleUnit = "implausible-unit": "A parameter seems to be in the wrong unit",
        InfiniteVariance = "infinite-variance": "The payoff has infinite variance",
        NanInColumn = "nan-in-column": "The data column contains NaN",
        NoExactTail = "no-exact-tail": "`exact_tail` has no effect on this job",
        NotPositiveSemidefinite = "not-positive-semidefinite": "The covariance matrix is not positive semidefinite",
        TooFewSteps = "too-few-steps": "The model needs more time steps",
        UnknownModel = "unknown-model": "The model does not exist",
        UnknownName = "unknown-name": "The expression uses an undefined name",
        UpperTail = "upper-tail": "A quantile seems to refer to the wrong tail",
    }
    "Catastrophe models" {
        BadHeader = "bad-header": "A storm's header line is malformed",
        BadTime = "bad-time": "A date or time is malformed",
        DuplicateLocation = "duplicate-location": "An exposure row repeats a location",
        DuplicateTrack = "duplicate-track": "Two tracks have the same ID",
        IgnoredColumn = "ignored-column": "A column is not used",
        IgnoredTerms = "ignored-terms": "Some policy terms are not supported",
        InvalidInput = "invalid-input": "An agent found an error in an input file",
        LongId = "long-id": "A storm ID exceeds its size limit",
        LongStep = "long-step": "A track segment is longer than 12 hours",
        MissingPosition = "missing-position": "A track point has no position",
        MissingPressure = "missing-pressure": "A track point has no pressure",
        MissingValue = "missing-value": "An exposure point has no position or value",
        MissingWind = "missing-wind": "A track point has no wind speed",
        MixedCurrencies = "mixed-currencies": "The locations use several currencies",
        NoCover = "no-cover": "A location has a cover of 0",
        NoPoints = "no-points": "The exposure file has no data rows",
        NoTracks = "no-tracks": "The file contains no tracks",
        OtherPeril = "other-peril": "A location is not insured against wind",
        OutOfReach = "out-of-reach": "No storm comes near the exposure",
        RowCountMismatch = "row-count-mismatch": "A storm has a different number of rows than its header states",
        TooFast = "too-fast": "A storm moves implausibly fast",
        TooFewNodes = "too-few-nodes": "A track has a single point",
        TooManyNodes = "too-many-nodes": "The tracks have too many points",
        TooManyPoints = "too-many-points": "The exposure has too many points",
        TooManyTracks = "too-many-tracks": "The file has too many tracks",
        UnknownPeril = "unknown-peril": "A peril code is not recognised",
        UnknownUnit = "unknown-unit": "A column's unit is unknown or implausible",
    }
    "Climate PCA" {
        AllMasked = "all-masked": "No grid point has a value in every sample",
        BadArea = "bad-area": "The cell areas are invalid",
        BadPacking = "bad-packing": "The scale factor or offset is invalid",
        CoordinateDiffers = "coordinate-differs": "The files have different coordinates",
        InfiniteValue = "infinite-value": "A value is infinite or an undeclared fill value",
        LatDiffers = "lat-differs": "The files have different latitudes",
        LatLength = "lat-length": "The latitudes do not match the grid",
        LatOutOfRange = "lat-out-of-range": "A latitude is outside -90 to 90 degrees",
        LonDiffers = "lon-differs": "The files have different longitudes",
        MaskDiffers = "mask-differs": "The samples have different missing values",
        NetcdfHeaderTooLong = "netcdf-header-too-long": "The NetCDF header exceeds its size limit",
        NetcdfMalformed = "netcdf-malformed": "The NetCDF header is malformed",
        NetcdfTruncated = "netcdf-truncated": "The NetCDF file is truncated",
        NetcdfUnreadable = "netcdf-unreadable": "The NetCDF-4 file cannot be read",
        NoLatitude = "no-latitude": "The files have no latitudes",
        NoTime = "no-time": "The files have no usable time coordinate",
        NotConverged = "not-converged": "The eigensolver did not converge",
        NotNetcdf = "not-netcdf": "The file is not in NetCDF format",
        NotNumeric = "not-numeric": "The variable is not numeric",
        RankDeficient = "rank-deficient": "The data has fewer modes than requested",
        ShapeDiffers = "shape-differs": "The files have different grid shapes",
        StrictWarning = "strict-warning": "The files cause a warning, and `strict` is set",
        TooFewSamples = "too-few-samples": "The data has too few samples",
        TooManyFillValues = "too-many-fill-values": "The variable has too many fill values",
        UnknownVariable = "unknown-variable": "The file has no such variable",
        ValueTooLarge = "value-too-large": "A value exceeds 1e60 in magnitude",
        WrongRank = "wrong-rank": "The variable has an unsupported number of dimensions",
    }
    "Video" {
        AudioUnreadable = "audio-unreadable": "An audio track is damaged",
        Conflicting = "conflicting": "Two encoder settings contradict each other",
        EncodeFailed = "encode-failed": "ffmpeg could not encode the video",
        FfmpegMissing = "ffmpeg-missing": "The agent has no working ffmpeg",
        FrameTooLarge = "frame-too-large": "The frame size exceeds its limit",
        InputDamaged = "input-damaged": "The input has corrupt packets",
        InputIsAPlaylist = "input-is-a-playlist": "The input references other files or URLs",
        InputTruncated = "input-truncated": "The input is truncated",
        InputUnreadable = "input-unreadable": "ffmpeg cannot read the input",
        MuxFailed = "mux-failed": "ffmpeg could not write the output",
        NoFrames = "no-frames": "The input has no decodable frames",
        NoSuchTrack = "no-such-track": "An audio track is absent or empty",
        NoVideo = "no-video": "The input has no video stream",
        NonMonotonicTimestamps = "non-monotonic-timestamps": "The input has discontinuous or duplicate timestamps",
        OutputMismatch = "output-mismatch": "The container did not preserve the encoded frames",
        SegmentMismatch = "segment-mismatch": "The encoded segments cannot be joined",
        TimeOutOfRange = "time-out-of-range": "A timestamp is outside the supported range",
        TooManyFrames = "too-many-frames": "The input has too many frames",
        UnsupportedCodec = "unsupported-codec": "The container does not support the codec",
        UnsupportedInput = "unsupported-input": "The input's streams or formats are not supported",
    }
}
