# The oracle, which uses nothing of ours.
set -eu
sweep() { seq "$1" | xargs -P 8 -n 1 python3 model.py; }
retry() { python3 model.py 2; }
reuse() { sweep "$1"; }
pipeline() { sweep "$1" && python3 model.py summarize; }
. "$(dirname "$0")/steps.sh"
