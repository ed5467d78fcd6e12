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
    "query": """
        import pandas
        def read(_): return len(pandas.DataFrame({"size": [1, 2, 3]}).query("size > @rate"))""",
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
    "quoted annotations": """
        class Leaf: pass
        class Bud: pass
        class Twig:
            leaves: list["Leaf"]
        def read(_: "Bud"): return str(typing.get_type_hints(Twig)), str(typing.get_type_hints(read)), rate""",
    "subclasses": """
        class Animal: pass
        class Cat(Animal):
            def legs(self): return rate
        def read(_): return [kind().legs() for kind in Animal.__subclasses__()]""",
    "computed name": """
        def read(_): return globals()["etar"[::-1]]""",
}


@pytest.mark.parametrize("path", PATHS)
def test_call_sees_the_current_value(session: Session, path: str) -> None:
    session.run(PATHS[path])
    session.run("for rate in (1, 2, 1): check(read)")


def test_variables_that_travel_because_of_eval_are_named(host: LocalClient, tmp_path: Path) -> None:
    with contextlib.closing(Session(host, tmp_path)) as session:
        session.run("""
            password = "secret"
            assert hub.submit(lambda: eval("[1]")).result() == [1]
            assert "including password;" in str(warned[0].message)
        """)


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


def test_cache_lasts_until_a_variable_that_it_uses_changes(session: Session) -> None:
    session.run("""
        @functools.cache
        def cached(): return name, os.urandom(8)
        name = "small"
        models = set()
        for rate in range(3):
            models.add(pool.submit(lambda: (cached(), rate)).result()[0])
        name = "large"
        assert len(models) == 1 and pool.submit(cached).result()[0] == "large"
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
    """)


def test_variable_that_cannot_be_sent_is_named(session: Session) -> None:
    session.run("""
        write("lazy.py", '''
            import threading
            ready = False
            connection = None
            def connect():
                global ready, connection
                if not ready:
                    connection = threading.Lock()
                    ready = True
                return connection.locked()
        ''')
        import lazy
        warned.clear()
        assert lazy.connect() == pool.submit(lazy.connect).result()
        assert sorted(str(each.message).split()[0] for each in warned) == ["`lazy.connection`", "`lazy.ready`"]
        guard = threading.Lock()
        assert "`guard` cannot be pickled" in str(pool.submit(lambda: guard).exception())
    """)


def test_data_that_an_import_does_not_reproduce_is_named(session: Session) -> None:
    session.run("""
        write("unstable.py", '''
            import os, threading, types
            NESTED = {"runs": [types.SimpleNamespace(model=f"team/{open('model').read()}")]}
            STABLE = [dict.fromkeys(set("abcdef")), threading.Lock(), f"/tmp/{os.getpid()}"]
        ''')
        write("model", "small")
        import unstable
        write("model", "large")
        job = hub.submit(lambda: len(unstable.NESTED) + len(unstable.STABLE))
        job.result()
        log = str(job.log(0, "stderr"))
        assert "`unstable.NESTED`" in log and "STABLE" not in log, log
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


def test_clearing_a_cache_clears_it_on_workers(session: Session) -> None:
    session.run("""
        write("loading.py", "import functools, os\\n@functools.cache\\ndef load(): return os.urandom(8)")
        import loading
        @functools.cache
        def load(): return os.urandom(8)
        for each in (load, loading.load) * 2:
            before = pool.submit(each).result()
            each.cache_clear()
            assert before != pool.submit(each).result() == pool.submit(each).result()
    """)


def test_changed_thread_local_and_context_variable_are_named(session: Session) -> None:
    session.run("""
        write("scoped.py", '''
            import contextvars, threading
            local = threading.local()
            mode = contextvars.ContextVar("mode")
        ''')
        import scoped
        scoped.local.rate = 2
        scoped.mode.set("fast")
        warned.clear()
        hub.submit(lambda: (vars(scoped.local), scoped.mode.get(None))).result()
        assert sorted(str(each.message).split()[0] for each in warned) == ["`scoped.local`", "`scoped.mode`"]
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


def test_module_keeps_what_it_computed_from_a_changed_variable(session: Session) -> None:
    session.run("""
        write("base.py", "RATE = 1\\ndef get(): return RATE")
        write("derived.py", "from base import RATE, get\\nTWICE = 2 * get()\\ndef read(_): return RATE, TWICE, get()")
        import base
        base.RATE = 5
        import derived
        base.RATE = 1
        check(derived.read)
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


def test_changes_before_the_package_is_imported_are_sent_or_named(hub: LocalClient, tmp_path: Path) -> None:
    (tmp_path / "early.py").write_text("A = [1]\nB = int('1')\nC = list('1')\ndef read(): return A, B, bool(C)")
    script = f"""if True:
        import early
        early.A.append(2)
        early.B = 2
        early.C.append(2)
        import forge_hub
        print(forge_hub.Client({hub.url!r}, {hub.key!r}).options(packages=False).submit(early.read).result())"""
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
    ran = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert ran.stdout == "([1, 2], 2, True)\n" and "`early.C` may have been changed" in ran.stderr, ran


def test_code_that_is_loaded_by_name_sees_changes(host: LocalClient, tmp_path: Path) -> None:
    with contextlib.closing(Session(host, tmp_path)) as session:
        session.run("""
            write("config.py", "SCALE = 1")
            write("model.py", '''
                import config, functools
                from config import SCALE
                @functools.cache
                def cached(): return config.SCALE
                class Model:
                    def run(self): return config.SCALE, SCALE, cached()''')
            import config, importlib, model
            from pickle import dumps, loads
            for config.SCALE in (10, 1, 5):
                model.cached.cache_clear()
                check(lambda name: importlib.import_module(name).Model().run(), "model")
                check(lambda data: loads(data).run(), dumps(model.Model()))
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
            "Table.__tablename__ = 'b'", "Table.__options__.append(1)", "Table.__share__ /= 2",
            "Table.__weights__[0] = 1",
        ):
            exec(change)
            check(lambda planet: (read(planet), Table.__share__, Table.__weights__.sum()), Planet.MARS)
    """)
