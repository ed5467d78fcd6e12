//! Problem codes and their documentation, from which `hub/docs/reference/errors.md` is generated.

macro_rules! codes {
    ($($variant:ident $name:literal $status:literal $retryable:ident $title:literal $page:literal $example:literal;)*) => {
        /// The machine-readable cause of an error response.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Code {
            $(#[doc = $title] $variant,)*
        }

        impl Code {
            pub const ALL: &'static [Code] = &[$(Code::$variant,)*];

            /// The snake_case name used in `code` and in `/docs/errors/<code>`.
            pub fn name(self) -> &'static str {
                match self { $(Code::$variant => $name,)* }
            }

            /// The HTTP status. [`Code::InvalidRequest`] uses 422 instead when it reports field errors.
            pub fn status(self) -> u16 {
                match self { $(Code::$variant => $status,)* }
            }

            /// Whether the same request may succeed later.
            pub fn retryable(self) -> bool {
                match self { $(Code::$variant => codes!(@ $retryable),)* }
            }

            /// A short title that is the same for every occurrence.
            pub fn title(self) -> &'static str {
                match self { $(Code::$variant => $title,)* }
            }

            /// An explanation of the cause and the remedy.
            pub fn page(self) -> &'static str {
                match self { $(Code::$variant => $page,)* }
            }

            /// An example of `detail`.
            pub fn example(self) -> &'static str {
                match self { $(Code::$variant => $example,)* }
            }
        }
    };
    (@ yes) => { true };
    (@ no) => { false };
}

