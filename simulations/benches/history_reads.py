"""The requests that `history.py` measures, and the reasons why some may cost more with a longer history.

A read with `AGE` is measured twice: for the `old` jobs, which precede the history, and the `recent` ones, which follow
it. `history.py` fills in the placeholders.

One exception shows only in "first_cpu_ms". The first read of a past state (`at`, `/v1/log`, or the `to` of
a statement) replays up to 524,288 events, because past states are not stored.
"""

READS = """
/docs/errors/forbidden
/livez
/metrics
/readyz
/version
/v1/activity
/v1/agents
/v1/agents/enrolments
/v1/agents/summary
/v1/agents/{agent}
/v1/agents/{agent}/explain
/v1/agents/{agent}/tasks
/v1/backup/objects/{AGE[blob]}
/v1/blobs
/v1/blobs?job={AGE[job]}
/v1/blobs?unused=true
/v1/blobs/{AGE[blob]}
/v1/blobs/{AGE[blob]}/blocks
/v1/cluster
/v1/cluster/summary
/v1/cluster/retention
/v1/cluster/scheduling
/v1/cluster/tokens
/v1/events
/v1/events?order=desc
/v1/events?after={AGE[index]}
/v1/events?subject={recent[job]}
/v1/groups/{AGE[group]}
/v1/jobs
/v1/jobs?order=asc
/v1/jobs?collapse=true
/v1/jobs?order=desc&name=AGE&owner=self&limit=1
/v1/jobs?order=desc&name=missing&owner=self&limit=1
/v1/jobs?owner=self
/v1/jobs?owner=AGE
/v1/jobs?label.team=team-1
/v1/jobs?label.age=AGE
/v1/jobs?state=failed
/v1/jobs?state=running
/v1/jobs?state=cancelled
/v1/jobs?kind=monte_carlo
/v1/jobs?group=AGE
/v1/jobs?created_after={AGE[time]}
/v1/jobs?created_before={AGE[time]}
/v1/jobs?search=job
/v1/jobs/summary
/v1/jobs/summary?owner=self
/v1/jobs/summary?group=AGE
/v1/jobs/{AGE[job]}
/v1/jobs/{AGE[job]}?at={AGE[index]}
/v1/jobs/{AGE[simulation]}/convergence
/v1/jobs/{AGE[job]}/archive
/v1/jobs/{AGE[job]}/changes
/v1/jobs/{AGE[job]}/disputes
/v1/jobs/{AGE[job]}/explain
/v1/jobs/{AGE[job]}/inputs
/v1/jobs/{AGE[job]}/inputs/in
/v1/jobs/{AGE[job]}/receipt
/v1/jobs/{AGE[job]}/result
/v1/jobs/{AGE[job]}/shards
/v1/jobs/{AGE[simulation]}/shards
/v1/jobs/{AGE[job]}/tasks
/v1/jobs/{AGE[job]}/tasks/summary
/v1/jobs/{AGE[job]}/tasks/0
/v1/jobs/{AGE[job]}/tasks/0/files
/v1/jobs/{AGE[job]}/tasks/0/files/out
/v1/jobs/{AGE[job]}/tasks/0/inputs
/v1/jobs/{AGE[job]}/tasks/0/invocation
/v1/jobs/{AGE[job]}/tasks/0/log
/v1/jobs/{AGE[call]}/values
/v1/jobs/{AGE[job]}/watch
/v1/keys
/v1/keys/{key}
/v1/ledger/accounts
/v1/ledger/spending?by=day
/v1/ledger/spending?by=user
/v1/ledger/statements?limit=50&account=job:{recent[job]}:escrow
/v1/ledger/statements?limit=50
/v1/ledger/statements?limit=50&to={recent[time]}
/v1/ledger/statements?from={recent[time]}
/v1/log?from={AGE[index]}
/v1/log?order=desc
/v1/log/pruning
/v1/payouts
/v1/pools
/v1/prices
/v1/projects
/v1/projects/{project}
/v1/projects/{project}/quota
/v1/projects/{project}/retention
/v1/providers
/v1/providers/{provider}
/v1/providers/{provider}/earnings
/v1/providers/{provider}/held
/v1/providers/{provider}/receipt
/v1/shards/{AGE[job]}.0
/v1/shards/{AGE[simulation]}.0
/v1/shards/{AGE[job]}.0/explain
/v1/usage
/v1/users
/v1/users/{user}
/v1/verification
""".split()

WHOLE_SEGMENTS = "the log's index selects whole segments of 65,536 events, and the smaller history does not fill one"
NO_INDEX = "parts of texts have no index, so a page of rare matches reads up to 10,000 jobs"

#: Reads that are measured, but whose ratio is not checked.
EXCEPTIONS = {
    "/v1/blobs/usage": "ranks all jobs that hold files, in memory; an index by size would cost every upload",
    "/v1/state/digest": "covers the whole state, which includes the files and idempotency keys of retired jobs",
    "/v1/events?subject={old[job]}": WHOLE_SEGMENTS,
    "/v1/events?type=key.created": WHOLE_SEGMENTS,
    "/v1/ledger/statements?limit=50&account=job:{old[job]}:escrow": WHOLE_SEGMENTS,
    "/v1/ledger/statements?limit=50&to={old[time]}": "only the larger history has moved these events to the archive",
    "/v1/jobs?search=AGE": NO_INDEX,
    "/v1/jobs?name_prefix=missing": NO_INDEX,
    "/v1/jobs?command=missing": NO_INDEX,
    "/v1/jobs?file=missing": NO_INDEX,
    "/v1/jobs/summary?owner=self&label.team=team-1": "only single filters have totals, so this reads the rarer one's jobs",
}

#: Operations that return neither one page nor one object.
NOT_MEASURED = {
    "explainAttempt": "replays the log up to the assignment, like a read with `at`",
    "exportLog": "returns the whole log",
    "getBackup": "returns a snapshot and the records of all jobs",
}
