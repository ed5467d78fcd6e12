"""Whatever a user does to code and variables, `map`, `submit` and an executor return what a direct call does.

FORGE_SEQUENCES sets the number of random sequences. Without it, the same few are run each time.
"""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sessions import Session

from forge_hub import LocalClient

SEQUENCES = os.environ.get("FORGE_SEQUENCES")
NEW_PROCESS = "# a new process"

CONFIG = """
RATE = {n}
OPTIONS = dict(depth={n}, tags=[])
class Base:
    size = {n}
    def get(self): return self.size, RATE, {n}
def scaled(x, by={n}): return x, by, RATE, OPTIONS, {n}
def set_rate(rate):
    global RATE
    RATE = rate
"""
STUDY = """
import config
from config import OPTIONS, RATE, scaled
PAIR = [config.RATE, {n}]
class Derived(config.Base):
    pass
def read(x): return RATE, PAIR, OPTIONS, OPTIONS is config.OPTIONS, scaled(x), Derived().get(), {n}
"""
SCRIPT = """
import importlib, config, study
from config import OPTIONS, RATE, scaled
a = [0]
b = dict(key=a)
c = 0
def helper(x, extra=[]): return c, extra
def make(n):
    def get(x): return n, c
    def put(new):
        nonlocal n
        n = new
    return get, put
get, put = make(0)
class Model:
    rate = 0
    def run(self, x): return self.rate, vars(self), helper(x)
model = Model()
base = config.Base()
def variables(x): return a, b, b.get("key") is a, OPTIONS, OPTIONS is config.OPTIONS, RATE
def instances(x): return model.run(x), isinstance(model, Model), base.get(), isinstance(base, config.Base)
def computed(x): return [getattr(config, name, None) for name in ("RATE", "EXTRA")]
def imports(x):
    from config import RATE
    return RATE
def everything(x):
    found = []
    for read in (variables, instances, computed, imports, get, scaled, config.scaled, study.read):
        try:
            found.append(read(x))
        except (NameError, AttributeError) as error:
            found.append(type(error))
    return found
"""

DEFINITIONS = [
    "def helper(x, extra=[{n}]): return a, extra",
    "def helper(x, extra=[]): return {n}, config.RATE, extra",
    "def helper(x, extra=a): return extra, extra is a",
    "class Model:\n    rate = {n}\n    def run(self, x): return self.rate, c, {n}",
    "class Model(config.Base):\n    def run(self, x): return super().get(), vars(self)",
    "Model.run = lambda self, x: ({n}, c)",
    "config.scaled = lambda x, by=0: ({n}, by, c)",
    "get, put = make({n})",
]
ASSIGNMENTS = [
    "a = [{n}]",
    "a = OPTIONS['tags']",
    "b = dict(key=a)",
    "b = config.OPTIONS",
    "c = {n}",
    "c = float({n})",
    "globals().pop('c', None)",
    "model = Model()",
    "base = config.Base()",
    "Model.rate = {n}",
    "if 'rate' in vars(Model): del Model.rate",
    "config.RATE = {n}",
    "config.set_rate({n})",
    "config.EXTRA = {n}",
    "vars(config).pop('EXTRA', None)",
    "config.OPTIONS = dict(depth={n}, tags=a)",
    "config.Base.size = {n}",
    "study.RATE = {n}",
    "from config import OPTIONS, RATE, scaled",
]
MUTATIONS = [
    "a.append({n})",
    "a.clear()",
    "b['key'] = a",
    "b['key'] = list(a)",
    "b['other'] = {n}",
    "OPTIONS['depth'] = {n}",
    "config.OPTIONS['tags'].append({n})",
    "model.weights = a",
    "helper.__defaults__[0].append({n})",
    "config.scaled.__defaults__ = ({n},)",
    "put({n})",
]
RELOADS = [
    f"write('config.py', {CONFIG!r})",
    f"write('config.py', {CONFIG!r}); importlib.reload(config)",
    f"write('study.py', {STUDY!r}); importlib.reload(study)",
    "importlib.reload(config)",
    NEW_PROCESS,
]
FUNCTIONS = ["variables", "model.run", "get", "scaled", "config.scaled", "study.read", "lambda x: (c, config.RATE)"]

# Few numbers, so that a variable often returns to an earlier value.
changes = st.builds(
    str.format,
    st.sampled_from(DEFINITIONS + ASSIGNMENTS + MUTATIONS + RELOADS),
    n=st.integers(min_value=0, max_value=2),
)
calls = st.just("everything") | st.sampled_from(FUNCTIONS)
#: Some changes, a function to call, and whether to wait for it before the next changes.
rounds = st.tuples(st.lists(changes, min_size=1, max_size=5), calls, st.booleans())


@pytest.mark.timeout(0 if SEQUENCES else 300)
@settings(
    max_examples=int(SEQUENCES or 5),
    derandomize=not SEQUENCES,
    deadline=None,
    database=None,
    suppress_health_check=list(HealthCheck),
)
@given(sequence=st.lists(rounds, min_size=2, max_size=5), is_isolated=st.booleans())
def test_calls_return_what_a_direct_call_does(
    hub: LocalClient, host: LocalClient, sequence: list[tuple[list[str], str, bool]], is_isolated: bool
) -> None:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.py").write_text(CONFIG.format(n=0))
        Path(folder, "study.py").write_text(STUDY.format(n=0))

        def new_session() -> Session:
            session = Session(hub if is_isolated else host, Path(folder))
            session.run(SCRIPT)
            return session

        session = new_session()
        try:
            for cells, function, waits in sequence:
                for cell in cells:
                    if cell == NEW_PROCESS:
                        session.run("finish()")
                        session.close()
                        session = new_session()
                    session.run(cell)
                session.run(f"start({function}); finish()" if waits else f"start({function})")
            session.run("check(everything); assert not warned, warned[0]")
        finally:
            session.close()
