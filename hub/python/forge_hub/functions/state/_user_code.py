"""Tells the user's own modules from libraries. `import forge_hub` loads this, so it imports little."""

import functools
import sys
import types

from ...project._origins import is_local

SCRIPT = "__main__"


@functools.lru_cache(maxsize=4096)
def is_user_file(module: str, path: str) -> bool:
    """Return whether a module with this source file or folder is the user's own."""
    package = module.partition(".")[0]
    return package not in ("forge_hub", "cloudpickle", "forge_remote", "forge_replica") and is_local(path)


def is_user_module(name: object) -> bool:
    """Return whether this is the name of the script or of an imported local module."""
    if name == SCRIPT:
        return True
    if not isinstance(name, str) or not issubclass(type(sys.modules.get(name)), types.ModuleType):
        return False
    # Ordinary attribute access would make a lazy module load itself.
    variables = object.__getattribute__(sys.modules[name], "__dict__")
    path = variables.get("__file__")
    if path is None and type(variables.get("__path__")).__name__ == "_NamespacePath":
        return any(is_user_file(name, folder) for folder in variables["__path__"])
    if not (isinstance(path, str) and path.endswith(".py") and is_user_file(name, path)):
        return False
    # A package that is registered with `cloudpickle.register_pickle_by_value` is left to cloudpickle, which copies it.
    cloudpickle = sys.modules.get("cloudpickle")
    by_value_packages = cloudpickle.list_registry_pickle_by_value() if cloudpickle else ()
    return not any(f"{name}.".startswith(f"{package}.") for package in by_value_packages)
