#!/bin/bash
# Compares the files that public scripts leave on real Slurm and with $FORGE:   check.sh CORPUS   See ../README.md.
set -eu
here=$(dirname "$(realpath "$0")") corpus=$(realpath "$1")
"$here/install-site.sh"
stage=$(mktemp -d)
trap 'pkill -u slurmuser forge; rm -rf "$stage"' EXIT
cp "$here"/{compare.py,sources.tsv} "$stage"
cp "$FORGE" "$stage/forge"
printf '#!/bin/bash\nexec forge sbatch "$@"\n' | install /dev/stdin "$stage/sbatch"
chown -R slurmuser "$stage"
cd "$stage"
as_user=(runuser -u slurmuser --)
record=("${as_user[@]}" python3 "$stage/compare.py" "$corpus" record)
clean=(env -i PATH=/usr/sbin:/usr/bin)

if [ ! -e "$corpus/slurm.json" ]; then
    "${clean[@]}" "$here/../../pools/slurm-ssh.sh" "${record[@]}" "$stage/slurm.json"
    cp slurm.json "$corpus"
fi
# The agent claims as much as the rig's node.
"${clean[@]}" "${as_user[@]}" bash -ec '
    PATH=$PWD:$PATH; rm -rf ~/.config/forge
    started() { timeout 120 sh -c "until grep -qs ready $1; do sleep 1; done"; }
    forge hub start --data hub --listen 127.0.0.1:0 -o json > hub.out 2> hub.log & started hub.out
    sh -c "$(forge invite --agent) --data agent --in-place --cpus 16 --memory 64000MiB --gpu a100:2:80GiB" \
        > agent.out 2> agent.log &
    started agent.out'
"${clean[@]}" "${record[@]}" forge.json --bin . --idle 'forge job wait last; ! forge jobs | grep -Eq "queued|running"'
cp forge.json "$corpus"
python3 compare.py "$corpus" diff "$corpus"/{slurm,forge}.json
