"""Runs a variant-calling pipeline from a container image, and measures what an image costs a task.

    FORGE=target/release/forge python simulations/benches/pipeline.py

Aligns and calls eight simulated samples and merges them: locally, with `forge run` and with Snakemake, and again after one
sample has changed. The agent cannot see this machine's tools. Requires hub/python/requirements-test.txt, root, and Debian's
minimap2, samtools, bcftools, docker-registry and skopeo. Prints NDJSON.
"""

import json
import random
import shutil
import statistics
import sys
import time
from pathlib import Path

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/harness"))
from cluster import Cluster
from software import image, programs, push

TOOLS = "minimap2 samtools bcftools"
SAMPLES = [f"s{number}" for number in range(8)]
GENOME_BASES, READ_BASES, READS = 500_000, 150, 60_000
TASKS, ROUNDS = 3000, 5

ALIGN = "minimap2 -t 1 -ax sr ref.fa reads/{s}.fq | samtools sort -o {s}.bam"
CALL = "bcftools mpileup --no-version -Ou -f ref.fa {s}.bam | bcftools call --no-version -mv -Ob -o {s}.bcf"
MERGE = "bcftools merge --no-version --no-index -o all.vcf s?.bcf"
SNAKEFILE = f"""
container: config["image"]
rule merge:
    input: expand("{{s}}.bcf", s={SAMPLES})
    output: "all.vcf"
    shell: {MERGE!r}
rule call:
    input: "{{s}}.bam", "ref.fa"
    output: "{{s}}.bcf"
    shell: {CALL.format(s="{wildcards.s}")!r}
rule align:
    input: "reads/{{s}}.fq", "ref.fa"
    output: "{{s}}.bam"
    shell: {ALIGN.format(s="{wildcards.s}")!r}
"""


def write_reads(sample, genome):
    own = "".join(random.choice("ACGT") if random.random() < 1e-3 else base for base in genome)
    starts = (random.randrange(GENOME_BASES - READ_BASES) for _ in range(READS))
    reads = (f"@r{number}\n{own[at : at + READ_BASES]}\n+\n{'I' * READ_BASES}\n" for number, at in enumerate(starts))
    Path(f"reads/{sample}.fq").write_text("".join(reads))


def pipeline(lab, name):
    def step(job, options, script):
        return f"forge run --image {name} --name {job} --reuse {job} {options} -- bash -o pipefail -c '{script}'\n"

    def tasks_run():
        jobs = json.loads(lab.sh("forge jobs --limit 1000 -o json"))["data"]
        return sum(job["progress"]["succeeded"] - job["progress"]["reused"] for job in jobs)

    runs = {
        "local": "".join(f"{ALIGN}; {CALL};".format(s=sample) for sample in SAMPLES) + MERGE,
        "forge": step("align", f"--each s={','.join(SAMPLES)} --input ref.fa reads/{{s}}.fq --output {{s}}.bam", ALIGN)
        + step("call", "--each align: --input ref.fa align:{s}.bam --output {s}.bcf", CALL)
        + step("merge", "--after call=. --output all.vcf", MERGE),
        "snakemake": f"python -m snakemake --executor forge --jobs 4 --config image=docker://{name}",
    }
    genome = "".join(random.choices("ACGT", k=GENOME_BASES))
    lab.sh(f"mkdir reads; for run in {' '.join(runs)}; do mkdir $run; ln -s ../reads ../ref.fa $run; done")
    Path("ref.fa").write_text(f">chr1\n{genome}\n")
    # Jobs are named after their rules, and `--reuse merge` must not mean one of these.
    Path("snakemake/Snakefile").write_text(SNAKEFILE.replace("rule ", "rule rule_"))
    for changed in (SAMPLES, ["s3"]):
        for sample in changed:
            write_reads(sample, genome)
        for run, script in runs.items():
            before, started = tasks_run(), time.monotonic()
            lab.sh(f"cd {run}; {script}")
            seconds, tasks, calls = time.monotonic() - started, tasks_run() - before, Path(run, "all.vcf").read_text()
            assert calls == Path("local/all.vcf").read_text() and (run == "local" or tasks == 2 * len(changed) + 1), run
            figures = {"run": run, "changed_samples": len(changed), "tasks": tasks, "variants": calls.count("\nchr1")}
            print(json.dumps(figures | {"seconds": round(seconds, 1)}), flush=True)


def overhead(lab, name):
    """Compares the CPU time of the whole machine, for many tasks in one job and for jobs of one task."""

    def cpu_ms(line, tasks):
        before, _, after = psutil.cpu_times(), lab.sh(line), psutil.cpu_times()
        return 1000 * (after.user + after.system - before.user - before.system) / tasks

    lab.sh(f"forge software resolve --image {name} > tools.json")
    patterns = {
        "one_job": (f"forge run -o id --each n=1..{TASKS} @ -- true", TASKS, name),
        "single_tasks": ("forge run @ -- true;" * 30, 30, "tools.json"),
        "single_tasks_with_registry_lookup": ("forge run @ -- true;" * 30, 30, name),
    }
    for pattern, (line, tasks, source) in patterns.items():
        rounds = [[cpu_ms(line.replace("@", option), tasks) for option in ("", f"--image {source}")] for _ in range(ROUNDS)]
        plain, contained = (round(statistics.median(column), 2) for column in zip(*rounds))
        print(json.dumps({"run": pattern, "plain_cpu_ms": plain, "image_cpu_ms": contained, "ratio": round(contained / plain, 2)}))


class ClusterWithoutTools(Cluster):
    def launcher(self, name):
        """Hides this machine's tools from the agent."""
        if name != "a1":
            return []
        hide = "".join(f"mount --bind /dev/null {shutil.which(tool)}; " for tool in TOOLS.split())
        return ["unshare", "--mount", "sh", "-ec", hide + 'exec "$@"', "-"]


def main():
    random.seed(1)
    with ClusterWithoutTools() as lab:
        lab.make_current()
        lab.start_team()
        lab.add_agent()
        lab.sh("forge run -- samtools version", 127)
        name = push(lab, image("tools.tar", programs(TOOLS)))
        pipeline(lab, name)
        overhead(lab, name)
        assert lab.log("a1").count("unpacking an image") == 1


if __name__ == "__main__":
    main()
