"""The files that a Snakemake workflow uses without declaring them, and a Snakemake that is restarted."""

import json
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
from cluster import Cluster

pytest.importorskip("snakemake")

LOCAL = "python -m snakemake --scheduler greedy --jobs 2"
SNAKEMAKE = f"{LOCAL} --executor forge"
UNDECLARED = """
os.environ["NOTE"] = "more"
os.environ["PATH"] += f":{workflow.basedir}"
rule count:
    input: "parts/done", "link"
    output: "count"
    shadow: "shallow"
    run:
        from helper import WORD
        shell("cat parts/*.csv notes > count; echo {WORD} >> count")
        shell("realpath link | xargs basename >> count; touch junk")
rule split:
    input: "data"
    output: touch("parts/done"), "link"
    shell:
        "cp data.index 'parts/a [$x].csv'; cp -p ../code/table parts/b.csv; . tool; echo $NOTE >> notes; "
        "cp -p data.index replaced; rm old; mkdir empty; ln -s data link; touch {resources.tmpdir}/scratch"
"""
FAULTY = """
rule all:
    input: "a.done", "b.done", "sum", "data/large"
rule append:
    output: touch("{name}.done")
    shell: "echo line >> shared"
rule sum:
    output: "sum"
    container: "missing.tar"
    shell: "cat data/small data/large > sum"
"""
QUOTED = """
rule all:
    input: {name!r} + ".out"
rule first:
    output: temp("{{name}}.tmp")
    group: "both"
    run: Path(output[0]).write_text(wildcards.name)
rule second:
    input: "{{name}}.tmp"
    output: "{{name}}.out"
    group: "both"
    run: Path(output[0]).write_text(Path(input[0]).read_text())
"""
GATED = """
rule all:
    input: "finished.out", "running.out", "changed.out", "earlier"
rule earlier:
    output: directory("earlier")
    localrule: True
    shell: "mkdir earlier"
rule wait:
    input: "{name}.in"
    output: "{name}.out"
    log: "logs/{name}"
    params: lambda wildcards: config.get(wildcards.name, "")
    shell: "until [ -e v/{wildcards.name} ]; do sleep 0.1; done; cat {input} *.txt {params} > {output}"
"""


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def tree(folder):
    paths = (path for path in Path(folder).rglob("*") if not {".snakemake", ".forge-backup"} & set(path.parts))
    return {
        str(path.relative_to(folder)): path.readlink() if path.is_symlink() else path.is_dir() or path.read_text()
        for path in paths
    }


@pytest.fixture(scope="module")
def volume_lab(tmp_path_factory):
    folder = tmp_path_factory.mktemp("lab")
    (folder / "volume").mkdir()
    (folder / "volume").chmod(0o777)
    with Cluster(folder) as lab:
        lab.start_team()
        lab.add_agent(options=f"--volume v={folder}/volume:rw", cpus=3)
        yield lab


def test_directory_ends_up_as_after_a_local_run(lab):
    write({"code/Snakefile": UNDECLARED, "code/helper.py": "WORD = 'word'", "code/table": "table", "code/tool": ""})
    for folder, command in {"local": f"TMPDIR=$PWD {LOCAL} --force-use-threads", "remote": SNAKEMAKE}.items():
        write({f"{folder}/{name}": name for name in ("data", "data.index", "notes", "old", "replaced")})
        said = lab.sh(f"{command} --snakefile code/Snakefile --directory {folder} 2>&1")
    assert tree("remote") == tree("local")
    assert ".forge-backup/old.~1~" in said
    assert Path("remote/.forge-backup/old.~1~").read_text() == "old"


def test_outputs_come_back_whole_and_through_the_users_links(lab, tmp_path_factory):
    outputs = 'update(directory("db")), "results/.hidden", "results/shell"'
    command = "rm db/old; echo > db/new; touch results/.hidden; ln -s /bin/sh results/shell"
    write({"Snakefile": f"rule:\n    output: {outputs}\n    shell: {command!r}", "db/old": "", "db/kept": ""})
    disk = tmp_path_factory.mktemp("disk")
    Path("results").symlink_to(disk)
    lab.sh(f"{SNAKEMAKE} --forceall")
    assert lab.sh("ls db") == "kept\nnew\n"
    assert Path(".forge-backup/db/old.~1~").exists()
    assert (disk / ".hidden").exists() and not (disk / "shell").is_symlink()


def test_link_to_a_folder_sends_no_ignored_file(lab):
    write({"Snakefile": 'rule:\n    output: "seen"\n    shell: "ls alias/ > seen"', ".forgeignore": "/data/key"})
    write({"data/key": "", "data/table": ""})
    Path("alias").symlink_to("data")
    lab.sh(SNAKEMAKE)
    assert Path("seen").read_text() == "table\n"


def test_wildcard_of_a_run_rule_can_have_quotes_and_commas(lab):
    name = "O'Brien,\"5'\",3'"
    write({"Snakefile": QUOTED.format(name=name)})
    lab.sh(SNAKEMAKE)
    assert Path(f"{name}.out").read_text() == name


def test_run_rule_works_in_a_folder_with_spaces_and_quotes(lab):
    write({"ben's study/Snakefile": 'rule:\n    output: "out"\n    run:\n        open(output[0], "w").write("done")'})
    lab.sh(f'cd "ben\'s study"; {SNAKEMAKE}')
    assert Path("ben's study/out").read_text() == "done"


