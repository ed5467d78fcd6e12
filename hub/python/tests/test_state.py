"""A call sees the user's code and variables as they were when it was submitted, and workers keep what they set."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from sessions import Session

from forge_hub import LocalClient


@pytest.fixture(scope="module")
def session(host: LocalClient, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Session]:
    with contextlib.closing(Session(host, tmp_path_factory.mktemp("project"))) as started:
        started.run("import abc, asyncio, collections, contextlib, dataclasses, enum, functools, os, threading, typing")
        yield started


#: Ways for `read` to reach `rate`.
PATHS = {
    "coroutine": """
        async def fetch(): return rate
        def read(_): return asyncio.run(fetch())""",
    "dataclass": """
        Id = typing.NewType("Id", int)
        class Unit(enum.Enum):
            METRE = 1
            def scaled(self): return self.value * rate
        @dataclasses.dataclass(frozen=True, slots=True)
        class Point:
            id: Id = Id(1)
            unit: Unit = Unit.METRE
        points = {Point()}
        def read(_): return [(dataclasses.astuple(each), each.unit.scaled()) for each in points]""",
    "named tuple": """
        class Pair(typing.NamedTuple):
            first: int
            second: int = 2
        def read(_): return Pair(rate)._replace(second=3)""",
    "descriptors": """
        class Shape(abc.ABC, typing.Generic[typing.TypeVar("T")]):
            @abc.abstractmethod
            def side(self): ...
            @classmethod
            def read(cls, _): return cls().area
        class Square(Shape[int]):
            side = property(lambda self: rate)
            @functools.cached_property
            def area(self): return self.side ** 2
        read = Square.read""",
    "pydantic": """
        import pydantic
        class Order(pydantic.BaseModel):
            size: int = 1
            @pydantic.field_validator("size")
            @classmethod
            def scale(cls, size): return size * rate
        order = Order()
        def read(_): return Order(size="2").model_dump(), order.size""",
    "single dispatch": """
        @functools.singledispatch
        def read(_): return None
        @read.register
        def _(x: int): return rate""",
    "decorator": """
        @contextlib.contextmanager
        def opened(): yield rate
        def read(_):
            with opened() as value: return value""",
    "subclass registry": """
        class Plugin:
            known = []
            def __init_subclass__(cls, name): Plugin.known.append((name, cls))
        class First(Plugin, name="first"):
            def run(self): return rate
        def read(_): return [(name, kind().run()) for name, kind in Plugin.known]""",
    "module's registry": """
        write("plugins/registry.py", "KNOWN = []\\ndef read(_): return [each() for each in KNOWN]")
        write("plugins/first.py", "from .registry import KNOWN\\n@KNOWN.append\\ndef first(): return 1")
        import plugins.first
        plugins.registry.KNOWN.append(lambda: rate)
        def read(_): return plugins.registry.read(0)""",
    "sentinel": """
        MISSING = object()
        read = lambda _, default=MISSING: default is MISSING and rate""",
    "module's sentinel": """
        write("marks.py", "MISSING = object()")
        import marks
        read = lambda _, default=marks.MISSING: default is marks.MISSING and rate""",
    "argument parser": """
        import argparse
        parser = argparse.ArgumentParser()
        def read(_): return parser.parse_args([]), rate""",
    "enum with attributes": """
        class Planet(enum.Enum):
            EARTH = (6, 7)
            def __init__(self, mass, radius): self.mass = mass
        def read(_): return Planet.EARTH.mass * rate""",
}


@pytest.mark.parametrize("path", PATHS)
def test_call_sees_the_current_value(session: Session, path: str) -> None:
    session.run(PATHS[path])
    session.run("for rate in (1, 2, 1): check(read)")


def test_initializers_model_survives_a_sweep(session: Session) -> None:
    session.run("""
        write("serving.py", "model = None\\nscale = 0")
        import serving
        model = None
        class Holder:
            model = None
        def load():
            global model
            model = serving.model = Holder.model = os.urandom(8)
        def predict(): return {model, serving.model, Holder.model}, rate + serving.scale + Holder.rate
        with hub.executor(1, initializer=load) as warm:
            futures = []
            for rate in range(5):
                serving.scale = Holder.rate = rate
                futures.append(warm.submit(predict))
            (loaded,) = futures[0].result()[0]
            assert loaded and [each.result() for each in futures] == [({loaded}, 3 * n) for n in range(5)]
            model = "the client's"
            assert warm.submit(lambda: (model, serving.model)).result() == (model, loaded)
    """)


def test_initializers_work_survives_other_globals_that_share_its_objects(session: Session) -> None:
    session.run("""
        limits = {"size": 1}
        state = {"limits": limits, "models": []}
        alias = state
        models = state["models"]
        holder = [state]
        def load(): state["models"].append(limits["size"])
        calls = [lambda: state["models"], lambda: alias["models"], lambda: models, lambda: holder[0]["models"]]
        with hub.executor(1, initializer=load) as warm:
            assert [warm.submit(call).result() for call in calls * 2] == [[1]] * 8
            assert warm.submit(lambda: alias is state and state["limits"] is limits).result()
            models.append("the client's")
            assert [warm.submit(call).result() for call in calls] == [["the client's"]] * 4
            def are_shared(): return alias is state and state["models"] is models
            models.clear()
            assert warm.submit(are_shared).result()
            alias = state = {"limits": limits, "models": (models := [])}
            assert warm.submit(are_shared).result()
    """)


def test_globals_that_share_an_instance_with_slots_share_it_on_the_worker(session: Session) -> None:
    session.run("""
        class Node:
            __slots__ = ("value",)
        root = Node()
        nodes = [root]
        assert hub.submit(lambda: nodes[0] is root).result()
    """)


def test_cache_lasts_until_the_script_changes(session: Session) -> None:
    session.run("""
        @functools.cache
        def cached(): return name, os.urandom(8)
        def use(_): return cached()
        name = "small"
        assert len({pool.submit(each, 0).result() for each in (use, lambda _: cached(), use, lambda x: use(x))}) == 1
        name = "large"
        # Another function sees the change first.
        pool.submit(lambda: name).result()
        assert pool.submit(cached).result()[0] == "large"
    """)


def test_class_attribute_that_a_call_has_created_goes_with_a_change(session: Session) -> None:
    session.run("""
        class Tables:
            @classmethod
            def get(cls):
                if not hasattr(cls, "table"): cls.table = [rate]
                return cls.table
        for rate in (1, 2):
            assert pool.submit(Tables.get).result() == [rate]
    """)


def test_module_that_a_call_cannot_reach_is_neither_examined_nor_sent(hub: LocalClient, tmp_path: Path) -> None:
    with contextlib.closing(Session(hub, tmp_path)) as session:
        session.run("""
            write("customers.py", "import os\\nclass Trap:\\n def __reduce__(self): os._exit(1)")
            write("rates/__init__.py", "")
            write("rates/late.py", "import factors\\ndef read(): return factors.KNOWN")
            write("factors.py", "KNOWN = []")
            import customers, rates
            from factors import KNOWN
            customers.cached = customers.Trap()
            KNOWN.append(1)
            check(abs)
            check(lambda _: KNOWN)
            del customers.cached
            KNOWN.append(2)
            def read():
                from rates import late
                return late.read()
            assert hub.submit(read).result() == [1, 2]
        """)


def test_call_that_is_overtaken_sees_its_own_snapshot(session: Session) -> None:
    session.run("""
        write("late.py", "RATE = 1")
        import late
        os.mkfifo("gate")
        gate = hub.submit(lambda: open("gate").read())
        def read(_): return rate, late.RATE, hasattr(late, "EXTRA")
        rate = 1
        first = pool.submit(read, gate)
        rate = late.RATE = late.EXTRA = 2
        second = pool.submit(read, None).result()
        open("gate", "w").close()
        assert (first.result(), second) == ((1, 1, False), (2, 2, True))
    """)


def test_unchanged_variables_of_a_module_are_the_workers_own(session: Session) -> None:
    session.run("""
        write("resources.py", '''
            import os, random, threading
            TOKEN = os.urandom(8)
            generator = random.Random()
            lock = threading.Lock()
            def read(): return TOKEN, generator.random()
        ''')
        from resources import lock, read
        warned.clear()
        assert set(pool.submit(lambda: lock.locked() or read()).result()).isdisjoint(read()) and not warned
        # Drawing has changed the generator, which all later calls would get with a warning.
        del read.__globals__["generator"]
    """)


def test_variable_that_cannot_be_sent_is_named(session: Session) -> None:
    session.run("""
        write("lazy.py", '''
            import threading
            connection = None
            def connect():
                global connection
                if not connection:
                    connection = threading.Lock()
                return connection.locked()
        ''')
        import lazy
        warned.clear()
        assert lazy.connect() == pool.submit(lazy.connect).result()
        assert sorted(str(each.message).split()[0] for each in warned) == ["`lazy.connection`"]
        lazy.connection = None
        guard = threading.Lock()
        assert "`guard` cannot be pickled" in str(pool.submit(lambda: guard).exception())
    """)


def test_variable_is_found_through_late_imports_and_results(session: Session) -> None:
    session.run("""
        write("knobs.py", "A = B = C = 1\\nclass Model:\\n def read(self): return C")
        write("heavy/train.py", "import knobs\\ndef read(): return knobs.A")
        import knobs
        fitted = hub.submit(knobs.Model)
        def read(model):
            from heavy import train
            return train.read(), model.read()
        def describe():
            import knobs as settings
            return "{0.B}".format(settings)
        knobs.A = knobs.B = knobs.C = 2
        assert hub.submit(read, fitted).result() == (2, 2)
        assert hub.submit(describe).result() == "2"
    """)


def test_returned_instance_leaves_its_class_alone(session: Session) -> None:
    session.run("""
        class Result:
            def read(self): return rate
        rate = 1
        results = [hub.submit(Result).result(), pool.submit(Result).result()]
        rate = 2
        assert [(type(each), each.read()) for each in results] == [(Result, 2)] * 2
    """)


def test_threads_can_submit_while_each_changes_its_variable(session: Session) -> None:
    session.run("""
        from concurrent.futures import ThreadPoolExecutor
        counts = [0, 0, 0]
        def sweep(thread):
            futures = [pool.submit(lambda: counts[thread]) for counts[thread] in range(20)]
            return [each.result() for each in futures]
        with ThreadPoolExecutor(3) as threads:
            assert list(threads.map(sweep, range(3))) == [list(range(20))] * 3
    """)


def test_executor_notices_a_change_to_a_column_of_a_large_frame(session: Session) -> None:
    session.run("""
        import numpy, pandas
        frame = pandas.DataFrame(numpy.zeros((50_000, 2)))
        def read(): return frame.sum().to_dict()
        for change in ("", "frame.loc[:, 1] = 1.0", "frame[0] = 2", "frame.columns = ['a', 'b']", "frame['c'] = 1"):
            exec(change)
            assert pool.submit(read).result() == read(), change
    """)


def test_replaced_value_is_freed_on_both_sides(session: Session) -> None:
    session.run("""
        import gc
        class Big: pass
        def count(_):
            gc.collect()
            return sum(type(each) is type(big) for each in gc.get_objects())
        for _ in range(3):
            big = Big()
            assert pool.submit(count, 0).result() == count(0) == 1
    """)


def test_version_of_a_module_is_a_variable(session: Session) -> None:
    session.run("""
        write("release.py", "__version__ = '1'")
        import release
        for release.__version__ in "121": check(lambda _: release.__version__)
    """)


@pytest.mark.parametrize("load", ["exec(source)", "write('sky.py', source); from sky import *"])
def test_attributes_of_enum_members_and_special_names_are_variables(session: Session, load: str) -> None:
    session.run(f"""
        source = '''if True:
            import enum, fractions, numpy
            class Planet(enum.IntEnum):
                MARS = RED = 4
                def __init__(self, _): self.moons = []
            class Table:
                __tablename__ = "a"
                __options__ = []
                __share__ = fractions.Fraction(1)
                __weights__ = numpy.zeros(2)
        '''
        {load}
        def read(planet): return planet.moons, getattr(Planet(4), "mass", 0), Table.__tablename__, Table.__options__
        for change in (
            "", "Planet.RED.moons.append(1)", "Planet.MARS.mass = 6", "del Planet.MARS.mass", "Planet.RED.moons.pop()",
            "Table.__tablename__ = 'b'", "Table.__options__.append(1)",
        ):
            exec(change)
            check(lambda planet: (read(planet), Table.__share__, Table.__weights__.sum()), Planet.MARS)
    """)


def test_computed_name_has_to_be_sent(session: Session) -> None:
    session.run("""
        hidden = 7
        error = pool.submit(lambda: eval("hidden")).exception()
        assert type(error) is NameError and "send=" in error.__notes__[-1], error
        assert hub.options(send="hidden").submit(lambda: eval("hidden")).result() == 7
    """)


def test_computed_name_never_finds_what_an_earlier_call_was_sent(session: Session) -> None:
    session.run("""
        with hub.executor(1) as single:
            notes = []
            def add(): notes.append(1)
            single.submit(add).result()
            assert type(single.submit(lambda: eval("notes")).exception()) is NameError
            assert single.submit(lambda: notes).result() == [1]
    """)


def test_module_that_imports_the_package_keeps_later_assignments(tmp_path: Path) -> None:
    (tmp_path / "library.py").write_text("import forge_hub\nRATE = 1\ndef rate(): return RATE")
    script = "import library\nlibrary.RATE = 5\nprint(library.forge_hub.local(cpus=1).submit(library.rate).result())"
    (tmp_path / "main.py").write_text(script)
    env = os.environ | {"PYTHONPATH": str(Path(__file__).parent.parent)}
    done = subprocess.run([sys.executable, "main.py"], cwd=tmp_path, env=env, capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("5\n", "")


def test_module_that_only_a_call_imports_gets_argv(hub: LocalClient, tmp_path: Path) -> None:
    with contextlib.closing(Session(hub, tmp_path)) as session:
        session.run("""
            write("late.py", "import sys\\nARGUMENTS = sys.argv[1:]")
            import sys
            sys.argv[1:] = ["--rate", "5"]
            def read():
                import late
                return late.ARGUMENTS
            assert hub.submit(read).result() == ["--rate", "5"]
        """)


def test_value_that_an_import_does_not_reproduce_is_named_or_sent(session: Session) -> None:
    session.run("""
        write("unstable.py", "import os\\nPID = os.getpid()\\nFOLDER = f'/tmp/{PID}'")
        write("parsed.py", "import argparse, os\\nOPTIONS = argparse.Namespace(seed=os.getpid())")
        import parsed
        hub.submit(lambda: parsed.OPTIONS).result()
        assert "`parsed.OPTIONS`" in str(warned[-1].message)
        write("configured.py", '''
            import os
            class Settings:
                def __init__(self): self.seeds = {os.getpid()}
            settings = Settings()
            class Proxy:
                __slots__ = ()
                def __getattr__(self, name): raise KeyError(name)
            proxy = Proxy()
        ''')
        from configured import settings
        hub.submit(lambda: settings.seeds).result()
        assert "`configured.settings`" in str(warned[-1].message)
        import unstable
        warned.clear()
        hub.map(lambda _: unstable.PID, range(4))
        assert [str(each.message).split("`")[1] for each in warned] == ["unstable.PID"], list(map(str, warned))
        for send in (unstable, "unstable", ["unstable.PID"]):
            assert hub.options(send=send).submit(lambda: unstable.PID).result() == os.getpid()
    """)


def test_closure_shares_the_variables_of_its_module(session: Session) -> None:
    session.run("""
        write("maker.py", "M = None\\ndef load():\\n global M\\n M = 7\\ndef make(): return lambda: load() or M")
        import maker
        assert hub.submit(maker.make()).result() == 7
        assert hub.submit(lambda get: get(), hub.put(maker.make())).result() == 7
    """)


def test_module_that_is_loaded_by_name_has_its_changes(session: Session) -> None:
    session.run("""
        write("named.py", "SCALE = 1")
        import importlib, named
        for named.SCALE in (10, 1, 5):
            check(lambda name: importlib.import_module(name).SCALE, "named")
    """)


def test_argv_and_variables_of_modules_are_hidden_from_colleagues(hub: LocalClient, tmp_path: Path) -> None:
    with contextlib.closing(Session(hub, tmp_path)) as session:
        session.run("""
            write("vault.py", "import sys\\nTOKEN = None\\ndef read(): return TOKEN, sys.argv[1]")
            import sys, vault
            vault.TOKEN = "hunter2"
            sys.argv[1:] = ["hunter3"]
            job = hub.submit(vault.read)
            assert job.result() == ("hunter2", "hunter3")

            import forge_hub, pytest
            status = job.status()
            spec = status["request"]["spec"]
            assert b"hunter" not in hub._transport.request("GET", "/v1/blobs/" + spec["function"]).data
            (blob,) = spec["objects"]
            inputs = f"/v1/jobs/{job.id}/tasks/0/inputs"
            assert b"hunter2" in hub._transport.request("GET", inputs).data
            user = {"project": status["project"], "label": "curious", "scopes": ["jobs:read", "jobs:write", "blobs"]}
            with forge_hub.Client(hub.url, hub.request("POST", "/v1/keys", user)["key"]) as colleague:
                assert b"hunter" not in colleague._transport.request("GET", inputs).data
                with pytest.raises(forge_hub.NotFoundError):
                    colleague.request("GET", f"/v1/blobs/{blob}")
                with pytest.raises(forge_hub.ForgeError) as refused:
                    colleague.request("POST", "/v1/jobs", {"kind": "python", "spec": spec})
                assert refused.value.code == "blob_missing"
        """)
