"""An executor that keeps submitting calls until the file `shared/done` appears. One call lasts for all that time."""

import itertools
import os
import time

import forge_hub
from scenario import CALL_OPTIONS


def count_start(name):
    with open(f"shared/{name}.starts", "a") as file:
        file.write("started\n")


def long_call():
    count_start("long-call")
    while not os.path.exists("shared/done"):
        time.sleep(0.2)
    return "finished"


def square(number):
    count_start(f"call-{number}")
    time.sleep(0.3)
    return number * number


if __name__ == "__main__":
    with forge_hub.Client().options(volumes="shared:rw", **CALL_OPTIONS).executor(3) as pool:
        long_future = pool.submit(long_call)
        for number in itertools.count():
            assert pool.submit(square, number).result() == number * number
            print(number, flush=True)
            if long_future.done():
                break
        assert long_future.result() == "finished"
