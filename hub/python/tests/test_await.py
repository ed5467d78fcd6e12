"""``await job``."""

from __future__ import annotations

import asyncio
import socket
import threading

import pytest

from forge_hub import Client, JobCancelledError
from forge_hub.jobs._awaiting import THREADS_MAX


def test_any_job_can_be_awaited(hub: Client, capsys: pytest.CaptureFixture[str]) -> None:
    def give_up() -> None:
        raise TimeoutError("the function's own")

    async def main() -> None:
        assert await hub.map_async(print, ["hello"]) == [None]
        assert (await hub.run("echo hi"))[0].log() == "hi\n"
        assert 3 < float(await hub.kinds.monte_carlo("pi", samples=1e4, seed=1)) < 3.3
        with pytest.raises(TimeoutError, match="function's own"):
            await hub.submit(give_up)

    asyncio.run(main())
    assert capsys.readouterr().out.count("hello") == 1


def test_hundreds_of_waits_share_a_few_threads_and_starve_none(hub: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("forge_hub.jobs._awaiting.POLL_SECONDS", 0.02)
    stuck = hub.options(regions="nowhere", allow_wait=True).kinds.monte_carlo("pi", samples=100)
    handles = [hub.job(stuck.id) for _ in range(200)]
    quick = hub.kinds.monte_carlo("pi", samples=100).wait()

    async def main() -> None:
        before = threading.active_count()
        waits = asyncio.gather(*handles, return_exceptions=True)
        await asyncio.sleep(0)  # The waits start.
        assert threading.active_count() - before <= THREADS_MAX
        await quick
        assert not waits.done()
        stuck.cancel()
        assert {type(outcome) for outcome in await waits} == {JobCancelledError}

    asyncio.run(main())


def test_cancelled_wait_leaves_the_job_running(hub: Client) -> None:
    job = hub.options(open=True).map_async(abs, [-1])
    with pytest.raises(asyncio.TimeoutError):
        asyncio.run(asyncio.wait_for(job, 0.05))
    job.add(abs, [-2])
    assert job.close().result() == [1, 2]


def test_silent_hub_does_not_block_the_loop(hub: Client) -> None:
    with Client(hub.url, hub.key) as client, socket.create_server(("127.0.0.1", 0)) as silent:
        job = client.options(packages=False).submit(abs, 1)
        client._transport.link.url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        silent.setblocking(False)

        async def main() -> None:
            wait = asyncio.ensure_future(job)
            connection, _ = await asyncio.get_running_loop().sock_accept(silent)
            with connection:
                assert wait.cancel()

        asyncio.run(main())