codes! {
    InvalidRequest "invalid_request" 400 no "Malformed request"
        "The body is not valid JSON, or a query parameter or header is malformed. With status 422, a field has an invalid value, and `errors` identifies each such field by JSON pointer. Nothing was applied."
        "#/priority: expected an integer from 0 to 9";
    IncompatibleClient "incompatible_client" 400 no "Incompatible client"
        "The client's release is too far from the hub's: the cluster format in the request's `Forge-Version` header \
         differs from the hub's by more than one. Install the same release of the client as the hub runs. Nothing was \
         applied."
        "the client is 0.7.0 (cluster format 7), but the hub is 0.5.0 (cluster format 5); install release 0.5.0 of the client";
    UnknownField "unknown_field" 422 no "Unknown field"
        "Unknown fields are rejected so that a typo is never silently ignored. `errors` identifies the field and `suggestions` has the closest match. Nothing was applied."
        "#/spec/sample: unknown field `sample`";
    UnknownKind "unknown_kind" 422 no "Unknown job kind"
        "This hub does not support the job kind in `kind`. `suggestions` has the closest match."
        "#/kind: unknown job kind `monte_calro`";
    UnknownModel "unknown_model" 422 no "Unknown model"
        "`spec.model` is misspelt, or names a model that is not built in. `detail` lists the built-in ones. Choose one of them, or run your own model as a Python function or a program."
        "#/spec/model: unknown model `american`";
    DigestMismatch "digest_mismatch" 422 no "Checksum mismatch"
        "A blob is addressed by the BLAKE3 digest of its contents, and the uploaded data has a different digest. Nothing was stored. Hash the file again and repeat the upload."
        "checksum mismatch: expected blake3:90aa…, got blake3:41c7…; nothing was stored";
    BlobLost "blob_lost" 404 no "File lost"
        "No node has an intact copy of the file. `forge cluster status` lists lost files with the jobs that they affect. Upload an input again, or submit the job again to replace an output."
        "blob blake3:41c7… is lost: no node has an intact copy";
    BlobMissing "blob_missing" 422 no "Input blob not found"
        "A spec can only refer to blobs in its own project. Upload the file first: `forge blob put FILE` prints its digest."
        "#/spec/A: the project has no blob blake3:41c7…";
    BadSignature "bad_signature" 403 no "Invalid signed URL"
        "A signed URL is valid for one method on one blob of one project, with a fixed size or range, until it \
         expires. Request a new URL with `POST /v1/blobs/sign`. The URLs that an agent gets with a lease are valid \
         only while it holds that lease."
        "invalid signature";
    OffsetMismatch "offset_mismatch" 409 no "Upload offset mismatch"
        "A resumed upload must continue where the previous upload to this node stopped. `upload_offset` has that position, as does the response to a HEAD request for the same URL."
        "the upload is at byte 1048576; resume with Upload-Offset: 1048576, or restart from 0";
    UnsupportedCodec "unsupported_codec" 422 no "Codec not supported by the container"
        "The output container does not support one of the selected codecs. Choose a different container or codec."
        "#/spec/video/codec: webm does not support ffv1";
    NotSupported "not_supported" 422 no "Not supported"
        "The request is well-formed, but this node cannot serve it. `detail` names the missing capability. Try another node, or ask the operator."
        "this node has no blob storage";
    TooLargeInline "too_large_inline" 422 no "Inline size limit exceeded"
        "Specs and shard results are stored in the log and are limited to 64 KiB each. Upload large inputs as blobs, or split the job."
        "#/spec: the spec is 91,204 bytes; the limit is 65,536";
    Unauthenticated "unauthenticated" 401 no "Missing or invalid API key"
        "The request has no API key, or the key is mistyped, revoked, expired or from another cluster. Send `Authorization: Bearer fk_…`. If your key has been revoked or has expired, ask an administrator of your project for a new one."
        "API key k9 has been revoked";
    Forbidden "forbidden" 403 no "Permission denied"
        "The API key is valid but lacks a scope, its user is not an administrator, or the object is someone else's. `detail` says which. Use a key with that scope, or ask an administrator of the project."
        "this API key may not submit a job: it needs the scope `jobs:write`";
    EnrolmentSpent "enrolment_spent" 403 no "Enrolment token already used"
        "The token has enrolled as many agents as it allows. Create a new one with `forge invite --provider`, and add `--reusable` for a fleet."
        "the enrolment token has already been used; request a new one";
    TokenUnknown "token_unknown" 403 no "Expired or unknown token"
        "The token has expired, was revoked, or belongs to another cluster. Create a new one with `forge invite --provider` or `forge invite --node`."
        "the token is expired, revoked or unknown; request a new one";
    NotFound "not_found" 404 no "Not found"
        "The object does not exist, has been deleted, or belongs to a project that this key cannot access. The hub gives the same answer in each case, so that nobody can discover the objects of other projects. Check the ID, and that you are using the key of the right project and cluster."
        "job j1842 not found";
    NotYetCreated "not_yet_created" 404 no "Not yet created"
        "The object was created after the point in time requested with `?at=`. Ask for a later point, or leave out `at` to read the present state."
        "job j1842 not found as of event 1200; it was created later";
    PointInTimeUnsupported "point_in_time_unsupported" 400 no "Point-in-time read not supported"
        "`?at=` works for any read that is derived from the log. It does not apply to writes, node health, recent \
         activity, tasks, blob contents or exports. Leave out `at` for those requests."
        "this operation does not accept `at`";
    MethodNotAllowed "method_not_allowed" 405 no "Method not allowed"
        "The path exists, but not for this HTTP method. Use one of the methods in the response's `Allow` header."
        "/v1/plans supports only POST";
    IdempotencyInFlight "idempotency_in_flight" 409 yes "Request already in progress"
        "A request with this `Idempotency-Key` is still being processed, so its outcome is unknown. Retry with the same key after `Retry-After`."
        "a request with this Idempotency-Key is still in progress; try again";
    PlanChanged "plan_changed" 409 no "Plan changed"
        "The request differs from the one that gave the plan in `expect_plan`, or the hub would now split the job differently. The response includes both digests. Request a new plan and review it."
        "expected plan blake3:41c7…, but the plan is now blake3:90aa…";
    InvalidTransition "invalid_transition" 409 no "Invalid state transition"
        "The object's current state does not allow this operation. For example, a job that has succeeded can no longer be cancelled. `detail` names the state. Read the object again to see what has happened to it."
        "cancel: job already succeeded at index 1907";
    NotFinished "not_finished" 409 no "Job not finished"
        "The job is still queued or running, so it has no result yet. Wait for it to finish, for example with `GET /v1/jobs/{id}?wait=60s`, and then request the result again. For the outputs of the tasks that have finished so far, request the archive with `partial=true`."
        "job j1842 is running";
    NoResult "no_result" 409 no "Job has no result"
        "The job failed or was cancelled. Its `error` field has the reason. If it is a job of your own programs, the tasks that succeeded still have their results, which the archive delivers with `partial=true`, and `forge job retry` runs the others again."
        "job j1842 was cancelled: wrong seed";
    Recalled "recalled" 409 no "Results recalled"
        "The job's results, or its inputs, came from an agent that was later found to be wrong. Its `recall` field says why. Run the job again with `forge job retry`, or add `partial=true` to get the results as they are."
        "job j1842 was recalled: it contains unchecked results from an agent that was later proven wrong";
    QuotaExceeded "quota_exceeded" 409 no "Quota exceeded"
        "The request exceeds the project's available credits, one of its quotas (credits, blobs, accumulator memory or uploads), or the job's own `max_credits`. `detail` has the figures. Reduce the request, raise the limit with `forge project set`, or add credits."
        "the job needs 21.000000 credits; the project has 9.750000 available";
    QuorumAtRisk "quorum_at_risk" 409 no "Quorum at risk"
        "Removing this node would leave the cluster without a majority of healthy voters. Restore or add another node first."
        "without n2, only 1 of 2 voters would be reachable; 2 are required";
    HistoryArchived "history_archived" 410 no "History unavailable on this node"
        "This node does not have the log segments that contain the requested events. Try another node, or wait until this one has fetched them."
        "events before 65,712 are not on this node";
    HistoryPruned "history_pruned" 410 no "History pruned"
        "The operator has exported the oldest part of the log and deleted it from every node. `pruned_index` is the last event that is gone. Ask for a later point, or ask the operator for the export, which `forge audit serve` can open."
        "the log has been pruned up to event 65540";
    HistoryBeforeUpgrade "history_before_upgrade" 410 no "History precedes an upgrade"
        "The events up to `last_index` have an earlier cluster format. The hub lists and exports them, but only `release` can replay them to find a past state. Ask for a later point, or open an export with that release's `forge audit serve`."
        "only release 0.4.0 can replay the events up to 65540, which precede an upgrade";
    StaleEtag "stale_etag" 412 no "Stale ETag"
        "The object has changed since it was read, so `If-Match` no longer matches. Fetch it again before retrying."
        "the job is at j1842@1911, not j1842@1907";
    PayloadTooLarge "payload_too_large" 413 no "Request body too large"
        "JSON bodies are limited to 1 MiB; upload large inputs as blobs. Blobs are limited by the project's quota."
        "request body exceeds 1 MiB";
    UnsupportedMediaType "unsupported_media_type" 415 no "Unsupported media type"
        "Request bodies must be JSON. Send `Content-Type: application/json`, or omit the body."
        "expected Content-Type application/json, got text/plain";
    Unschedulable "unschedulable" 422 no "Job cannot be scheduled"
        "No enrolled agent meets the job's requirements. Relax the requirements, enrol a suitable agent, or set `allow_wait`."
        "no agent class has gpu `h100`";
    IdempotencyKeyReuse "idempotency_key_reuse" 422 no "Idempotency key reused"
        "An `Idempotency-Key` is bound to one request for 24 hours. Use a new key for each distinct request."
        "this Idempotency-Key was used for a different request at index 1842";
    RateLimited "rate_limited" 429 yes "Too many requests"
        "The project has reached a rate or concurrency limit. Retry after `Retry-After`."
        "the project has reached its limit of 8 concurrent uploads per node";
    Overloaded "overloaded" 503 yes "Node overloaded"
        "The node has reached its limit of connections, requests, queued jobs or open files, or a read timed out. Nothing was applied. Retry after `Retry-After`, or try another node."
        "the node has reached its connection limit; try again";
    Internal "internal" 500 yes "Internal error"
        "This is a bug or a failure in the hub. Search the node's log for the request ID. The request may have been applied, so retry it with the same `Idempotency-Key`."
        "internal error; search the node's log for the request ID";
    NoLeader "no_leader" 503 yes "No leader"
        "An election is in progress, a majority of the nodes is down, or this node cannot reach the leader. In the last case, `leader` names it. Nothing was applied. Retry, preferably on another node."
        "the cluster has no leader; try again";
    Forming "forming" 503 yes "Cluster is forming"
        "The cluster has just been created, and accepts no writes until all of its declared nodes have joined and can \
         vote. Nothing was applied. Retry. If this lasts, the log of the missing node says what it is waiting for."
        "the cluster is still forming, and accepts work once all of its nodes have joined; try again";
    ReplicaBehind "replica_behind" 503 yes "Replica behind"
        "This node has not yet reached the index in `Forge-Min-Index`. Retry, or try another node."
        "this node is at index 18,442, but the request requires 18,460";
    Draining "draining" 503 yes "Node shutting down"
        "The node is draining its connections. Nothing was applied. Try another node."
        "node n2 is draining";
    StorageDegraded "storage_degraded" 503 yes "Storage degraded"
        "The node's disk is full, failing or hanging, or the node is repairing a damaged file. Nothing was applied. Try again or use another node; `forge cluster status` shows the cause."
        "node n2 is low on disk space";
    BlobStoreUnavailable "blob_store_unavailable" 503 yes "Blob store unavailable"
        "The object store is unreachable, or denies access to this node. In a cluster without an object store, this \
         means that a node that may have the blob is unreachable. See the node's log for the cause. Nothing was \
         applied. An interrupted upload can be resumed from the offset that a HEAD request returns."
        "the object store is unreachable";
    OutcomeUnknown "outcome_unknown" 504 yes "Outcome unknown"
        "The leader failed while it was committing the request, or the request timed out, so the request may or may \
         not have been applied. Retry with the same `Idempotency-Key`, which guarantees that it is applied at most \
         once."
        "the request may or may not have been applied; retry with the same Idempotency-Key";
}

