"""A pytest plugin that lists the peers' tests which must fail here, with the reasons."""

import pytest

EXCEPTIONS = {
    # CPython
    "reads the private `_processes`": """
        test_processes_terminate test_context_manager_shutdown test_del_shutdown test_shutdown_no_wait test_killed_child
        test_saturation test_idle_process_reuse_one test_idle_process_reuse_multiple test_max_tasks_per_child""",
    "reads the private `_mp_context`": "test_max_tasks_per_child_defaults_to_spawn_context",
    "reads the private `_executor_manager_thread`": "test_shutdown_deadlock_pickle",
    "expects the private `_RemoteTraceback`, where we have `CallError`": "test_traceback",
    "passes a `multiprocessing.Queue`, which can only be inherited": "ProcessPoolSpawnFailingInitializerTest",
    # joblib
    "expects a warning that a nested loop cannot run in parallel, which here it can": """
        test_nested_parallel_warnings[loky-multiprocessing-True]
        test_nested_parallel_warnings[multiprocessing-loky-True]
        test_nested_parallel_warnings[threading-loky-True]""",
    "expects a process named LokyProcess": "test_parallel_with_interactively_defined_bound_method_loky",
    "expects arrays to arrive as `numpy.memmap`": "test_auto_memmap_on_arrays_from_generator test_memmapping_leaks",
    "expects that discarding one loop's generator breaks another loop": "test_multiple_generator_call_separated_gc",
}


def pytest_collection_modifyitems(items):
    for item in items:
        for reason, names in EXCEPTIONS.items():
            if {item.originalname, item.name, item.parent.name} & set(names.split()):
                item.add_marker(pytest.mark.xfail(reason=reason, strict=True))
