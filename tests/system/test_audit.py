"""What an auditor does: reads events in one form, builds on them, and is told of new ones."""

import http.server
import json
import os
import re
import sqlite3
import sys
import threading
from collections import Counter
from decimal import Decimal
from pathlib import Path

import pytest
from cluster import ROOT, Cluster, wait_until
from pages import blocks
from rest import Rest

GUIDE = blocks((ROOT / "hub/docs/guides/events.md").read_text())
WAITING = {"kind": "null", "spec": {"shards": 1}, "allow_wait": True}


@pytest.fixture(autouse=True)
def folder_with_the_guides_scripts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for block in GUIDE:
        if block.file:
            Path(block.file).write_text(block.text)


def lines(file):
    return Path(file).read_text().splitlines() if Path(file).exists() else []


def follow(cluster, name, command, variables=None):
    """Start a follower whose cursor is `NAME.cursor`, and wait until that has a position."""
    cluster.spawn(name, ["sh", "-c", f"cd {Path.cwd()} && exec {command}"], variables)
    wait_until(lambda: lines(f"{name}.cursor"), "the cursor")


def follow_as_the_guide_does(cluster, name, variables):
    (command,) = (block.text for block in GUIDE if f"--cursor {name}.cursor" in block.text)
    follow(cluster, name, command, variables)


def issue_credits(cluster, count):
    """Record `count` events, exactly once each even if the leader changes."""
    script = f"""import forge_hub
transport = forge_hub.Client()._transport
for _ in range({count}):
    transport.json("POST", "/v1/projects/p4/credits", body={{"amount": "1"}})"""
    done = cluster.run([sys.executable, "-c", script], timeout=900)
    assert done.returncode == 0, done.stderr


def test_auditors_key_gets_no_variables_even_of_its_own_users_job():
    with Cluster() as cluster:
        ready = cluster.start_dev("--agents 0")
        operator = Rest(ready["url"], cluster.json("context list --current --show-key")["key"])

        def key_of_eva(*scopes):
            reply = operator.send("POST", "/v1/keys", {"label": "eva", "scopes": ["jobs:read", *scopes]})
            return Rest(ready["url"], reply.json["key"])

        auditor = key_of_eva("ledger:read", "audit:read")
        admin = key_of_eva("jobs:write", "blobs", "cluster:admin")
        request = {"kind": "command", "spec": {"argv": ["true"], "env": {"TOKEN": "secret"}}, "allow_wait": True}
        job = admin.send("POST", "/v1/jobs?project=demo", request).json["id"]
        assert admin.get(f"/v1/jobs/{job}").json["request"]["spec"]["env"] == {"TOKEN": "secret"}
        assert auditor.get(f"/v1/jobs/{job}").json["request"]["spec"]["env"] == {"TOKEN": "<hidden>"}


def test_one_report_traces_a_figure_to_its_machines_and_payments():
    with Cluster() as cluster:
        cluster.start_dev("--agents 3")
        job = cluster.json("submit monte_carlo model=pi samples=6e6 --shard-cells 100000 --verify critical")
        cluster.sh("forge invite eva --auditor > invitation; sh invitation")
        report = cluster.json(f"audit job {job['id']}")
        assert (report["figure"], report["submitter"]) == (job["result"]["summary"], "dev")
        assert report["request"]["spec"]["model"] == "pi"
        assert report["confirmed"] == report["total"] == len(report["shards"]) == 60
        assert all(
            shard["checked_by"] and shard["computed_by"] not in shard["checked_by"] for shard in report["shards"]
        )

        events = [json.loads(line) for line in cluster.forge("audit export - -o ndjson").splitlines()]
        earned = Counter()
        for event in events:
            if event.get("type") == "credit.accrued":
                earned[event["data"]["provider"]] += Decimal(event["data"]["payout"])
        assert {paid["provider"]: Decimal(paid["earned"]) for paid in report["payments"]} == earned
        assert cluster.forge(f"audit job {job['id']}").count(f" {job['id']}.") == 50


