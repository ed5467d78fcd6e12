"""The executor plugin: Snakemake's own tests for plugins, and what those leave out."""

import datetime
import json
from pathlib import Path

import pytest
from cluster import free_ports
from software import image, package

tests = pytest.importorskip("snakemake.common.tests")

SNAKEMAKE = "python -m snakemake --executor forge --jobs 4 --default-resources --sdm conda apptainer"
WORKFLOW = """
configfile: "config.json"
rule gather:
    input: "a b.txt", "parts", "done"
    output: "all.txt"
    conda: "tool.yml"
    script: "scripts/gather.py"
rule contained:
    input: config["reference"]
    output: temp("a b.txt"), directory("parts"), touch("done")
    container: "tools.tar"
    threads: 2
    resources: mem_mb=300, disk_mb=200, runtime=5
    shell: "mkdir parts; cd parts; cp {input} x; cp x {resources.tmpdir}; echo ${{GREETING}} > ../{output[0]:q}"
rule broken:
    output: "half"
    log: "logs/broken"
    shell: "echo > {output}; echo why > {log}; false | cat"
"""
SCRIPT = """from snakemake.shell import shell
shell("(cat {snakemake.input[0]:q} parts/x; tool) > {snakemake.output}")"""
#: An agent has none of the files from which these jobs are worked out, and the Snakefile is edited during the run.
DERIVED = """
configfile: "config.json"
workdir: config["folder"]
onstart:
    shell("sed -i s/echo/false/ {workflow.basedir}/Snakefile")
SAMPLES = glob_wildcards("data/{s}.fq").s
def parts(_):
    return expand("{p}.copy", p=sorted(glob_wildcards(checkpoints.split.get().output[0] + "/{p,[a-z]}").p))
rule report:
    input: parts=parts
    output: expand("{s}.txt", s=SAMPLES)
    params: size=os.path.exists("data") and len(os.listdir("data"))
    run:
        for sample, path in zip(SAMPLES, output):
            shell("echo {sample} {params.size} {input.parts} > {path}")
checkpoint split:
    input: "data/a.fq"
    output: directory("parts")
    log: "logs"
    shadow: "minimal"
    shell: "mkdir -p parts logs; cp {workflow.basedir}/Snakefile parts/x; touch logs/new"
rule copy:
    input: "parts/{p}"
    output: "{p}.copy"
    shell: "cp {input} {output}"
rule slow:
    log: "logs/slow"
    resources: forge_options="--time-limit 3s"
    shell: "echo why > {log}; tail -f /dev/null"
rule hostile:
    output: "stolen"
    shell: "ln -s data/a.fq stolen"
"""


@pytest.mark.usefixtures("lab")
class TestWorkflows(tests.TestWorkflowsLocalStorageBase):
    __test__ = True

    def get_executor(self):
        return "forge"

    def get_executor_settings(self):
        from snakemake_executor_plugin_forge import ExecutorSettings

        return ExecutorSettings()

    def get_assume_shared_fs(self):
        return False


