"""A task sees the user's folder at its own path, what it writes is saved or reported, and results are not changes."""

import os
import subprocess
from pathlib import Path

import pytest

import forge_hub


def run(lab, line, code=0):
    """Return all that `forge run LINE` prints."""
    return lab.sh(f"forge run {line} {'>&2' if code else '2>&1'}", code)


@pytest.mark.needs("oci")  # An agent offers images if it has namespaces.
def test_folder_and_home_have_their_own_paths(lab, tmp_path):
    lab.sh("mkdir -p home/study; echo a > home/study/a; ln -s home/study link")
    program = f"pwd; cat ~/study/a {tmp_path}/link/a; echo b > ~/study/b; ln -s $PWD/b c; touch ~/.history $TMPDIR/t"
    said = lab.sh(f"cd link; HOME={tmp_path}/home forge run --workdir . -- sh -c '{program}' 2>&1")
    assert said.split() == [f"{tmp_path}/home/study", "a", "a"]
    assert Path("link/c").read_text() == "b\n"


def test_path_that_the_sandbox_needs_is_not_covered(lab):
    client = """--set 'client={"home": "/proc", "folders": [{"path": "/usr/bin", "input": "."}]}'"""
    Path("absent").touch()
    # The first command names the path, so it is refused. The second puts it together, and gets a hint when it fails.
    for command, code in (("cat /usr/bin/absent", 127), ("sh -c 'cat /usr/$0/absent' bin", 1)):
        assert "cannot show your folder at /usr/bin" in run(lab, f"--workdir . {client} -- {command}", code)


@pytest.mark.parametrize(
    "options", ["", "-o json", "--each n=1,2 -o json", "--each n=1,2 --output kept", "--workdir ."]
)
def test_discarded_files_get_one_line(lab, options):
    said = run(lab, f"{options} -- sh -c 'touch kept ~/lost ~/.scratch $TMPDIR/scratch'")
    (line,) = (line for line in said.splitlines() if "were discarded" in line)
    assert "`~/lost`" in line and "scratch" not in line


@pytest.mark.parametrize("way", ["map", "executor", "run"])
def test_python_warns_once_of_discarded_files(hub, way):
    command = ["sh", "-c", "date +%N | tee lost ~/lost"]
    with pytest.warns(forge_hub.ForgeWarning, match="`lost`, `~/lost`") as caught:
        if way == "map":
            hub.map(subprocess.check_output, [command] * 4)
        elif way == "run":
            hub.run(command, each={"n": [1, 2]}).result()
        else:
            with hub.executor(2) as pool:
                list(pool.map(subprocess.check_output, [command] * 4))
    assert len(caught) == 1


def test_outputs_that_stay_on_the_hub_get_one_line(lab):
    assert lab.sh("forge run --each n=1,2 --output 'o{n}' -- touch 'o{n}' 2>&1").count("--save DIR") == 1


def test_pipe_that_is_not_sent_gets_one_line(lab):
    for writer in ("seq 5", "(sleep 1; seq 5 || true)"):
        assert lab.sh(f"set +o pipefail; {writer} | forge run -- wc -l 2>&1").count("`--stdin`") == 1
    assert lab.sh("seq 5 | forge run --stdin -- wc -l 2>&1").strip() == "5"
    assert lab.sh("sleep 1 | sh -c 'forge run -- wc -l 2>&1; true'").strip() == "0"


@pytest.mark.parametrize("options", ["--workdir .", "--input notes:rw --output '*'"])
def test_saving_names_replaced_files_and_all_code(lab, options):
    Path("notes").touch()
    said = run(lab, f"{options} -- sh -c 'touch a.c b.c c.c d.c e.c numpy.py tool data; chmod +x tool; date > notes'")
    code = "new or changed code: `a.c`, `b.c`, `c.c`, `d.c`, `e.c`, `numpy.py`, `tool`"
    assert said.splitlines() == ["replaced `notes`", code]