impl Code {
    /// Returns the code with this name, if there is one.
    pub fn named(name: &str) -> Option<Code> {
        Code::ALL.iter().copied().find(|c| c.name() == name)
    }

    /// Returns `unknown` if a request that failed with this code may have been applied, otherwise `not_applied`.
    pub fn outcome(self) -> &'static str {
        match self {
            Code::Internal | Code::OutcomeUnknown | Code::IdempotencyInFlight => "unknown",
            _ => "not_applied",
        }
    }

    /// Returns the seconds for the response's `Retry-After` header, or `None` if a retry would not help.
    pub fn retry_after_s(self) -> Option<u32> {
        self.retryable().then_some(1)
    }

    /// Returns the path of the code's documentation: `/docs/errors/<code>`.
    pub fn path(self) -> String {
        format!("/docs/errors/{}", self.name())
    }

    /// Renders the Markdown page that is served at [`Code::path`].
    pub fn document(self) -> String {
        let example = crate::Problem::new(self, self.example()).to_value();
        let example = serde_json::to_string_pretty(&example).unwrap_or_default();
        format!(
            "# {}\n\n`{}` · HTTP {} · {} · outcome: {}\n\n{}\n\n## Example\n\n```json\n{example}\n```\n",
            self.title(),
            self.name(),
            self.status(),
            if self.retryable() { "retryable" } else { "not retryable" },
            self.outcome(),
            self.page(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_is_snake_case_and_documented() {
        for code in Code::ALL {
            assert!(code.name().bytes().all(|b| b.is_ascii_lowercase() || b == b'_'), "{}", code.name());
            assert_eq!(Code::named(code.name()), Some(*code));
            assert!(code.page().len() > 40 && !code.example().is_empty(), "{}", code.name());
            assert!(code.document().contains(code.example()));
        }
    }

    #[test]
    fn outcome_is_unknown_only_if_the_request_may_have_been_applied() {
        let unknown = |c: &Code| matches!(c.status(), 500 | 504) || *c == Code::IdempotencyInFlight;
        for code in Code::ALL {
            assert_eq!(code.outcome() == "unknown", unknown(code), "{}", code.name());
        }
    }
}
