"""Makes one call of a Python job as a worker would, and prints its value. `call.json` says which."""

import base64
import io
import json
import os
import pickle
import sys
import tempfile
import types
from pathlib import Path

HERE = Path(__file__).resolve().parent
CALL = json.loads((HERE / "call.json").read_text())


class Job:
    """What a pickle gets through the persistent ID ``job``."""

    work = str(HERE.parent)
    scratch = tempfile.gettempdir()
    memory_bytes = sys.maxsize
    disk_bytes = 0

    def open(self, name, start=0, end=None):
        if name in CALL["arguments"]:
            return io.BytesIO(b"".join(self.open(part).read() for part in CALL["arguments"][name])[start:end])
        source = CALL["sources"].get(name, name)
        if isinstance(source, dict):
            return io.BytesIO(base64.b64decode(source["base64"])[start:end])
        path = HERE / "blobs" / source.removeprefix("blake3:")
        if not path.exists():
            raise PermissionError("only the job's owner can read its `sys.argv` and the variables of its modules")
        with open(path, "rb") as file:
            file.seek(start)
            return io.BytesIO(file.read(None if end is None else end - start))

    def map(self, _name, _offset, _size):
        """Offers no shared mapping, so the buffer is read with `open`."""
        return None

    def load(self, file):
        return Unpickler(file).load()


class Unpickler(pickle.Unpickler):
    def persistent_load(self, _name):
        return job


# The client's variables are installed in `__main__`, where they must not replace those of this script.
sys.modules["__main__"] = types.ModuleType("__main__")
job = Job()
os.chdir(Path(job.work, CALL["workdir"] or "."))
sys.path[:0] = [job.work, str(HERE)]
function = job.load(job.open("function"))
item = job.load(job.open("items", *CALL["item"]))
print(repr(function(item)))
