"""An ordinary script, which has to print the same with `forge` as its argument as with `pool`."""

import dataclasses
import decimal
import enum
import functools
import multiprocessing
import os
import sqlite3
import sys
import warnings
from concurrent.futures import ProcessPoolExecutor

import script_settings

import forge_hub

script_settings.DIGITS = decimal.getcontext().prec = 5
script_settings.OPTIONS["mode"] = "exact"
warnings.simplefilter("error", UserWarning)
MISSING = object()
connection, loads, scale = None, [], 1


class Unit(enum.Enum):
    METRE = 1


@dataclasses.dataclass
class Simulation:
    time: int = 0
    unit: Unit = Unit.METRE

    def run(self, steps):
        self.time += steps * scale
        connection.execute("insert into runs values (?)", [steps])
        return self


def connect(path):
    global connection
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute("create table if not exists runs (steps)")


@functools.cache
def model():
    loads.append(MISSING)


def predict(x, default=MISSING):
    model()
    return x * scale, len(loads), default is MISSING


def count(default=MISSING):
    return connection.execute("select count(*) from runs").fetchone(), loads == [default]


if __name__ == "__main__":
    if sys.argv[1] == "forge":
        Pool = forge_hub.local(cpus=2).executor
    else:
        Pool = functools.partial(ProcessPoolExecutor, mp_context=multiprocessing.get_context("fork"))
    for scale in (1, 2):
        os.environ["SCALE"] = str(scale)
        with Pool(1, initializer=connect, initargs=("runs.db",)) as pool:
            print(list(pool.map(Simulation().run, [10] * 4)), list(pool.map(predict, range(4))))
            print(pool.submit(count).result(), pool.submit(os.getenv, "SCALE").result())
            print(pool.submit(script_settings.third).result(), repr(pool.submit(warnings.warn, "no").exception()))
            print(repr(pool.submit(sys.exit, 3).exception()), os.listdir())
    with multiprocessing.Manager() as manager, Pool(2) as pool:
        queue = manager.Queue()
        waiting = pool.submit(queue.get)
        pool.submit(queue.put, "passed on")
        print(waiting.result())
    with Pool(1, initializer=int, initargs=("x",)) as pool:
        print(type(pool.submit(abs, 1).exception()), flush=True)
    Pool(1).submit(print, "at exit")
