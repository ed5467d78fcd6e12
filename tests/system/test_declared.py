"""Clusters whose nodes all start with the same names and secret, and the end of an operator's access."""

from __future__ import annotations

import json
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import FORGE, Cluster, free_ports, wait_until

NODES = ["a", "b", "c"]
CONFLICT = 7


class Declared(Cluster):
    """Three nodes with one port, each at a loopback address of its own."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.port = free_ports(1)[0]
        self.make_current()
        self.names = ",".join(f"{self.address(node)}:{self.port}" for node in NODES)

    def address(self, node: str) -> str:
        return f"127.0.116.{ord(node[0])}"

    def launch(self, node: str, secrets: str = "secrets") -> None:
        options = f"--listen {self.address(node)}:{self.port} --nodes {self.names} --secret-file {secrets}/nodes.env"
        self.spawn(node, [FORGE, "hub", "start", "--data", node, *options.split()])

    def wipe(self, node: str) -> None:
        self.kill(node)
        shutil.rmtree(node)
        Path(f"{node}.log").unlink()

    def wait_for_log(self, node: str, text: str) -> None:
        wait_until(lambda: text in self.log(node), f"`{text}` in the log of {node}")

    def wait_for_members(self, *ids: str) -> None:
        def is_whole() -> bool:
            done = self.run([FORGE, "cluster", "status", "-o", "json"])
            return done.returncode == 0 and [member["id"] for member in json.loads(done.stdout)["members"]] == [*ids]

        wait_until(is_whole, f"the members {ids}")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Declared]:
    with Declared(tmp_path) as cluster:
        yield cluster


def test_cluster_forms_by_itself_and_survives_lost_disks_and_a_new_secret(cluster: Declared) -> None:
    cluster.forge(f"hub secrets secrets --nodes {cluster.names}")
    cluster.forge(f"hub secrets secrets --nodes {cluster.names}", code=CONFLICT)
    token = Path("secrets/agents.env").read_text().strip().partition("=")[2]
    agent = [FORGE, "agent", "run", "--data=agent", "--cpus=1", "--allow-project=default", f"--python={sys.executable}"]
    cluster.spawn("agent", agent, {"FORGE_AGENT_TOKEN": token})
    for node in ("a", "b"):
        cluster.launch(node)
    cluster.wait_for_log("a", "a cluster is founded only if all of them answer")
    cluster.launch("c")
    cluster.wait_for_members("n1", "n2", "n3")
    assert cluster.forge("run --allow-wait -- echo hello") == "hello"
    Path("upload").write_text("kept")
    blob = cluster.forge("blob put upload -o id")

    # No node has stored a secret that was made for somebody else, or the cluster's own.
    cluster_secret = Path("secrets/nodes.env").read_text().split("=")[-1]
    for secret in (cluster_secret, token, Path("secrets/admin.key").read_text()):
        for path in Path("a").rglob("*"):
            assert not path.is_file() or secret.strip()[-30:].encode() not in path.read_bytes(), path

    # The first admin key stays revoked, although the first secret still has its digest.
    first_key = Path("secrets/admin.key").read_text().strip()
    cluster.variables["FORGE_KEY"] = cluster.json("key create --data a")["key"]
    cluster.forge("key revoke k5 --yes")
    cluster.wipe("a")
    cluster.launch("a")
    cluster.wait_for_members("n2", "n3", "n4")
    assert cluster.run([FORGE, "cluster", "status", "--key", first_key]).returncode not in (0, 8, 11)

    # The agent's directory still belongs to its token, which is older than the cluster's ID.
    cluster.stop("agent")
    cluster.respawn("agent")

    cluster.forge(f"hub secrets changed --nodes {cluster.names} --existing")
    for node in NODES:
        cluster.stop(node)
        cluster.launch(node, "changed")
        cluster.wait_for_members("n2", "n3", "n4")
    cluster.wipe("b")
    cluster.launch("b", "secrets")
    cluster.wait_for_log("b", "was started with another secret")
    cluster.stop("b")
    cluster.launch("b", "changed")
    wait_until(lambda: "joined the cluster" in cluster.log("b"), "b to join")
    wait_until(lambda: cluster.run([FORGE, "cluster", "status"]).returncode == 0, "a whole cluster")
    assert cluster.forge("run --allow-wait -- echo again") == "again"
    cluster.forge(f"blob get {blob} download")
    assert Path("download").read_text() == "kept"

    for node in ("a", "b"):
        cluster.wipe(node)
    for node in ("a", "b"):
        cluster.launch(node, "changed")
    cluster.wait_for_log("a", "a cluster exists, but has no leader")


def test_cluster_that_was_set_up_by_hand_can_be_declared(cluster: Declared) -> None:
    for node in NODES:
        cluster.variables["FORGE_KEY"] = Path("a/admin.key").read_text().strip() if cluster.urls else ""
        token = f"--join {cluster.forge('invite --node -o id')}" if cluster.urls else ""
        cluster.forge(f"hub init --data {node} --listen {cluster.address(node)}:{cluster.port} {token}")
        cluster.urls[node] = cluster.serve(node, f"hub start --data {node}")["url"]
        cluster.variables.update(FORGE_URL=",".join(cluster.urls.values()), FORGE_CA="ca.pem")
        shutil.copy("a/ca.pem", "ca.pem")
    cluster.wait_for_members("n1", "n2", "n3")

    # A node that joins again with a token does not leave its former self behind either.
    token = cluster.forge("invite --node -o id")
    cluster.wipe("c")
    rejoin = [FORGE, *f"hub init --data c --listen {cluster.address('c')}:{cluster.port} --join {token}".split()]
    wait_until(lambda: cluster.run(rejoin).returncode == 0, "c to join again")

    cluster.forge(f"hub secrets secrets --nodes {cluster.names} --existing")
    with open("c/node.toml", "a") as file:
        file.write("\n[scrub]\nperiod_seconds = 12345\n")
    cluster.launch("c")
    cluster.wait_for_members("n1", "n2", "n4")
    cluster.wipe("b")
    cluster.launch("b")
    cluster.wait_for_members("n1", "n4", "n5")
    assert "period_seconds = 12345" in Path("b/node.toml").read_text()


def test_disk_that_is_mounted_late_is_used(cluster: Declared) -> None:
    cluster.forge(f"hub secrets secrets --nodes {cluster.names}")
    for node in NODES:
        cluster.launch(node)
    cluster.wait_for_members("n1", "n2", "n3")
    for node in NODES:
        cluster.kill(node)

    Path("a").rename("disk")
    cluster.launch("a")
    cluster.wait_for_log("a", "this node has no data, and is waiting")
    Path("a").rename("mount point")
    Path("disk").rename("a")
    cluster.wait_for_log("a", "the data directory now has a node")
    for node in ("b", "c"):
        cluster.launch(node)
    cluster.wait_for_members("n1", "n2", "n3")


def test_nodes_that_have_each_founded_a_cluster_object(cluster: Declared) -> None:
    names = cluster.names
    cluster.forge(f"hub secrets secrets --nodes {names}")
    for node, name in zip(NODES, names.split(","), strict=True):
        cluster.names = name
        cluster.launch(node)
        cluster.wait_for_log(node, "cluster formed")
        cluster.kill(node)

    cluster.names = names
    for node in NODES:
        cluster.launch(node)
    for node in NODES:
        cluster.wait_for_log(node, "The declared nodes are not one cluster")
    status = cluster.run([FORGE, "cluster", "status"])
    assert status.returncode != 0 and "another cluster answers at" in status.stdout + status.stderr

    for node in ("b", "c"):
        cluster.wipe(node)
    for node in ("b", "c"):
        cluster.launch(node)
    cluster.wait_for_members("n1", "n2", "n3")


def test_secret_must_be_generated(cluster: Declared) -> None:
    start = [FORGE, "hub", "start", "--data", "a", "--nodes", cluster.names]
    assert "cannot be chosen by hand" in cluster.run(start, {"FORGE_CLUSTER_SECRET": "changeme"}).stderr
    assert "needs the cluster's secret" in cluster.run(start).stderr
    assert not Path("a").exists()


def test_failed_join_founds_no_hub(cluster: Declared) -> None:
    assert cluster.run([FORGE, "hub", "init", "--data=a", "--join=fn_mistyped"]).returncode != 0
    start = cluster.run([FORGE, "hub", "start", "--data=a", "--listen=127.0.0.1:0"], timeout=60)
    assert (start.returncode, "was meant to join a cluster" in start.stderr) == (CONFLICT, True), start.stderr


def test_creation_that_was_cut_short_is_repeated(cluster: Declared) -> None:
    """A node that crashed before it had written node.toml has never run, so its files are discarded."""
    cluster.names = f"{cluster.address('a')}:{cluster.port}"
    cluster.forge(f"hub secrets secrets --nodes {cluster.names}")
    cluster.forge("hub init --data a --listen 127.0.0.1:0")
    Path("a/node.toml").unlink()
    cluster.launch("a")
    assert cluster.processes["a"].wait(60) != 0, "files without the mark of an attempt may be a real node's"
    Path("a/joining").touch()
    cluster.launch("a")
    cluster.wait_for_members("n1")


def test_tokens_for_nodes_end_with_their_creator_or_when_revoked(cluster: Declared) -> None:
    cluster.port = 0
    cluster.start_team()
    as_olga = {"FORGE_CONFIG_DIR": "olga"}
    invitation = re.search(r"fi_\S+", cluster.forge("invite olga --operator"))
    assert invitation
    assert "other keys" not in cluster.run([FORGE, "join", invitation[0]], as_olga).stderr
    olgas = json.loads(cluster.forge("invite --node --ttl 30d -o json", variables=as_olga))
    own = cluster.json("invite --node")

    def listed() -> list[str]:
        return [token["id"] for token in cluster.json("invite list --node")["data"]]

    assert listed() == [olgas["id"], own["id"]]
    second = re.search(r"fi_\S+", cluster.forge("invite self", variables=as_olga))
    assert second
    assert "other keys" in cluster.run([FORGE, "join", second[0]], {"FORGE_CONFIG_DIR": "laptop"}).stderr
    cluster.forge("user remove olga --yes")
    assert listed() == [own["id"]]
    cluster.forge(f"invite revoke {own['id']} --yes")
    assert listed() == []
    for token in (olgas, own):
        joined = cluster.run([FORGE, *f"hub init --data n2 --listen 127.0.0.1:0 --join {token['token']}".split()])
        assert "was revoked" in joined.stderr, joined.stderr
