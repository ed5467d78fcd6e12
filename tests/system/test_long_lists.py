"""The CLI follows lists that are longer than the largest page."""

from collections.abc import Iterator

import pytest
from cluster import Cluster

import forge_hub

COUNT = 510


@pytest.fixture(scope="module")
def node() -> Iterator[Cluster]:
    with Cluster() as started:
        started.start()
        yield started


def test_statement_is_complete_in_every_format(node: Cluster) -> None:
    with forge_hub.Client(node.urls["n1"], node.admin_key, node.ca) as admin:
        admin.request("POST", "/v1/projects", {"name": "ocean"})
        for _ in range(COUNT):
            admin.request("POST", "/v1/projects/ocean/credits", {"amount": "1"})
    balances = [f"{number + 1}.000000" for number in range(COUNT)]

    statement = node.json("ledger statement ocean")
    assert [entry["balance"] for entry in statement["entries"]] == balances
    assert (statement["opening"], statement["closing"]) == ("0.000000", balances[-1])
    rows = node.forge("ledger statement ocean -o csv").splitlines()
    assert [row.split(",")[-1] for row in rows] == ["balance", *balances]
    assert node.forge("ledger statement ocean -o table").count("credit.issued") == COUNT
    assert node.forge("ledger statement --journal -").count(statement["account"]) >= COUNT
