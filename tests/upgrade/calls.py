"""A map whose last five calls wait for the file `shared/second-half`."""

import os
import time

import forge_hub
from scenario import CALL_OPTIONS


def square(number):
    with open(f"shared/mapped-{number}.starts", "a") as file:
        file.write("started\n")
    while number > 3 and not os.path.exists("shared/second-half"):
        time.sleep(0.2)
    return number * number


if __name__ == "__main__":
    hub = forge_hub.Client().options(volumes="shared:rw", batch_size=1, max_concurrency=2, **CALL_OPTIONS)
    assert hub.map(square, range(1, 9)) == [1, 4, 9, 16, 25, 36, 49, 64]