def test_python_names_replaced_files_and_code(hub, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("notes").touch()
    hub.options(workdir=".").map(os.system, ["touch numpy.py data; date > notes"])
    assert capsys.readouterr().err.splitlines() == ["Replaced `notes`", "New or changed code: `numpy.py`"]


@pytest.mark.parametrize("options, folder", [("", "out"), ("--output out", "out"), ("--save kept", "kept/out")])
def test_daily_loop_runs_only_new_and_failed_tasks(lab, options, folder):
    Path("sim.sh").write_text("[ $1 != 2 ] || [ -e $2/2 ]; code=$?; mkdir -p out; echo $FORGE_JOB > out/$1; exit $code")
    run(lab, "-- true")

    def reused_count(last, code=0):
        run(lab, f"--workdir . --reuse last {options} --each n=1..{last} -- sh sim.sh {{n}} {folder}", code)
        return lab.json("job show last")["progress"]["reused"]

    # Task 2 fails at first, and then overwrites its partial file.
    assert [reused_count(3, 3), reused_count(4), reused_count(5), reused_count(5)] == [0, 2, 4, 5]
    assert {"1", "2", "3", "4", "5"} <= set(os.listdir(folder))
    Path(folder, "1").write_text("edited")
    assert reused_count(5) == 0


def test_file_of_the_user_that_a_run_has_changed_is_a_change(lab):
    lab.sh("echo 1 > count; forge run -- true")
    for _ in range(2):
        run(lab, "--workdir . --reuse last -- sh -c 'echo 1 >> count'")
    assert Path("count").read_text() == "1\n" * 3


def test_last_is_the_same_command_in_the_same_folder(lab):
    lab.sh("mkdir tumour normal")
    for folder, reused_count in ("tumour", 0), ("normal", 0), ("tumour", 1):
        run(lab, f"--workdir {folder} --reuse last -- sh -c 'echo $FORGE_JOB > out'")
        assert lab.json("job show last")["progress"]["reused"] == reused_count
        run(lab, f"--workdir {folder} -- true")


def test_undoing_an_edit_of_a_result_is_a_change(lab):
    line = "forge run --workdir . --reuse last -- sh -c '[ -e p ] || echo 1 > p; cat p'"
    assert [lab.sh(f"{edit}; {line}").strip() for edit in ("true", "echo 2 > p", "echo 1 > p")] == ["1", "2", "1"]


@pytest.mark.parametrize("target", ["patients/a.csv", "secrets.json"])
def test_link_to_a_private_file_elsewhere_stops_the_submission(lab, hub, target):
    lab.sh(f"mkdir data patients; touch {target}; ln -s ../{target} data/link; echo /patients/ > .forgeignore")
    assert "data/link" in run(lab, "--input data -- true", 2)
    with pytest.raises(ValueError, match="data/link"):
        hub.options(inputs="data").submit(abs, 1)
    lab.sh("echo '!link' >> .forgeignore; forge run --input data -- cat data/link")
    assert hub.options(inputs="data").submit(Path("data/link").read_text).result() == ""


def test_retry_saves_as_its_first_run_did(lab):
    lab.sh("mkdir study elsewhere")
    run(lab, "--workdir study --each n=1,2 -- sh -c 'echo $FORGE_CPUS > out{n}; [ {n} -le $FORGE_CPUS ]'", 3)
    lab.sh("cd elsewhere; forge job retry last --failed --cpus 2")
    assert lab.sh("cat study/*; ls elsewhere").split() == ["1", "2"]


def test_tasks_get_their_own_parts_of_a_shared_blob(lab):
    # Each folder spans several blocks, and the folders have one file in common.
    lab.sh("mkdir a b c; echo same | tee a/same b/same c/same")
    lab.sh("for d in a b c; do for f in 1 2 3; do head -c 200k /dev/urandom > $d/$f; done; done")
    run(lab, "--each d=a,b,c --input '{d}' --stdout '{d}.all' --save out -- sh -c 'cat {d}/*'")
    lab.sh("for d in a b c; do cat $d/* | cmp - out/$d.all; done")


def test_setting_that_is_given_as_an_option_names_its_place(hub):
    with pytest.raises(TypeError, match=r"set=\{'seed'"):
        hub.options(seed=1)
