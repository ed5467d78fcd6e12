"""A result whose agent is proven wrong after the job has succeeded."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from cluster import wait_until
from lab import Lab

from forge_hub import Client, ForgeWarning


def test_every_way_to_read_a_recalled_result_warns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with Lab(tmp_path) as lab:
        for name, value in lab.variables.items():
            monkeypatch.setenv(name, value)

        def start_agent(name: str, invitation: str, options: str = "") -> None:
            lab.sh(f"forge provider create {name}")
            token = lab.sh(f"forge invite --provider {name} {invitation} -o id").strip()
            lab.sh(f"forge agent enrol {token} --data {name}")
            assert lab.start(f"forge agent run --data {name} --cpus 1 {options}").readline()

        # With no other agent, nothing can be checked.
        own = json.loads(lab.sh("forge agent list -o json"))["data"][0]["id"]
        lab.sh(f"forge agent remove {own} --reason test --yes")
        start_agent("dishonest", "", "--lie")
        hub = lab.enter_context(Client())
        spoilt = hub.kinds.monte_carlo("expr", expression="z0", samples=4000, shard_cells=1000, hist=[-1, 0, 1]).wait()
        assert "recalled" not in lab.sh(f"forge job result {spoilt.id} 2>&1")

        start_agent("honest", "--anchor")
        hub.kinds.monte_carlo("expr", expression="z0", samples=100_000, shard_cells=1000).wait()
        wait_until(lambda: hub.job(spoilt.id).status()["result"].get("recalled_index"))
        for verb in (
            "result {}",
            "result {} -o json",
            "result {} -o csv",
            "result {} --save out",
            "result {} --plot a.svg",
        ):
            assert lab.sh(f"forge job {verb.format(spoilt.id)} 2>&1").count("was recalled") == 1, verb
        with pytest.warns(ForgeWarning, match="was recalled"):
            hub.job(spoilt.id).result()
        with pytest.warns(ForgeWarning, match="was recalled"):
            hub.job(spoilt.id).save("saved")
