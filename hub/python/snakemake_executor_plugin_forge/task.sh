# Runs a Snakemake job in a task. It needs only Bash, and coreutils or BusyBox. `_task.py` puts these variables before
# it, with paths that are relative to the task's folder:
#
#   body       the job's commands
#   workdir    where they run
#   volume     the volume that has `workdir`, if the job runs in place
#   stale      its outputs on that volume, which an attempt on a lost agent may have left
#   products   its other outputs, logs and benchmarks
#   updated    those products that were sent, for `update()`
exec >&2
if [ -n "$volume" ] && [ ! -d "$workdir/.snakemake" ]; then
    echo "This agent's volume $volume does not have the working directory $workdir."
    exit 1
fi
rm -rf -- "${stale[@]}" || exit
products=("${products[@]/#/./}")
mkdir -p -- "$workdir" "${products[@]%/*}" || exit
links=()
if [ -z "$volume" ] && [ "$workdir" != . ]; then
    # Volumes and further inputs belong in the working directory.
    for path in * .[!.]*; do
        [[ $path = forge-* || $path = .forge-* || -e $workdir/$path ]] && continue
        ln -s "$PWD/$path" "$workdir/$path" || exit
        links+=("$workdir/$path")
    done
fi
export FORGE_TOP=$PWD
export FORGE_VOLUME=$(cd -P "./$volume" && pwd)
body=${body//@FORGE_TOP@/"$FORGE_TOP"}
body=${body//@FORGE_VOLUME@/"$FORGE_VOLUME"}
body=${body//@FORGE_TMPDIR@/"$TMPDIR"}

(cd -P "./$workdir" && eval "$body")
code=$?

shopt -s dotglob globstar nullglob
for product in "${products[@]}"; do
    # A link that leads out of the task, as to a volume, comes back as a copy.
    for path in "$product" "$product"/**; do
        if [[ -L $path && -e $path && $(realpath "$path") != "$(pwd -P)"/* ]]; then
            cp -RL "$path" .forge-copy && rm "$path" && mv .forge-copy "$path" || code=1
        fi
    done
done
for product in "${updated[@]}"; do
    # This counts as a change, so that all of a folder comes back.
    [ ! -d "$product" ] || chmod -R u+r "./$product" || code=1
done
rm -f -- "${links[@]}"
[ -n "$volume" ] || rm -rf -- "$workdir/.snakemake"
exit $code
