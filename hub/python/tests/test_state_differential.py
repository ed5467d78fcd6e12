"""Within the contract for state, `map`, `submit`, an executor and joblib return what a direct call does.

The contract is "What a call sees" in `docs/reference/process-pools.md`. A sequence changes code and variables in a
script or under IPython's autoreload, and ends with one of the clauses by which calls differ from a direct call.

FORGE_SEQUENCES sets the number of random sequences. Without it, the same few are run each time.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import operator
import os
import tempfile
from collections import deque
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st
from sessions import Session

from forge_hub import LocalClient

SEQUENCES = os.environ.get("FORGE_SEQUENCES")
NEW_PROCESS = "# a new process"

if SEQUENCES:
    # These imports would otherwise take longer than the sequence itself.
    multiprocessing.set_forkserver_preload(["forge_hub", "joblib", "IPython.extensions.autoreload"])

CONFIG = """
import os, sys
ARGUMENTS = sys.argv[1:]
FOLDER = "/scratch/%d" % os.getpid()
SECRET = os.urandom(16)
RATE = {n}
OPTIONS = dict(depth={n}, tags=[])
LARGE = bytearray(100_000)
TABLE = bytearray(100_000)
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
from series import pick
PAIR = [config.RATE, {n}]
class Derived(config.Base):
    pass
def read(x): return RATE, PAIR, OPTIONS, scaled(x), Derived().get(), pick(x), {n}
"""
SERIES = """
STEP = {constant}
def pick(x, by={default}): return list(range(5))[{index}], x {operator} 3, {literal}, by, STEP
class Window:
    def edge(self, x): return {name}(x, 7), (lambda: {nested})()
"""
#: The alternatives for each token of `SERIES`. Some compare equal or have equal hashes, and some change only an opcode.
TOKENS = {
    "constant": ["1", "2"],
    "default": ["-1", "-2"],
    "index": ["-1", "-2"],
    "operator": ["+", "-", "<", ">"],
    "literal": ["1", "1.0", "True", "'1'"],
    "name": ["min", "max"],
    "nested": ["-1", "-2"],
}
SCRIPT = """
import importlib, joblib, sys
sys.argv = ["script.py", "--rate", "5"]
import config, series, study
from config import OPTIONS, RATE, scaled
from series import pick
class Secret:
    def __reduce__(self): raise AssertionError("a variable that no code names was pickled")
token = Secret()
a = [0]
b = dict(key=a)
c = 0
large = bytearray(300_000)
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
window = series.Window()
def variables(x): return a, b, OPTIONS, RATE, large[123_457], config.LARGE[0], config.ARGUMENTS
def instances(x): return model.run(x), isinstance(model, Model), base.get(), isinstance(base, config.Base)
def computed(x): return [getattr(config, name, None) for name in ("RATE", "EXTRA")]
def edited(x): return pick(x), series.pick(x), window.edge(x), series.Window().edge(x)
def imports(x):
    from config import RATE
    return RATE
def everything(x):
    found = []
    for read in (variables, instances, computed, edited, imports, get, scaled, config.scaled, study.read):
        try:
            found.append(read(x))
        except (NameError, AttributeError) as error:
            found.append(type(error))
    return found
"""
#: Cells that reset a memo or a lazily loaded value, each in its own way. `remembered` reads all of them.
RESETS = [
    """NAME = {n}
_model = None
def predict(x):
    global _model
    if _model is None: _model = [NAME]
    return _model
""",
    "NAME = {n}; _model = None",
    "known = dict()\ndef formula(x): return known.setdefault(x, x + {n})",
    "@functools.cache\ndef weights(): return SIZE\nSIZE = {n}",
    "SIZE = {n}; weights.cache_clear()",
    "class Lazy:\n    held = None\n    def get(self): Lazy.held = Lazy.held or [DEPTH]; return Lazy.held\nDEPTH = {n}",
    "DEPTH = {n}; Lazy.held = None",
    "seen = dict(); recall = lambda x: seen.setdefault(x, {n})",
]
SCRIPT += "\n".join(["import functools", *(cell.format(n=0) for cell in RESETS)])
# A direct call would fill the memos here, and thus change what is sent.
SCRIPT += """
def remembered(x): return predict(x), formula(x), weights(), Lazy().get(), recall(x)
def check_memos():
    global _model
    expected = remembered(0)
    _model = Lazy.held = None
    known.clear(); seen.clear(); weights.cache_clear()
    got = [*hub.map(remembered, [0]), pool.submit(remembered, 0).result()]
    assert got == [expected] * 2, (got, expected)
    assert pool.submit(recall, 0).result() == expected[-1]