def test_file_that_is_left_out_or_written_twice_is_an_error(lab):
    write({"Snakefile": FAULTY, "shared": "", "data/small": "1", "data/large": "1" * 1_000_001})
    said = lab.sh(f"{SNAKEMAKE} --jobs 3 --keep-going --forge-ignore-software --forge-folder-mb 1", 1)
    assert "'data/large' (beyond --forge-folder-mb)" in said and not Path("sum").exists()
    assert "'shared' (it was not sent, or has changed since)" in said
    lab.sh(f"{SNAKEMAKE} --forge-ignore-software")
    assert (Path("shared").read_text(), Path("sum").stat().st_size) == ("line\nline\n", 1_000_002)


def test_dishonest_agent_reaches_neither_code_nor_private_files(lab):
    own = ["config.json", "run.sh", "job.sbatch", ".git/hooks/a", ".env", "data/unsent", "data/a"]
    new = [".bashrc", ".snakemake/a", "a/.GIT/config", "hooks/b", "a/.envrc", "yaml.py", "profiles/default/config.yaml"]
    attacks = [f"mkdir -p $(dirname {path}); echo theirs > {path}; touch OUT" for path in own[:-1] + new]
    attacks += ["echo theirs > Snakefile; touch OUT", *(f"ln -s {target} OUT" for target in (".env", "data", "."))]
    snakefile = f"""
configfile: "config.json"
rule all:
    input: expand("out{{n}}", n=range({len(attacks)}))
rule attack:
    output: "out{{n}}"
    params: script=lambda wildcards: {attacks}[int(wildcards.n)].replace("OUT", "out" + wildcards.n)
    shell: "{{params.script}}"
"""
    mine = dict.fromkeys(own, "{}") | {"Snakefile": snakefile, ".forgeignore": "data/unsent"}
    write(mine)
    Path("hooks").symlink_to(".git/hooks")
    lab.sh(f"{SNAKEMAKE} --keep-going 2> ../said || grep -q 'changes were not applied' ../said")
    assert {path: Path(path).read_text() for path in mine} == mine
    assert [path for path in new if os.path.lexists(path)] == []
    outputs = list(Path().glob("out*"))
    assert outputs and not any(map(Path.is_symlink, outputs))


def test_restarted_snakemake_attaches_to_the_jobs_that_are_up_to_date(volume_lab, tmp_path, monkeypatch):
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    write({"Snakefile": GATED, "finished.in": "1", "running.in": "2", "changed.in": "3", "data.txt": ""})
    write({"nohup.out": "Building DAG of jobs..."})
    write({"../extra": "", "earlier/a": ""})
    gates = volume_lab.folder / "volume"
    command = [*SNAKEMAKE.split(), "--jobs=3", "--nolock"]
    command.append(f"--forge-options=--input {tmp_path}/extra=extra --volume v --memory 64MB")

    def start():
        """Return a Snakemake once it has named its three jobs, and their IDs."""
        process = subprocess.Popen(
            command, env=volume_lab.variables, stderr=subprocess.PIPE, text=True, process_group=0
        )
        lines = (line for line in process.stderr if line.startswith(("Submitted", "Attaching")))
        named = [next(lines) for _ in range(3)]
        return process, {re.search(r"wait (\w+)", line)[1]: re.search(r"j\d+", line)[0] for line in named}

    def start_and_kill():
        process, jobs = start()
        os.killpg(process.pid, signal.SIGKILL)
        process.communicate()
        return jobs

    first = start_and_kill()
    for change in {"changed.in": "new"}, {"new.txt": "+"}, {"../extra": "!"}:
        outdated = first
        write(change)
        first = start_and_kill()
        assert not outdated.items() & first.items(), change
    write({gates / "finished": "", "logs/running": "", "nohup.out": "Building DAG of jobs... again"})
    write({"second.log": "Building DAG of jobs...", "earlier/b": ""})
    command += ["--config", "changed=extra"]
    volume_lab.sh(f"forge job wait {first['finished']}")
    process, second = start()
    write({gates / "running": "", gates / "changed": ""})
    _, said = process.communicate()
    assert process.returncode == 0, said
    assert volume_lab.sh("cat finished.out running.out changed.out") == "1+2+new+!"
    assert {name for name in first if first[name] != second[name]} == {"changed"}
    assert json.loads(volume_lab.sh(f"forge job show {first['changed']} -o json"))["state"] == "cancelled"


def test_workflow_on_a_volume_runs_in_place(volume_lab, monkeypatch):
    folder = volume_lab.folder / "volume/a study"
    rule = 'rule:\n    input: "data"\n    output: "out"\n    run: shell("stat -c %i data ../beside > out")'
    write({folder / "Snakefile": rule, folder / "data": "", folder / "../beside": ""})
    folder.chmod(0o777)
    monkeypatch.chdir(folder)
    volume_lab.sh(f"umask 0; {SNAKEMAKE} --forge-options='--volume v:rw'")
    assert Path("out").read_text() == volume_lab.sh("stat -c %i data ../beside")


def test_grouped_table_is_left_for_the_agent_to_compute():
    from snakemake_executor_plugin_forge import _values

    table = pytest.importorskip("pandas").DataFrame({"sample": ["a", "b"]})
    assert eval(_values._literal(table, repr)).equals(table)
    with pytest.raises(_values._UnsupportedError):
        _values._literal(table.groupby("sample"), repr)
