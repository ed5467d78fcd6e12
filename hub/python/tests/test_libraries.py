"""What calls get of the state that libraries keep, in each way of making them. A direct call is the oracle."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest
from sessions import Session

from forge_hub import LocalClient

pytest.importorskip("joblib")
pytest.importorskip("numpy")


@pytest.fixture(scope="module")
def session(host: LocalClient, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Session]:
    with contextlib.closing(Session(host, tmp_path_factory.mktemp("project"))) as started:
        started.run("""
            import joblib, numpy
            def loop(function, items):
                with joblib.parallel_config(backend="forge", client=hub):
                    return joblib.Parallel(2)(map(joblib.delayed(function), items))""")
        yield started


def test_joblib_shares_any_view_of_a_memory_map(session: Session) -> None:
    session.run("""
        mapped = numpy.memmap("mapped", "i4", "w+", offset=5000, shape=(2, 6))
        mapped.flat = range(12)
        views = [mapped.T, mapped[::-1, ::-2], mapped.ravel().reshape(4, 3)[1:], mapped.view("i2"), mapped[:0]]
        assert loop(lambda view: view.tolist(), views) == [view.tolist() for view in views]
        loop(lambda view: view.fill(-1), [numpy.asarray(mapped)[0, ::-2]])
        assert mapped[0].tolist() == [0, -1, 2, -1, 4, -1], mapped""")


def test_write_to_the_copy_of_a_memory_map_raises(session: Session) -> None:
    session.run("""
        output = numpy.memmap("output", mode="w+", shape=3)
        for call in (hub.submit, pool.submit):
            for started in (call(lambda: output.fill(1)), call(lambda view: view.fill(1), output[1:])):
                try:
                    started.result()
                except ValueError as error:
                    assert "read-only" in str(error)
                else:
                    raise AssertionError("the write was lost")
        check(lambda _: output.tolist())""")


def test_global_generators_are_not_copied(session: Session) -> None:
    session.run("""
        from random import random
        from numpy.random import rand
        for each_way in (hub.map, pool.map, loop):
            drawn = list(each_way(lambda draw: (draw(), random(), rand()), [random, rand] * 3))
            assert len(set(sum(drawn, ()))) == 18, drawn""")


@pytest.mark.parametrize("way", ["hub.map", "pool.map", "loop"])
def test_copied_generator_causes_a_warning(session: Session, way: str) -> None:
    name = way.replace(".", "_")
    session.run(f"""
        {name}_rng = numpy.random.default_rng()
        def resample(_): return {name}_rng.random()
        warned.clear()
        list({way}(lambda rng: rng.random(), {name}_rng.spawn(2)))
        assert not warned
        list({way}(resample, range(2)))
        assert "`{name}_rng` is copied" in str(warned.pop().message)""")


@pytest.mark.parametrize("way", ["hub.map", "pool.map", "loop"])
def test_generator_in_an_argument_or_an_object_causes_a_warning(session: Session, way: str) -> None:
    session.run(f"""
        import warnings
        class Sampler:
            def __init__(self): self.rng = numpy.random.RandomState(1)
            def draw(self, _=None): return self.rng.random()
        sampler = Sampler()
        for function, items, is_shared in [
            (lambda rng: rng.random(), [numpy.random.default_rng()] * 2, True),
            (Sampler().draw, range(2), True),
            (lambda _: sampler.draw(), range(2), True),
            (Sampler.draw, [Sampler(), Sampler()], False),
        ]:
            with warnings.catch_warnings(record=True) as caught:
                list({way}(function, items))
            assert any("same numbers" in str(each.message) for each in caught) == is_shared, (function, items)""")


def test_calls_follow_the_settings_of_libraries(session: Session) -> None:
    pytest.importorskip("pandas")
    pytest.importorskip("sklearn")
    session.run("""
        import pandas, sklearn
        def settings(_): return numpy.geterr(), pandas.options.mode.string_storage, sklearn.get_config()
        with (
            numpy.errstate(divide="raise"),
            pandas.option_context("mode.string_storage", "python"),
            sklearn.config_context(transform_output="pandas"),
        ):
            assert hub.map(settings, [0]) == [settings(0)]
        assert hub.submit(numpy.geterr).result() == numpy.geterr()""")


def test_joblib_follows_modules_and_copies_the_script(session: Session) -> None:
    session.run("""
        write("features.py", '''
            CONFIG = {"scale": 1}
            class Step:
                shift = 0
                def run(self): return CONFIG["scale"] + self.shift''')
        import features
        seen = []
        class Scaled(features.Step):
            def run(self):
                seen.append(0)
                return super().run(), features.CONFIG, len(seen)
        for scale in (2, 3):
            features.CONFIG["scale"] = features.Step.shift = scale
            assert loop(features.Step.run, [features.Step()]) == [2 * scale]
            assert loop(Scaled.run, [Scaled()] * 3) == [(2 * scale, {"scale": scale}, 1)] * 3""")


def test_call_can_pickle_an_instance_of_the_scripts_class(session: Session) -> None:
    session.run("""
        import pickle
        class Model: pass
        check(pickle.dumps, Model())""")
