"""A Python sweep has the same table and plot as a command's."""

from __future__ import annotations

import csv
import os
import re
import ssl
import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest
from cluster import Cluster

from forge_hub import Client, local


@pytest.fixture
def member(lab: Cluster) -> Iterator[Client]:
    with Client() as client:
        client._pins_packages = False
        yield client


def test_sweep_has_columns_in_the_cli_and_a_plot_in_the_dashboard(lab: Cluster, member: Client) -> None:
    job = member.map_async(lambda rate, model: {"loss": rate * 2}, [0.5, 0.25], ["a", 'b"\n'])
    assert job.result() == [{"loss": 1.0}, {"loss": 0.5}]
    browser = urllib.request.build_opener(
        urllib.request.HTTPSHandler(context=ssl._create_unverified_context()), urllib.request.HTTPCookieProcessor()
    )
    browser.addheaders = [("Sec-Fetch-Site", "same-origin"), ("Accept", "text/html")]
    with browser.open(f"{member.url}/login", f"key={lab.admin_key}&next=jobs/{job.id}".encode()) as response:
        page = response.read().decode()
    lab.forge(f"job wait {job.id}")
    table = lab.forge(f"job result {job.id} -o csv")
    assert re.findall(r"loss against \w+", page)[0] == "loss against rate"
    assert table.startswith("task,rate,model,state,")
    rows = [(row["rate"], row["model"], row["loss"]) for row in csv.DictReader(table.splitlines(keepends=True))]
    assert rows == [("0.5", "a", "1.0"), ("0.25", 'b"\n', "0.5")]


@pytest.mark.parametrize("batch_size", [1, 100])
def test_batching_does_not_change_the_table(hub: Client, batch_size: int) -> None:
    job = hub.options(batch_size=batch_size).map_async(lambda n: [-n, {"half": n / 2}, "\n1"][n % 3], range(900))
    assert job.result()[3:6] == [-3, {"half": 2.0}, "\n1"]
    expected = [(str(n), [{"result": -n}, {"half": n / 2}, {}][n % 3]) for n in range(900)]
    assert [(task.params["n"], task.fields) for task in job.tasks()] == expected
    for query, first in (("sort=fields.result&order=asc", 897), ("sort=params.n&order=desc", 899)):
        assert hub.request("GET", f"/v1/jobs/{job.id}/tasks?{query}")["data"][0]["task"] == first


def test_only_small_and_plain_arguments_are_shown(hub: Client) -> None:
    def train(item: int, config: Any, *others: Any, deep: bool) -> int:
        return 1 << 20_000

    job = hub.submit(train, 7, {"rate": 0.1, "layers": [1]}, "x" * 101, 1 << 20_000, None, deep=True)
    assert job.result() == 1 << 20_000
    (task,) = job.tasks()
    assert task.params == {"item": "0", "item_": "7", "rate": "0.1", "arg4": "None", "deep": "True"}
    assert task.fields == {}


def test_retry_shows_the_calls_that_it_reuses(hub: Client) -> None:
    job = hub.options(return_exceptions=True).map_async(lambda n: 6 // n, [2, 0])
    job.result()
    job.wait()
    retry = job.retry(lambda n: -1)
    assert retry.result() == [3, -1]
    assert [(task.params["n"], task.fields["result"]) for task in retry.tasks()] == [("2", 3), ("0", -1)]


def test_table_never_shows_a_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PIN", "123456789")
    with local(cpus=1, secrets=["PIN"], isolate=True) as hub:
        for batch_size, fields in ((1, {"pin": "***"}), (2, {})):
            job = hub.options(secrets=["PIN"], batch_size=batch_size).submit(lambda: {"pin": os.environ["PIN"]})
            assert job.result() == {"pin": "123456789"}
            assert job.tasks()[0].fields == fields