@pytest.mark.needs("oci", "conda")
def test_rules_get_their_software_resources_and_files(lab, tmp_path_factory):
    reference = tmp_path_factory.mktemp("elsewhere") / "ref.fa"
    config = json.dumps({"reference": str(reference)})
    Path("scripts").mkdir()
    for path, text in {
        "Snakefile": WORKFLOW,
        "scripts/gather.py": SCRIPT,
        "config.json": config,
        reference: "A\n",
    }.items():
        Path(path).write_text(text)
    image("tools.tar"), package("tool", {"bin/tool": b"#!/bin/sh\necho conda"})
    lab.sh(f"touch tool.yml; mv tool.txt tool.linux-$(uname -m | sed s/x86_//).pin.txt; {SNAKEMAKE}")
    assert Path("all.txt").read_text() == "hello\nA\nconda\n" and not Path("a b.txt").exists()
    request = json.loads(lab.sh("forge job show contained -o json"))["request"]
    reserved = [request["requirements"][name] for name in ("cpus", "memory_bytes", "disk_bytes")]
    assert (reserved, request["spec"]["time_limit"]) == ([2, 300e6, 200e6], "5m")
    assert "Nothing to be done" in lab.sh(f"{SNAKEMAKE} 2>&1")
    plan = lab.sh(f"echo '# changed' >> tool.*.pin.txt; {SNAKEMAKE} --dry-run 2>&1")
    assert "Software environment definition has changed" in plan and "triggered jobs: gather\n" in plan

    lab.sh(f"{SNAKEMAKE} -- broken", 1)
    assert Path("logs/broken").read_text() == "why\n" and not Path("half").exists()
    newest = json.loads(lab.sh("forge jobs --limit 3 -o json"))["data"]
    broken, gather, contained = (job["group"]["id"] for job in newest)
    assert broken != gather == contained, "each run should be one group"


def test_rule_of_a_module_has_the_configuration_of_its_module(lab):
    Path("part.smk").write_text('rule a:\n    output: "a"\n    shell: "echo {config[size]} > a"')
    module = 'module part:\n    snakefile: "part.smk"\n    config: {"size": 2}\nuse rule * from part\n'
    Path("Snakefile").write_text(module)
    assert lab.sh(f"{SNAKEMAKE} --config size=1 -- a; cat a") == "2\n"


def test_new_workflow_does_not_wait_for_an_unreachable_hub(lab):
    Path("Snakefile").write_text('rule:\n    output: "a"\n    shell: "touch a"')
    (port,) = free_ports(1)
    assert f"127.0.0.1:{port}" in lab.sh(f"{SNAKEMAKE} --forge-options='--url http://127.0.0.1:{port}'", 1)


def test_rule_can_ask_for_a_share_of_a_gpu(lab):
    rule = 'rule:\n    output: "a"\n    resources: gpu="0.25", gpu_model="z9"\n    shell: "touch a"'
    Path("Snakefile").write_text(rule)
    assert "requirement gpu=z9:0.25" in lab.sh(SNAKEMAKE, 1)


def test_job_has_the_values_of_the_client_and_changes_only_its_own_files(lab):
    Path("Snakefile").write_text(DERIVED)
    Path("config.json").write_text('{"folder": "analysis"}')
    Path(".forgeignore").write_text("data")
    lab.sh(f"mkdir -p analysis/data analysis/logs; (cd analysis; touch data/a.fq data/b.fq logs/old); {SNAKEMAKE}")
    Path("Snakefile").write_text(DERIVED)
    lab.sh(f"{SNAKEMAKE} --keep-going -- slow hostile", 1)
    assert (
        lab.sh("cd analysis; echo $(cat a.txt b.txt logs/slow; ls logs)") == "a 2 x.copy b 2 x.copy why new old slow\n"
    )
    assert not Path("analysis/stolen").is_symlink()


def test_sample_sheet_is_sent_unchanged_or_not_at_all():
    from snakemake_executor_plugin_forge._values import _literal, _UnsupportedError

    pandas = pytest.importorskip("pandas")

    def sent(value):
        return eval(_literal(value, repr), {"datetime": datetime})

    sheet = pandas.DataFrame({"id": ["007", "007"], "lane": [1, 2], "mate": ["b", None], "depth": [0.1, None]})
    for table in sheet, sheet.set_index("id"), sheet.set_index(["id", "lane"]), sheet.convert_dtypes(), sheet[:0]:
        pandas.testing.assert_frame_equal(sent(table), table)
    for value in sheet.loc[0], sheet.lane.sum(), sheet.depth.to_numpy(), datetime.date(2020, 1, 2):
        assert repr(sent(value)) == repr(value)
    with pytest.raises(_UnsupportedError):
        sent(sheet.astype("category"))
