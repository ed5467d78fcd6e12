"""A pool of the old release that runs throughout an upgrade. Its machines are background processes."""

import contextlib
from pathlib import Path

from cluster import wait_until
from installation import NEW, OLD
from traffic import TASK_OPTIONS, check_nothing_ran_twice

ENGINE = """
start = 'cd "$POOL_FOLDER"; cat > $POOL_MACHINE.sh; (sh $POOL_MACHINE.sh; rm $POOL_MACHINE.sh) > $POOL_MACHINE.log 2>&1 &'
list = 'ls "$POOL_FOLDER" | sed -n "s/[.]sh$//p"'
cancel = 'true'
"""
TASK = "echo started >> shared/pool-task.starts; until [ -e shared/done ]; do sleep 0.2; done"
RUN = f"run --region pool {TASK_OPTIONS}"


def start_pool(cluster, binary):
    options = "--max 1 --provider owner --allow-project default --region pool --cpus 1 --memory 1GiB"
    volume = f"--volume=shared={cluster.folder}/shared:rw"
    command = [binary, "pool", "run", "site.toml", *options.split(), "--exit-when-idle=2s", volume]
    cluster.spawn("pool", command, {"XDG_STATE_HOME": str(cluster.folder / "state")})


def wait_until_machine_leaves():
    wait_until(lambda: not list(Path("state").rglob("*.sh")), "the machine to leave")


def check_next_machine(cluster):
    """Without a machine, the pool starts one for a new job, and gives it back."""
    cluster.forge(f"{RUN} -- true")
    wait_until_machine_leaves()


@contextlib.contextmanager
def pool(cluster, report):
    """Keep a machine busy during the block. Afterwards, the pool must go on, and so must its successor."""
    Path("site.toml").write_text(ENGINE)
    # The machines outlive the pool, so a run that fails has to let their task end.
    cluster.callback(Path("shared/done").absolute().touch)
    start_pool(cluster, OLD)
    job = cluster.forge(f"{RUN} --detach -o id --allow-wait -- sh -c '{TASK}'")
    wait_until(Path("shared/pool-task.starts").exists, "the pool's machine to start")
    yield
    with report.checking("the pool's task"):
        cluster.forge(f"job wait {job}")
        check_nothing_ran_twice()
        wait_until_machine_leaves()
    with report.checking("the old pool"):
        check_next_machine(cluster)
    with report.checking("the upgraded pool"):
        cluster.stop("pool")
        start_pool(cluster, NEW)
        check_next_machine(cluster)
        cluster.stop("pool")