def test_auditor_reads_an_event_in_the_same_form_everywhere():
    with Cluster() as cluster:
        ready = cluster.start_dev("--agents 2")
        job = cluster.forge("submit monte_carlo model=pi samples=1e6 seed=18446744073709551557 --verify critical -o id")
        cluster.sh("forge invite eva --auditor > invitation; sh invitation")
        auditor = Rest(ready["url"], cluster.json("context list --current --show-key")["key"])
        cluster.sh("forge audit export all.forge; forge audit export -o ndjson hub.ndjson")
        cluster.forge("audit verify all.forge --write-json offline.ndjson")
        *events, trailer = map(json.loads, lines("offline.ndjson"))
        assert trailer["last"] == len(events) and any("cause" in event for event in events)

        assert lines("hub.ndjson")[: len(events)] == lines("offline.ndjson")[:-1]
        for path in ("/v1/log?limit=500", "/v1/events?limit=500"):
            reply = auditor.get(path)
            assert reply.status == 200, reply.body
            assert reply.json["data"][: len(events)] == events
        of_job = auditor.get(f"/v1/events?subject={job}&order=desc&limit=500").json["data"]
        assert of_job == [events[event["index"] - 1] for event in of_job]
        stream = auditor.get(f"/v1/events?subject={job}&until=terminal", {"Accept": "text/event-stream"}).body.decode()
        assert [json.loads(data) for data in re.findall(r"(?m)^data: (.*)", stream)[:-1]] == of_job[::-1]
        assert of_job[-1]["data"]["body_json"]["spec"]["seed"] == "18446744073709551557"

        minimal = auditor.get("/v1/events?limit=500", {"Prefer": "return=minimal"}).json["data"]
        replayed = {"seq", "cause", "causes", "head", "hash", "previous_hash"}
        assert minimal[: len(events)] == [{name: event[name] for name in event.keys() - replayed} for event in events]

        assert "--write-json" in cluster.sh("forge audit verify hub.ndjson", code=2)
        cluster.sh("forge audit verify all.forge --write-json all.forge", code=2)
        cluster.sh("head -c -100 all.forge > cut.forge; forge audit verify cut.forge --write-json cut.ndjson", code=9)
        assert not Path("cut.ndjson").exists()


def test_key_that_can_audit_gains_no_other_projects_files_or_writes():
    with Cluster() as cluster:
        ready = cluster.start_dev()
        job = cluster.forge("run -o id --each n=1 --output x -- sh -c 'echo {n} > x'")
        cluster.forge("project create other")
        scopes = "jobs:read,jobs:write,blobs,audit:read"
        stranger = Rest(ready["url"], cluster.json(f"key create s --project other --scope {scopes}")["key"])
        output = stranger.get(f"/v1/jobs/{job}/tasks/0").json["outputs"][0]
        for path in ("tasks/0/files/x", "tasks/0/log", "archive"):
            assert stranger.get(f"/v1/jobs/{job}/{path}").status == 404
        assert stranger.get(f"/v1/blobs/{output['digest']}?project=demo").status == 404
        assert stranger.send("POST", "/v1/jobs?project=demo", WAITING).status == 404
        assert stranger.send("POST", f"/v1/jobs/{job}/retry", {}).status == 404


def spent_according_to_the_ledger(cluster, issued):
    balances = {row["account"]: Decimal(row["balance"]) for row in cluster.json("ledger balance --all")["data"]}
    assert not any(account.startswith("job:") for account in balances)
    return {project: amount - balances[f"project:{project}:available"] for project, amount in issued.items()}


def test_guides_table_of_costs_equals_the_ledger():
    with Cluster() as cluster:
        cluster.start_team()
        cluster.forge("project set default --unlimited=false")
        ocean = cluster.forge("project create ocean -o id")
        issued = {"p4": Decimal(100), ocean: Decimal(50)}
        cluster.sh("forge project credits default 100; forge project credits ocean 50; forge provider create acme")
        cluster.add_agent("a1")
        cluster.add_agent("a2", invitation="--provider acme")

        def check():
            assert cluster.run([sys.executable, "costs.py"]).returncode == 0
            rows = sqlite3.connect("costs.db").execute("SELECT project, SUM(micro_credits) FROM daily GROUP BY project")
            spent = {project: Decimal(micro_credits) / 10**6 for project, micro_credits in rows}
            assert spent == spent_according_to_the_ledger(cluster, issued)
            return spent

        for project in issued:
            cluster.forge(f"submit monte_carlo model=pi samples=1e7 --shard-cells 200000 --in-project {project}")
        cluster.forge("run --each n=1..3 -- true")
        before = check()
        (agent,) = (each["id"] for each in cluster.json("agent list")["data"] if each["provider_name"] == "acme")
        cluster.forge(f"agent remove {agent} --dishonest --refund --reason test --yes")
        assert sum(check().values()) < sum(before.values()), "the refund lowers the spending"
        accrued = cluster.json("audit events --type credit.accrued --after-event 0")["data"]
        assert any(event["data"]["cost"] != event["data"]["charge"] for event in accrued), (
            "the hub has paid for a check"
        )


