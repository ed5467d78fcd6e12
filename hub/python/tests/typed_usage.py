"""The types that users see."""

from typing_extensions import assert_type

from forge_hub import Client, Estimate


async def check_types(hub: Client) -> None:
    """mypy checks this function, and reports an ``ignore`` that is not needed."""
    assert_type(hub.options(cpus=2).map(str.upper, ["a"]), list[str])
    assert_type(await hub.map_async(str.zfill, ["a"], [2]), list[str])
    assert_type(hub.map(int, ["ff"], base=16), list[int])
    assert_type(await hub.submit(len, "a"), int)
    assert_type(await hub.kinds.monte_carlo("pi"), Estimate)
    hub.submit(len, 1)  # type: ignore[arg-type]
    hub.run("true", memory="2G")  # type: ignore[arg-type]
    hub.map(lambda text, count: text * count, ["a"], [2])
