"""Preemption towards fair share with real processes, and the explanations that go with it."""

import pytest
from cluster import Cluster, wait_until

# Counts in `state`, and saves that as a checkpoint at SIGTERM. A resumed attempt says what it has found, and ends.
COUNTER = """
if [ -e state ]; then echo "resumed $(cat state)"; exit 0; fi
trap 'echo saved > state; exit 85' TERM
echo up
while true; do sleep 0.1; done
"""


@pytest.fixture
def team():
    with Cluster() as cluster:
        cluster.start_team()
        cluster.add_agent(cpus=2)
        yield cluster


def test_colleague_gets_her_share_and_the_stopped_task_resumes(team):
    ben = {"FORGE_CONFIG_DIR": str(team.folder / "ben")}
    team.run(["sh", "-c", team.forge("invite ben")], ben, check=True)
    (team.folder / "count.sh").write_text(COUNTER)
    sweep = team.forge(
        "run --detach -o id --each n=1..2 --time-limit 2h --input count.sh --checkpoint state -- bash count.sh",
        cwd=team.folder,
    )
    wait_until(lambda: all("up" in team.forge(f"logs {sweep} --task {task}") for task in (0, 1)), "both tasks")
    waiting = team.forge("run --detach -o id -- echo mine", variables=ben)

    wait_until(lambda: "holders" in team.json(f"explain {waiting}", variables=ben), "the job to be queued")
    explanation = team.json(f"explain {waiting}", variables=ben)
    assert [holder["cpus"] for holder in explanation["holders"]] == [2]
    assert explanation["latest_start"]
    assert [advice["command"] for advice in explanation["suggestions"]] == ["forge cluster set --preempt-after 10m"]

    team.forge("cluster set --preempt-after 1s")
    team.forge(f"job wait {waiting}", variables=ben)
    assert "preempted to make room" in team.json(f"explain {waiting}.0.1", variables=ben)["why_job"]

    wait_until(lambda: team.json(f"job show {sweep}")["progress"]["succeeded"] == 1, "the stopped task to resume")
    attempts = [team.json(f"explain {sweep}.{task}").get("attempts", []) for task in (0, 1)]
    outcomes = sorted([attempt["outcome"] for attempt in task] for task in attempts)
    assert outcomes == [[], ["preempted_for_share", "accepted"]]
    assert "resumed saved" in team.forge(f"logs {sweep} --task {0 if attempts[0] else 1}")
    orders = f"audit events --subject {sweep} --type preemption.ordered"
    assert [event["data"]["for_job"] for event in team.json(orders)["data"]] == [waiting]
    (for_member,) = team.json(orders, variables=ben)["data"]
    assert for_member["data"]["for_job"] is None, "the claimant may be of another project"
    team.forge(f"cancel {sweep}")