def test_follower_misses_nothing_while_it_and_the_leader_are_killed():
    count = 10_000 if os.environ.get("FORGE_FULL") == "1" else 400
    with Cluster() as cluster:
        cluster.start(3)
        # A few events fail at their first delivery.
        Path("handle.sh").write_text(
            "read -r event; index=${event#*:}; index=${index%%,*}\n"
            '[ $((index % 997)) != 97 ] || [ -e "failed-$index" ] || { touch "failed-$index"; exit 1; }\n'
            'echo "$index" >> handled\n'
        )
        command = "forge audit follow --cursor all.cursor --type credit.issued -- sh handle.sh"
        follow(cluster, "all", command)
        start = int(lines("all.cursor")[0])
        assert "another follower" in cluster.sh(command, code=2)

        writer = threading.Thread(target=issue_credits, args=(cluster, count))
        writer.start()
        for step in range(1, 5):
            wait_until(lambda: len(lines("handled")) >= step * count // 5, "more events", 600)  # noqa: B023
            cluster.kill("all")
            if step % 2:
                leader = cluster.leader()
                cluster.kill(leader)
                cluster.respawn("all")
                cluster.resume(leader)
            else:
                cluster.respawn("all")
        writer.join()
        expected = cluster.forge(
            f"audit events --type credit.issued --after-event {start} -n {2 * count} -o id"
        ).split()
        assert len(expected) == count
        wait_until(lambda: lines("handled")[-1] == expected[-1], "the last event", 600)

        handled = lines("handled")
        assert [index for before, index in zip([None, *handled], handled, strict=False) if index != before] == expected
        assert len(handled) <= count + 4, "each kill repeats at most one event"
        assert list(Path().glob("failed-*"))


def test_follower_refuses_the_cursor_of_another_cluster():
    with Cluster() as first:
        first.start(1)
        follow(first, "all", "forge audit follow --cursor all.cursor -- true")
    saved = lines("all.cursor")
    with Cluster() as second:
        second.start(1)
        issue_credits(second, 30)
        done = second.run(["forge", "audit", "follow", "--cursor", Path("all.cursor").resolve(), "--", "cat"])
    assert (done.returncode, done.stdout, lines("all.cursor")) == (2, "", saved)
    assert f"is a cursor of cluster {saved[1]}" in done.stderr


def test_follower_reports_failures_and_pruned_events():
    with Cluster() as cluster:
        cluster.start(1, settings="[testing]\nsegment_events = 64\n")
        follow(cluster, "rare", "forge audit follow --cursor rare.cursor --type project.created -- cat")
        follow(cluster, "stuck", "forge audit follow --cursor stuck.cursor -- test -e fixed")
        issue_credits(cluster, 200)
        wait_until(lambda: "trying again in 2 s" in cluster.log("stuck"), "a second failure")
        cluster.kill("stuck")
        wait_until(lambda: int(lines("rare.cursor")[0]) > 200, "the cursor to keep up")

        def is_pruned():
            cluster.run(["forge", "audit", "prune", "--older-than", "0s", "--export", "old", "--yes"])
            return cluster.get("/v1/log/pruning")["pruned_index"] > 64

        wait_until(is_pruned, "pruning")

        Path("fixed").touch()
        cluster.respawn("stuck")
        wait_until(lambda: int(lines("stuck.cursor")[0]) > 200, "the remaining events")
        assert re.search(r"skipping events \d+ to \d+, which have been pruned", cluster.log("stuck"))
        assert "skipping" not in cluster.log("rare")


@pytest.fixture
def receiver():
    """A web server, whose `bodies` are those of the requests that it has received."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            server.bodies.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.bodies = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def test_guides_followers_report_finished_jobs_removed_agents_and_recalls(receiver):
    url = f"http://127.0.0.1:{receiver.server_port}"
    with Cluster() as cluster:
        cluster.start_team()
        cluster.add_agent()
        for name in ("finished", "chat", "recalls"):
            follow_as_the_guide_does(cluster, name, {"WEBHOOK_URL": url, "CHAT_URL": url})
        good = cluster.forge("run -o id --each n=1 -- true")
        bad = cluster.forge("run --detach -o id --each n=1 -- false")
        cluster.forge(f"job wait {bad}", code=3)
        agent = cluster.forge("agent list -o id")
        cluster.forge(f"agent remove {agent} --dishonest --reason test --yes")

        expected = [f"Job {bad} has failed", f"Agent {agent} was removed", f"The results of {good} have been recalled"]
        texts = lambda: " ".join(body.get("text", "") for body in receiver.bodies)  # noqa: E731
        wait_until(lambda: all(text in texts() for text in expected), "the messages")
        finished = [(body["type"], body["subject"]) for body in receiver.bodies if "type" in body]
        assert finished == [("job.succeeded", good), ("job.failed", bad)]
