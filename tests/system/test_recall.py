"""A result whose agent is proven wrong after the job has succeeded."""

from __future__ import annotations

from pathlib import Path

import pytest
from cluster import Cluster, wait_until

from forge_hub import Client, ForgeWarning, JobRecalledError


def test_every_way_to_read_a_recalled_result_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with Cluster(tmp_path) as lab:
        lab.start_team()
        for name, value in lab.variables.items():
            monkeypatch.setenv(name, value)

        def start_agent(name: str, invitation: str, options: str = "") -> None:
            lab.sh(f"forge provider create {name}")
            token = lab.forge(f"invite --provider {name} {invitation} -o id")
            lab.forge(f"agent enrol {token} --data {name}")
            lab.serve(name, f"agent run --data {name} --cpus 1 {options}")

        # With no other agent, nothing can be checked.
        start_agent("dishonest", "", "--lie")
        hub = lab.enter_context(Client())
        spoilt = hub.kinds.monte_carlo("expr", expression="z0", samples=4000, shard_cells=1000, hist=[-1, 0, 1]).wait()
        assert "recalled" not in lab.sh(f"forge job result {spoilt.id} 2>&1")
        before = spoilt.save_receipt("before.json")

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
            line = f"job {verb.format(spoilt.id)}"
            said = lab.sh(f"forge {line} > printed", code=9)
            assert said.count("was recalled") == 1 and "--partial" in said, said
            assert Path("printed").read_text(), verb
            assert lab.sh(f"forge {line} --partial 2>&1").count("was recalled") == 1, verb
        for verb in ("job wait", "watch"):
            lab.forge(f"{verb} {spoilt.id}", code=9)

        # This handle last saw the job before its recall.
        with pytest.raises(JobRecalledError, match="partial=True"):
            spoilt.result()
        with pytest.warns(ForgeWarning, match="was recalled"):
            assert spoilt.result(partial=True).samples == 4000
        with pytest.raises(JobRecalledError):
            spoilt.result()
        with pytest.raises(JobRecalledError):
            spoilt.save("saved")
        with pytest.warns(ForgeWarning, match="was recalled"):
            assert (spoilt.save("saved", partial=True) / f"{spoilt.id}.json").exists()

        assert lab.json(f"audit receipt {before}")["job"]["recall"] is None
        assert "have been recalled" in lab.sh(f"forge job receipt {spoilt.id} after.json 2>&1")
        assert "✗ recalled" in lab.forge("audit receipt after.json -o table", code=9)
        assert spoilt.id in lab.forge("jobs --recalled -o id").split()