"""
IPYTHON = """
import os, sys
from IPython.core.interactiveshell import InteractiveShell
from traitlets.config import Config
shell = InteractiveShell.instance(
    user_module=sys.modules["__main__"],
    ipython_dir=os.path.abspath(".ipython"),
    config=Config(HistoryManager=dict(enabled=False)),
)
shell.run_line_magic("load_ext", "autoreload")
shell.run_line_magic("autoreload", "2")
shell.run_line_magic("aimport", "-config, -study")
"""
JOBLIB = """
with joblib.parallel_config(backend="forge", client=hub):
    [got] = joblib.Parallel(2)([joblib.delayed(everything)(0)])
assert repr(got) == repr(everything(0)), f"a direct call gave {everything(0)}; joblib gave {got}"
"""

DEFINITIONS = [
    "def helper(x, extra=[{n}]): return a, extra",
    "def helper(x, extra=[]): return {n}, config.RATE, extra",
    "def helper(x, extra=a): return extra",
    "class Model:\n    rate = {n}\n    def run(self, x): return self.rate, c, {n}",
    "class Model(config.Base):\n    def run(self, x): return super().get(), vars(self)",
    "Model.run = lambda self, x: ({n}, c)",
    "config.scaled = lambda x, by=0: ({n}, by, c)",
    "def helper(x, extra=[]): return list(range(5))[-1 - {n}], extra",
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
    "config.LARGE = bytearray([{n}]) * 100_000",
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
    "large[123_457] = {n}",
]
# `study` copies from `config` while it is imported, so only reloading both gives what a worker's import does.
RELOAD = "importlib.reload(config); importlib.reload(study)"
RELOADS = [
    f"write('config.py', {CONFIG!r})",
    f"write('config.py', {CONFIG!r}); {RELOAD}",
    f"write('study.py', {STUDY!r}); {RELOAD}",
    RELOAD,
    NEW_PROCESS,
]
FUNCTIONS = ["variables", "model.run", "get", "scaled", "config.scaled", "study.read", "pick", "window.edge"]
CLAUSES = [
    """# A module's unchanged variable stays here.
assert pool.submit(lambda: config.SECRET).result() != config.SECRET
assert hub.options(send="config.SECRET").submit(lambda: config.SECRET).result() == config.SECRET
""",
    """# A change inside a module's large value is sent.
config.TABLE[5] = 1
assert pool.submit(lambda: config.TABLE[5]).result() == 1
assert hub.options(send=config).submit(lambda: config.TABLE[5]).result() == 1
""",
    """# A computed name needs `send`.
unnamed = 4
error = pool.submit(lambda: eval("unnamed")).exception()
assert isinstance(error, NameError), error
assert hub.options(send="unnamed").submit(lambda: eval("unnamed")).result() == 4
""",
    """# What a call sets in the script stays until anything changes here, and in a module until that variable does.
count = 0
def bump():
    global count
    count += 1
    config.RATE += 1
    return count, config.RATE
