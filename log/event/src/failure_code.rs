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
        /// assert_eq!(FailureCode::BlobLost.name(), "blob_lost");
        /// assert_eq!(FailureCode::from_name("blob_lost"), Some(FailureCode::BlobLost));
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
    /// If this code means that the agent has run out of a resource that all its shards share, returns the name of that
    /// resource.
    pub fn shortage(self) -> Option<&'static str> {
        match self {
            FailureCode::AgentDiskFull => Some("disk space"),
            FailureCode::AgentOutOfFiles => Some("file descriptors"),
            FailureCode::AgentOutOfMemory => Some("memory"),
            FailureCode::AgentOutOfProcesses => Some("processes or namespaces"),
            _ => None,
        }
    }

    /// Returns whether this code means that a blob could not be found, read or stored.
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

    /// Returns whether the cause is the state of an input file on a volume, for which no agent is to blame.
    pub fn is_about_a_volume_file(self) -> bool {
        matches!(self, FailureCode::VolumeFileChanged | FailureCode::VolumeFileUnreadable)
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
        AccumulatorBudgetExceeded = "accumulator_budget_exceeded": "The job's running totals need more memory than the \
            project's quota",
        AttemptsExhausted = "attempts_exhausted": "A shard has used up its attempts",
        Cancelled = "cancelled": "The job or the attempt was cancelled",
        DeadlineExceeded = "deadline_exceeded": "The job did not finish before its deadline",
        DependencyDeleted = "dependency_deleted": "A job that this job depends on was deleted during the submission",
        DependencyFailed = "dependency_failed": "A dependency did not succeed",
        Internal = "internal": "The job triggered a bug in the hub's rules",
        Lost = "lost": "A task's agents crashed or disconnected",
        NoPrice = "no_price": "The price table has no entry for the job's kind",
        QuotaExceeded = "quota_exceeded": "A credit limit does not cover the work",
        ShardCrashed = "shard_crashed": "A shard crashed an agent, and did so again when it ran alone",
        TasksFailed = "tasks_failed": "Some of the job's tasks failed",
        Unconfirmed = "unconfirmed": "Other agents could not reproduce a result",
        Unschedulable = "unschedulable": "No known agent has the resources that a task needs",
        WrongOutput = "wrong_output": "The output failed its final check",
    }
    "Work on the hub" {
        BadInput = "bad_input": "The files of an earlier job cannot be used",
        DigestMismatch = "digest_mismatch": "A result does not match its digest",
        QuestionMismatch = "question_mismatch": "A result's assignment digest does not match the assignment that its \
            agent was given",
        EffectCrashed = "effect_crashed": "A node crashed repeatedly while it was working on the job",
        EffectPanicked = "effect_panicked": "The hub's own work on the job, such as planning it, hit a bug",
        EffectTimeout = "effect_timeout": "The hub's own work on the job, such as planning it, timed out",
        HubMemoryExceeded = "hub_memory_exceeded": "The hub's own work on the job exceeds a node's memory budget",
        JobEnded = "job_ended": "The job ended while its result was being checked",
        JobUnreadable = "job_unreadable": "A node cannot read the job or its outputs",
        NoAnswer = "no_answer": "The agent closed the stream without sending a result",
        NoDocument = "no_document": "The job has no such result document",
        NoStage = "no_stage": "The job has no further stage to plan",
        NotDispatchable = "not_dispatchable": "The hub could not build the shard's assignment",
        Overloaded = "overloaded": "Too much of the project's work, such as planning, was queued on the hub",
        PlanTooLarge = "plan_too_large": "The plan has no shards, or too many",
        Stopped = "stopped": "The hub stopped its own work on the job before it had finished",
        StreamBroken = "stream_broken": "The agent reset the stream or exceeded its size limit",
        TooLargeInline = "too_large_inline": "A spec, plan or result exceeds the inline size limit",
        UnknownJob = "unknown_job": "The project has no such job",
    }
    "Blobs" {
        BlobLost = "blob_lost": "No node has a copy of the blob",
        BlobMissing = "blob_missing": "The project has no such blob",
        BlobNotGranted = "blob_not_granted": "The shard has no access to the blob",
        BlobQuotaExceeded = "blob_quota_exceeded": "The project's blob quota has no room for an upload",
        BlobTooLarge = "blob_too_large": "A file exceeds its size limit",
        BlobUnreachable = "blob_unreachable": "The agent could not transfer a blob",
        BlobUnreadable = "blob_unreadable": "A blob could not be read, or is corrupt",
        BlobUnwritable = "blob_unwritable": "The hub could not store a blob",
        OutputTooLarge = "output_too_large": "An output exceeds its size limit",
    }
    "Agents" {
        AgentDisk = "agent_disk": "The agent's disk failed",
        AgentDiskFull = "agent_disk_full": "The agent's disk is full",
        AgentError = "agent_error": "The agent reported a code that this hub does not know",
        AgentOutOfFiles = "agent_out_of_files": "The agent ran out of file descriptors",
        AgentOutOfMemory = "agent_out_of_memory": "The agent's machine ran out of memory",
        AgentOutOfProcesses = "agent_out_of_processes": "The agent ran out of processes, threads or namespaces",
        AgentTooSmall = "agent_too_small": "The agent lacks the resources that the shard reserves",
        BadPayload = "bad_payload": "The agent cannot decode the assignment",
        Crashed = "crashed": "A tool or file reader crashed",
        GpuUnavailable = "gpu_unavailable": "The reserved GPUs are not available",
        InputsTooLarge = "inputs_too_large": "The inputs do not fit into the disk space",
        Killed = "killed": "A process was terminated from outside",
        NoAttempt = "no_attempt": "The agent cannot run tasks",
        NotATask = "not_a_task": "A shard of a built-in kind produced logs or files, which only tasks may do",
        NotStartedInTime = "not_started_in_time": "The agent handed back a task that had not started",
        OutOfMemory = "out_of_memory": "A shard exceeded its memory reservation",
        Panicked = "panicked": "The shard hit a bug in the agent",
        SandboxUnavailable = "sandbox_unavailable": "The agent could not set up a sandbox",
        DiskLimit = "disk_limit": "A shard exceeded its disk space",
        ScratchUnreadable = "scratch_unreadable": "The agent could not read its scratch directory",
        ScratchUnwritable = "scratch_unwritable": "The agent could not write to its scratch directory",
        TimeLimit = "time_limit": "A tool or file reader exceeded its time limit",
        UnknownKind = "unknown_kind": "The job's kind, or its version, is not supported",
    }
    "Commands and Python" {
        ArgumentsTooLong = "arguments_too_long": "The command line exceeds its size limit",
        BadAxis = "bad_axis": "An entry of `each` is malformed",
        BadCheckpoint = "bad_checkpoint": "A blob is not a valid checkpoint",
        BadColumn = "bad_column": "A column of the parameter table has an invalid name",
        BadItems = "bad_items": "The items of a Python job are missing or malformed",
        BadManifest = "bad_manifest": "A manifest is malformed",
        BadRange = "bad_range": "A parameter's range is invalid",
        BadTree = "bad_tree": "A blob is not a valid list of outputs",
        DuplicateParameter = "duplicate_parameter": "Two parameters have the same name",
        EmptyTable = "empty_table": "The parameter table has no rows",
        EnvironmentFailed = "environment_failed": "The job's software could not be installed",
        FolderNotShared = "folder_not_shared": "The agent does not have the job's folder at its absolute path",
        GlobsTooLong = "globs_too_long": "The output patterns exceed their size limit",
        InputMismatch = "input_mismatch": "An input does not match its digest",
        InputMissing = "input_missing": "A task's input does not exist",
        InstallerNotStarted = "installer_not_started": "The package installer could not be started",
        InterpreterNotFound = "interpreter_not_found": "The program's interpreter or loader does not exist",
        LauncherFailed = "launcher_failed": "The agent's launcher could not be started",
        MicromambaNotFound = "micromamba_not_found": "The agent does not have micromamba",
        NetworkNotAllowed = "network_not_allowed": "The agent does not allow network access",
        PathCollision = "path_collision": "Two files have the same path",
        ProgramNotFound = "program_not_found": "The program does not exist on the agent",
        ProgramNotStarted = "program_not_started": "The program could not be executed",
        PythonNotFound = "python_not_found": "The agent does not have this version of Python",
        PythonNotStarted = "python_not_started": "The Python interpreter failed to start",
        RaggedTable = "ragged_table": "A row has a different number of fields than the header",
        SecretNotProvided = "secret_not_provided": "The agent does not provide a secret",
        TooManyInputs = "too_many_inputs": "The job has too many input files",
        TooManyItems = "too_many_items": "The Python job has too many items",
        TooManyParameters = "too_many_parameters": "The job has too many parameters",
        TooManyTasks = "too_many_tasks": "The job has too many tasks",
        UnknownParameter = "unknown_parameter": "A field refers to a parameter that does not exist",
        UnknownPlaceholder = "unknown_placeholder": "A placeholder does not name a parameter",
        UnsafePath = "unsafe_path": "A path leads outside the task's folder or its volume",
        UvNotFound = "uv_not_found": "The agent does not have uv",
        VolumeFileChanged = "volume_file_changed": "An input file on a volume changed during the job, or differs \
            between agents",
        VolumeFileUnreadable = "volume_file_unreadable": "An input file on a volume is missing or cannot be read",
        VolumeNotProvided = "volume_not_provided": "The agent does not offer a volume",
    }
    "Fields and values" {
        BadDigest = "bad_digest": "A value is not a blob digest",
        Conflict = "conflict": "Two fields are mutually exclusive",
        Duplicate = "duplicate": "A list has the same entry twice",
        LengthMismatch = "length_mismatch": "Two lists differ in length",
        MissingField = "missing_field": "A required field is absent",
        NotApplicable = "not_applicable": "A field does not apply with the other settings",
        NotAscending = "not_ascending": "Values are not in ascending order",
        NotFinite = "not_finite": "A value is NaN or infinite",
        OutOfRange = "out_of_range": "A value is outside its allowed range",
        TooLarge = "too_large": "The problem exceeds a size limit",
        UnknownField = "unknown_field": "The spec has no such field",
        UnknownValue = "unknown_value": "A value is not one of the allowed choices",
        WrongType = "wrong_type": "A value has the wrong type",
    }
    "Tables and arrays" {
        BadLine = "bad_line": "A line is malformed",
        BadNumber = "bad_number": "A field is not a number",
        DuplicateColumn = "duplicate_column": "Two columns have the same name",
        LineTooLong = "line_too_long": "A line exceeds its size limit",
        MissingColumn = "missing_column": "A required column is absent",
        NoHeader = "no_header": "The table has no header",
        NotNpy = "not_npy": "The file is not in .npy format",
        NotText = "not_text": "The file is not text",
        NpyDtype = "npy_dtype": "The array's data type is not supported",
        NpyFortranOrder = "npy_fortran_order": "The array is in Fortran order",
        NpyHeader = "npy_header": "The .npy header is malformed",
        NpyHeaderTooLong = "npy_header_too_long": "The .npy header exceeds its size limit",
        NpyLength = "npy_length": "The file's length does not match its header",
        NpyObject = "npy_object": "The array holds Python objects",
        NpyShape = "npy_shape": "The array has the wrong shape",
        NpyShapeOverflow = "npy_shape_overflow": "The array has too many elements",
        NpyStructured = "npy_structured": "The array has a structured data type",
        NpyTruncated = "npy_truncated": "The .npy header is truncated",
        NpyVersion = "npy_version": "The .npy format version is not supported",
        UnclosedQuote = "unclosed_quote": "A quoted field does not end",
    }
    "Linear algebra" {
        Empty = "empty": "A matrix has no rows or no columns",
        IllConditioned = "ill_conditioned": "The matrix is too ill-conditioned for accurate solves",
        InexactIntegers = "inexact_integers": "A product of integers is too large to be exact",
        NonFinite = "non_finite": "A matrix contains NaN or infinite values",
        NotPositiveDefinite = "not_positive_definite": "The matrix is not positive definite",
        NotSymmetric = "not_symmetric": "The matrix is not symmetric",
        Overflow = "overflow": "Finite operands give an infinite or NaN entry",
        PivotOutOfRange = "pivot_out_of_range": "A pivot is NaN or infinite",
        ShapeMismatch = "shape_mismatch": "The shapes of the operands do not match",
        TileTooLarge = "tile_too_large": "A tile exceeds its size limit",
        TooManyTiles = "too_many_tiles": "The matrix has too many tiles",
        Underflow = "underflow": "Entries of the output are too small for its data type",
    }
    "Monte Carlo" {
        AntitheticDistribution = "antithetic_distribution": "Antithetic sampling distorts the requested distribution",
        BadExpression = "bad_expression": "The expression has a syntax error",
        BadName = "bad_name": "A constant has an invalid name",
        BarrierBreached = "barrier_breached": "The barrier is breached from the start",
        CorrelationMatrix = "correlation_matrix": "The covariance matrix looks like a correlation matrix",
        DiscreteMonitoring = "discrete_monitoring": "The barrier is monitored only at the time steps",
        EmptyColumn = "empty_column": "The data column is empty",
        ExpressionTooLarge = "expression_too_large": "The expression exceeds its size limit",
        HeavyTail = "heavy_tail": "A single sample dominates the variance",
        ImplausibleUnit = "implausible_unit": "A parameter seems to be in the wrong unit",
        InfiniteVariance = "infinite_variance": "The payoff has infinite variance",
        NanInColumn = "nan_in_column": "The data column contains NaN",
        NoExactTail = "no_exact_tail": "`exact_tail` has no effect on this job",
        NotPositiveSemidefinite = "not_positive_semidefinite": "The covariance matrix is not positive semidefinite",
        TooFewSteps = "too_few_steps": "The model needs more time steps",
        UnknownModel = "unknown_model": "The model does not exist",
        UnknownName = "unknown_name": "The expression uses an undefined name",
        UpperTail = "upper_tail": "A quantile seems to refer to the wrong tail",
        VarianceOutOfRange = "variance_out_of_range": "The variance overflows or underflows a double",
    }
    "Catastrophe models" {
        AmbiguousTerms = "ambiguous_terms": "A deductible or limit looks like a fraction, but is an amount",
        AmbiguousTrack = "ambiguous_track": "The rows of a track seem to belong to several storms",
        BadHeader = "bad_header": "A storm's header line is malformed",
        BadTime = "bad_time": "A date or time is malformed",
        BlankField = "blank_field": "An exposure row has a blank field that has a default or cannot change a loss",
        DuplicateLocation = "duplicate_location": "An exposure row repeats a location",
        DuplicateTrack = "duplicate_track": "Two tracks have the same ID",
        IgnoredColumn = "ignored_column": "A column is not used",
        IgnoredQuantity = "ignored_quantity": "A column that is not used seems to hold an input of the model",
        IgnoredTerms = "ignored_terms": "Some policy terms are not supported",
        InvalidInput = "invalid_input": "An agent found an error in an input file",
        IsolatedFlaw = "isolated_flaw": "A published track file has a few bad rows",
        LongId = "long_id": "A storm ID exceeds its size limit",
        LongStep = "long_step": "A track segment is longer than 12 hours",
        MalformedRows = "malformed_rows": "Rows of the track file cannot be read",
        MisplacedExposure = "misplaced_exposure": "The exposure seems to have wrong coordinates, or to be in another \
            basin",
        MissingPosition = "missing_position": "A track point has no position",
        MissingPressure = "missing_pressure": "A track point has no pressure",
        MissingValue = "missing_value": "An exposure point has no position or value",
        MissingWind = "missing_wind": "A track point has no wind speed",
        MixedCurrencies = "mixed_currencies": "The locations use several currencies",
        NoCover = "no_cover": "A location has an insurance cover of 0",
        NoPoints = "no_points": "The exposure file has no data rows",
        NoTracks = "no_tracks": "The file contains no tracks",
        OtherPeril = "other_peril": "A location is not insured against wind",
        OutOfReach = "out_of_reach": "No storm comes near a part of the exposure",
        RowCountMismatch = "row_count_mismatch": "A storm has a different number of rows than its header states",
        TooFast = "too_fast": "A storm moves implausibly fast",
        TooFewNodes = "too_few_nodes": "A track has a single point",
        TooManyNodes = "too_many_nodes": "The tracks have too many points",
        TooManyPoints = "too_many_points": "The exposure has too many points",
        TooManyTracks = "too_many_tracks": "The file has too many tracks",
        UnknownPeril = "unknown_peril": "A peril code is not recognised",
        UnknownRecordLength = "unknown_record_length": "The tracks have no dates, and the spec has no `years` or \
            `rates`",
        UnknownUnit = "unknown_unit": "A column's unit is unknown or implausible",
    }
    "Climate PCA" {
        AllMasked = "all_masked": "No grid point has a value in every sample",
        AmbiguousVariable = "ambiguous_variable": "Several variables vary in time, and `var` is not set",
        AssumedTimes = "assumed_times": "One trend spans several files without times",
        BadArea = "bad_area": "The cell areas are invalid",
        BadPacking = "bad_packing": "The scale factor or offset is invalid",
        CoordinateDiffers = "coordinate_differs": "The files have different coordinates",
        InfiniteValue = "infinite_value": "A value is infinite or an undeclared fill value",
        IrregularGrid = "irregular_grid": "The grid is irregular, and has no cell areas",
        LatDiffers = "lat_differs": "The files have different latitudes",
        LatLength = "lat_length": "The latitudes do not match the grid",
        LatOutOfRange = "lat_out_of_range": "A latitude is outside -90 to 90 degrees",
        LevelDiffers = "level_differs": "The files are at different vertical levels",
        LonDiffers = "lon_differs": "The files have different longitudes",
        MaskDiffers = "mask_differs": "The samples have different missing values",
        MovingGrid = "moving_grid": "A coordinate of the grid differs between samples",
        NetcdfHeaderTooLong = "netcdf_header_too_long": "The NetCDF header exceeds its size limit",
        NetcdfMalformed = "netcdf_malformed": "The NetCDF header is malformed",
        NetcdfTruncated = "netcdf_truncated": "The NetCDF file is truncated",
        NetcdfUnreadable = "netcdf_unreadable": "The NetCDF file cannot be read",
        NoLatitude = "no_latitude": "The files have no latitudes",
        NoTime = "no_time": "The files have no usable time coordinate",
        NotConverged = "not_converged": "The eigensolver did not converge",
        NotNetcdf = "not_netcdf": "The file is not in NetCDF format",
        NotNumeric = "not_numeric": "The variable is not numeric",
        RankDeficient = "rank_deficient": "The data has fewer modes than requested",
        RepeatedMeridian = "repeated_meridian": "The first and the last longitude are the same meridian",
        RepeatedSamples = "repeated_samples": "A file or a time occurs twice",
        ShapeDiffers = "shape_differs": "The files have different grid shapes",
        StrictWarning = "strict_warning": "The files cause a warning, and `strict` is set",
        TooFewSamples = "too_few_samples": "The data has too few samples",
        TooManyFillValues = "too_many_fill_values": "The variable has too many fill values",
        UndeclaredFillValue = "undeclared_fill_value": "A value seems to mark missing data, but is not declared as such",
        UnitsDiffer = "units_differ": "The files have units that cannot be converted",
        UnknownDimension = "unknown_dimension": "A dimension may hold either levels or ensemble members",
        UnknownVariable = "unknown_variable": "The file has no such variable",
        ValueTooLarge = "value_too_large": "A value exceeds 1e60 in magnitude",
        VariableDiffers = "variable_differs": "The files' variables have different names",
        WrongRank = "wrong_rank": "The variable has an unsupported number of dimensions",
    }
    "Video" {
        AudioUnreadable = "audio_unreadable": "An audio track is damaged",
        ColoursLost = "colours_lost": "The output cannot record the source's colour space or range",
        Conflicting = "conflicting": "Two encoder settings contradict each other",
        EncodeFailed = "encode_failed": "ffmpeg could not encode the video",
        FfmpegMissing = "ffmpeg_missing": "The agent has no working ffmpeg",
        FrameTooLarge = "frame_too_large": "The frame size exceeds its limit",
        InputDamaged = "input_damaged": "The input has corrupt packets",
        InputIsAPlaylist = "input_is_a_playlist": "The input references other files or URLs",
        InputTruncated = "input_truncated": "The input is truncated",
        InputUnreadable = "input_unreadable": "ffmpeg cannot read the input",
        MissingAudio = "missing_audio": "An audio track is empty or has gaps",
        MuxFailed = "mux_failed": "ffmpeg could not write the output",
        NoFrames = "no_frames": "The input has no decodable frames",
        NoSuchTrack = "no_such_track": "An audio track is absent or empty",
        NoVideo = "no_video": "The input has no video stream",
        NonMonotonicTimestamps = "non_monotonic_timestamps": "The input has discontinuous or duplicate timestamps",
        NotLossless = "not_lossless": "A lossless encode would change the pixels",
        OutputMismatch = "output_mismatch": "The container did not preserve the encoded frames",
        SegmentMismatch = "segment_mismatch": "The encoded segments cannot be joined",
        TimeOutOfRange = "time_out_of_range": "A timestamp is outside the supported range",
        TooManyFrames = "too_many_frames": "The input has too many frames",
        TrackDropped = "track_dropped": "A video, audio or subtitle track cannot be kept",
        UnsupportedCodec = "unsupported_codec": "The container does not support the codec",
        UnsupportedInput = "unsupported_input": "The input's streams or formats are not supported",
    }
}
