# Runs a Snakemake job in a task, and gathers what it has written in `forge-products`. It needs only Bash, and coreutils
# or BusyBox. `_task.py` puts these variables before it, with paths that are relative to the task's folder:
#
#   body       the job's commands
#   workdir    where they run
#   volume     the volume that has `workdir`, if the job runs in place
#   stale      its outputs on that volume, which an attempt on a lost agent may have left
#   folders    the folders to create first
#   links      the path, the target and the modification time of each link to restore
#   products   the declared files, which are kept under their position in this list
#   logs       the declared files that stay where they are
#
# `forge-products/changes` lists all other changes, for `_returns.py`. Each has three fields that end with a null byte:
# a kind, a path, and for `file` the number of its copy, or for `link` its target.
exec >&2
shopt -s dotglob globstar nullglob
kept=forge-products

# scan ARRAY: records the type, inode, size and modification time of every entry, by its path.
scan() {
    local paths=(**) start offset chunk lines path
    for ((start = 0; start < ${#paths[@]}; start += 500)); do
        chunk=("${paths[@]:start:500}")
        lines=$(LC_ALL=C stat -c '%F %i %s %y' -- "${chunk[@]}") || exit
        mapfile -t lines <<< "$lines"
        for offset in "${!chunk[@]}"; do
            path=${chunk[offset]}
            case $1 in
            before) before[$path]=${lines[offset]/#directory*/directory} ;;
            after) after[$path]=${lines[offset]/#directory*/directory} ;;
            esac
        done
    done
}

# classify PATH: sets `role` to product, log, bookkeeping or undeclared.
classify() {
    local path=$1
    while [[ -z ${roles[$path]} && $path = */* ]]; do
        path=${path%/*}
    done
    case /$1/ in
    */.snakemake/* | */__pycache__/* | */.snakemake_timestamp/) role=bookkeeping ;;
    *) role=${roles[$path]:-undeclared} ;;
    esac
}

# record KIND PATH [VALUE]
record() {
    printf '%s\0' "$1" "$2" "$3" >> $kept/changes || code=1
}

# keep PATH NUMBER
keep() {
    if [ -L "$1" ]; then
        local target=$(readlink -- "$1")
        record link "$1" "${target/#"$FORGE_TOP"/@FORGE_TOP@}"
    fi
    [ -e "$1" ] || return
    cp -RLl -- "$1" $kept/$2 2> /dev/null && return
    rm -rf $kept/$2
    cp -RL -- "$1" $kept/$2 || code=1
}

declare -A before after roles
for path in "${products[@]}"; do roles[$path]=product; done
for path in "${logs[@]}" $kept; do roles[$path]=log; done

if [ -n "$volume" ] && [ ! -d "$workdir/.snakemake" ]; then
    echo "This agent's volume $volume does not have the working directory $workdir."
    exit 1
fi
rm -rf -- "${stale[@]}" || exit
mkdir -p -- $kept "$workdir" "${folders[@]}" || exit
: > $kept/changes
for ((start = 0; start < ${#links[@]}; start += 3)); do
    ln -sfn -- "${links[start + 1]}" "${links[start]}" && touch -h -d "@${links[start + 2]}" -- "${links[start]}" || exit
done
if [ -z "$volume" ] && [ "$workdir" != . ]; then
    # Volumes and further inputs belong in the working directory.
    for path in *; do
        [[ $path = forge-* || $path = .forge-* || -e $workdir/$path ]] || ln -s "$PWD/$path" "$workdir/$path" || exit
    done
fi
export FORGE_TOP=$PWD
export FORGE_VOLUME=$(cd -P "./$volume" && pwd)
body=${body//@FORGE_TOP@/"$FORGE_TOP"}
body=${body//@FORGE_VOLUME@/"$FORGE_VOLUME"}
body=${body//@FORGE_TMPDIR@/"$TMPDIR"}

scan before
(
    shopt -u dotglob globstar nullglob
    cd -P "./$workdir" && eval "$body"
)
code=$?
scan after

for number in "${!products[@]}"; do
    keep "${products[number]}" $number
done
number=${#products[@]}
written=()
for path in "${!after[@]}"; do
    [ "${after[$path]}" != "${before[$path]}" ] || continue
    classify "$path"
    if [ "${after[$path]}" = directory ]; then
        [ $role = undeclared ] && record folder "$path"
        continue
    fi
    if [ $role = undeclared ] && [[ -f $path || -L $path ]]; then
        keep "$path" $number
        record file "$path" $((number++))
    fi
    [ $role = log ] || written+=("$path")
done
for path in "${!before[@]}"; do
    [ -z "${after[$path]}" ] || continue
    classify "$path"
    [ $role = undeclared ] && record deleted "$path"
done
# The agent would report the originals as files that nobody has asked for.
for ((start = 0; start < ${#written[@]}; start += 500)); do
    rm -f -- "${written[@]:start:500}" 2> /dev/null
done
exit $code