config.RATE = 10
got = [pool.submit(bump).result(), pool.submit(bump).result()]
count = 5
got.append(pool.submit(bump).result())
config.RATE = 20
got.append(pool.submit(bump).result())
assert got == [(1, 11), (2, 12), (6, 13), (6, 21)], got
""",
]


class User:
    """Runs cells in a script, or in IPython with `%autoreload 2`, and edits the modules beside it."""

    def __init__(self, hub: LocalClient, folder: Path, uses_ipython: bool) -> None:
        self._hub = hub
        self._folder = folder
        self._uses_ipython = uses_ipython
        self._tokens = {name: deque(alternatives) for name, alternatives in TOKENS.items()}
        self._modified_s = folder.stat().st_mtime
        (folder / "config.py").write_text(CONFIG.format(n=0))
        (folder / "study.py").write_text(STUDY.format(n=0))
        self._save_series()

    def start(self) -> None:
        self._session = Session(self._hub, self._folder)
        if self._uses_ipython:
            self._session.run(IPYTHON)
        self.run(SCRIPT)

    def close(self) -> None:
        self._session.close()

    def run(self, cell: str) -> None:
        if self._uses_ipython:
            cell = f"shell.run_cell({cell!r}).raise_error()"
        self._session.run(cell)

    def change(self, step: str) -> None:
        """Take a step: the name of a token to edit, `NEW_PROCESS`, or a cell."""
        if step in TOKENS:
            self._edit(step)
        elif step == NEW_PROCESS:
            self.run("finish()")
            self.close()
            self.start()
        else:
            self.run(step)

    def _edit(self, token: str) -> None:
        self.run("before = repr(edited(0))")
        self._tokens[token].rotate()
        self._save_series()
        self.run(f"assert (repr(edited(0)) != before) == {self._uses_ipython}, 'only autoreload applies an edit'")

    def _save_series(self) -> None:
        path = self._folder / "series.py"
        path.write_text(SERIES.format_map({name: alternatives[0] for name, alternatives in self._tokens.items()}))
        # Autoreload looks for a later modification time, which a quick edit may not have.
        self._modified_s += 1
        os.utime(path, (self._modified_s, self._modified_s))


# Few numbers, so that a variable often returns to an earlier value.
cells = st.builds(
    str.format,
    st.sampled_from(DEFINITIONS + ASSIGNMENTS + MUTATIONS + RELOADS + [f"{cell}\ncheck_memos()" for cell in RESETS]),
    n=st.integers(min_value=0, max_value=2),
)
edits = st.lists(st.sampled_from(list(TOKENS)), max_size=1)
changes = st.builds(operator.add, st.lists(cells, max_size=5), edits)
calls = st.just("everything") | st.sampled_from(FUNCTIONS)
#: Some changes, a function to call, and whether to wait for it before the next changes.
rounds = st.tuples(changes, calls, st.booleans())
EVERY_EDIT = [([token], "edited", True) for token in TOKENS]
EVERY_RESET = [([cell.format(n=n) + "\ncheck_memos()" for n, cell in enumerate(["", *RESETS])], "variables", True)]


@pytest.mark.timeout(0 if SEQUENCES else 300)
@settings(
    max_examples=int(SEQUENCES or 5),
    derandomize=not SEQUENCES,
    deadline=None,
    database=None,
    suppress_health_check=list(HealthCheck),
    # Shrinking takes minutes, and a sequence is short enough to read.
    phases=[Phase.explicit, Phase.generate],
)
@given(
    sequence=st.lists(rounds, min_size=2, max_size=5),
    clause=st.sampled_from(CLAUSES),
    is_isolated=st.booleans(),
    uses_ipython=st.booleans(),
)
@example(sequence=EVERY_EDIT, clause="".join(CLAUSES), is_isolated=True, uses_ipython=True)
@example(sequence=EVERY_RESET, clause="pass", is_isolated=True, uses_ipython=False)
@example(sequence=[(["literal", RELOAD], "study.read", True)], clause="", is_isolated=False, uses_ipython=True)
def test_calls_keep_the_contract(
    hub: LocalClient,
    host: LocalClient,
    sequence: list[tuple[list[str], str, bool]],
    clause: str,
    is_isolated: bool,
    uses_ipython: bool,
) -> None:
    with tempfile.TemporaryDirectory() as folder:
        user = User(hub if is_isolated else host, Path(folder), uses_ipython)
        with contextlib.closing(user):
            user.start()
            for steps, function, waits in sequence:
                for step in steps:
                    user.change(step)
                user.run(f"start({function})")
                if waits:
                    user.run("finish()")
            user.run("check(everything)")
            user.run(JOBLIB)
            user.run(clause)
            user.run("for warning in warned: assert 'hub.put' in str(warning.message), warning")
