"""A pytest plugin that lists the peers' tests which must fail here, with the reasons."""

import gc

import pytest

#: For each reason, the peers' tests, each with our own test of the public behaviour that it would have checked.
EXCEPTIONS = {
    # CPython
    "reads the private `_processes`": {
        "test_processes_terminate": "test_worker_exits_normally",
        "test_context_manager_shutdown": "test_shutdown_ends_only_its_own_workers",
        "test_del_shutdown": "test_executor_that_nobody_waits_for_finishes_its_calls_and_ends_its_workers",
        "test_shutdown_no_wait": "test_executor_that_nobody_waits_for_finishes_its_calls_and_ends_its_workers",
        "test_killed_child": "test_killed_worker_fails_only_its_call",
        "test_saturation": "test_workers_are_limited_and_keep_their_state_across_additions",
        "test_idle_process_reuse_one": "test_idle_workers_are_reused_and_all_start_when_needed",
        "test_idle_process_reuse_multiple": "test_idle_workers_are_reused_and_all_start_when_needed",
        "test_max_tasks_per_child": "test_worker_is_replaced_after_its_share_of_calls",
    },
    "reads the private `_mp_context`": {
        "test_max_tasks_per_child_defaults_to_spawn_context": "test_replacement_worker_is_a_new_interpreter",
    },
    "reads the private `_executor_manager_thread`": {
        "test_shutdown_deadlock_pickle": "test_unpicklable_call_does_not_block_shutdown",
    },
    "expects the private `_RemoteTraceback`, where we have `CallError`": {
        "test_traceback": "test_exception_shows_the_remote_traceback",
    },
    "passes a `multiprocessing.Queue`, which can only be inherited": {
        "ProcessPoolSpawnFailingInitializerTest": "test_failing_initializer_is_logged_and_breaks_its_executor",
    },
    # CPython's `Pool`, whose `test_traceback` is covered above
    "reads the private `_pool`, or sets `_state`": {
        "test_make_pool": "test_pool_has_a_size_and_reports_what_cannot_be_pickled",
        "test_pool_worker_lifetime": "test_worker_is_replaced_after_its_share_of_calls",
        "test_resource_warning": "test_executor_that_nobody_waits_for_finishes_its_calls_and_ends_its_workers",
    },
    "expects a pickler's own exception, which here is the cause of an `UnpicklableError`": {
        "test_map_unplicklable": "test_pool_has_a_size_and_reports_what_cannot_be_pickled",
    },
    "expects that a lambda cannot be returned": {
        "test_unpickleable_result": "test_pool_has_a_size_and_reports_what_cannot_be_pickled",
    },
    # joblib
    "expects a warning that a nested loop cannot run in parallel, which here it can": {
        "test_nested_parallel_warnings[loky-multiprocessing-True]": "test_joblib_loops_can_be_nested",
        "test_nested_parallel_warnings[multiprocessing-loky-True]": "test_joblib_loop_runs_inside_a_daemon_process",
        "test_nested_parallel_warnings[threading-loky-True]": "test_joblib_loops_can_be_nested",
    },
    "expects a process named LokyProcess": {
        "test_parallel_with_interactively_defined_bound_method_loky": "test_joblib_calls_a_bound_method_of_the_script",
    },
    "expects arrays to arrive as `numpy.memmap`": {
        "test_auto_memmap_on_arrays_from_generator": "test_joblib_keeps_arrays_from_a_generator_apart",
        "test_memmapping_leaks": "test_files_of_mapped_arrays_go_with_their_worker",
    },
    "expects that discarding one loop's generator breaks another loop": {
        "test_multiple_generator_call_separated_gc": "test_discarded_joblib_generator_frees_its_workers",
    },
}


def pytest_collection_modifyitems(items):
    for item in items:
        for reason, names in EXCEPTIONS.items():
            if {item.originalname, item.name, item.parent.name} & set(names):
                item.add_marker(pytest.mark.xfail(reason=reason, strict=True))


def pytest_collection_finish():
    # CPython's teardown runs up to 300 garbage collections while it waits for thread objects to disappear. Freezing
    # excludes pytest's own objects from them.
    gc.freeze()
