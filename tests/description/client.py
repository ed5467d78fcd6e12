"""Runs a job through the client that check.sh generates from /openapi.json."""

import os
import uuid

from forge_client import AuthenticatedClient
from forge_client.api.explain import explain_job
from forge_client.api.jobs import get_job, get_job_result, list_jobs, list_shards, submit_job
from forge_client.models import (
    Job, JobState, MonteCarloJobRequest, MonteCarloJobRequestKind, MonteCarloResult, MonteCarloSpec,
    MonteCarloSpecEuropean, MonteCarloSpecEuropeanOption, MonteCarloSpecModel, Problem, Reason, ShardState,
)

# The Black-Scholes price of the option below.
EXPECTED_PRICE = 10.4506
OPTION = MonteCarloSpecEuropean(spot=100, strike=100, rate=0.05, volatility=0.2, maturity=1, option=MonteCarloSpecEuropeanOption.CALL)
SPEC = MonteCarloSpec(model=MonteCarloSpecModel.EUROPEAN, params=OPTION, samples=100_000, seed=1)

client = AuthenticatedClient(base_url=os.environ["FORGE_URL"], token=os.environ["FORGE_KEY"], raise_on_unexpected_status=True)
request = MonteCarloJobRequest(kind=MonteCarloJobRequestKind.MONTE_CARLO, spec=SPEC)
key = str(uuid.uuid4())

job = submit_job.sync(client=client, body=request, idempotency_key=key)
assert isinstance(job, Job), job
retry = submit_job.sync(client=client, body=request, idempotency_key=key)
assert retry == job, f"the retry returned a different job: {retry}"

job = get_job.sync(job.id, client=client, wait="60s")
assert job.state is JobState.SUCCEEDED, job
result = get_job_result.sync(job.id, client=client)
assert isinstance(result, MonteCarloResult), result
assert abs(result.mean.value - EXPECTED_PRICE) < 5 * result.stderr.value, result

assert [listed.id for listed in list_jobs.sync(client=client).data] == [job.id]
assert {shard.state for shard in list_shards.sync(job.id, client=client).data} == {ShardState.COMPLETED}
assert explain_job.sync(job.id, client=client).reason is Reason.JOB_FINISHED
missing = get_job.sync("j999999", client=client)
assert isinstance(missing, Problem) and missing.code == "not_found", missing

print(f"{job.id}: {result.mean.value:.4f} ± {result.stderr.value:.4f}")
