#!/usr/bin/env bash
# Runs one of the outage tests; see README.md. FORGE is the binary to test (default: target/debug/forge).
#
# Usage: check.sh matrix [--jobs N] [FAULT[:NODES]…]
#        check.sh soak [MINUTES]
#        check.sh together
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
script=$here/${1:?expected matrix, soak or together}.py
skip() { exec "$here/../support/skip" "the outage tests require $1"; }

FORGE=$(realpath "${FORGE:-${CARGO_TARGET_DIR:-$here/../../target}/debug/forge}")
package=$(realpath "$here/../../hub/python")
PYTHONPATH=$package:$(realpath "$here/../harness")
ISOLATE='unshare --net --mount'
[ "$UID" = 0 ] || ISOLATE+=' --map-root-user'
export FORGE PYTHONPATH ISOLATE PATH=$PATH:/usr/sbin:/sbin
unset PYTHONDONTWRITEBYTECODE # Compiling Snakemake again would take most of the CPU time of each cell.

command -v cc > /dev/null || skip 'a C compiler'
$ISOLATE sh -c 'ip link set lo up && iptables -w -A INPUT -j DROP && mount -t tmpfs none /mnt' ||
    skip 'network and mount namespaces, iproute2 and iptables'
python=$("$here/../python" "$package/requirements-test.txt") || skip 'Python and a package index'
if [ "$1" = together ]; then
    AGENT_PYTHON=$("$here/../python" "$here/../../hub/examples/agent/requirements.txt") || skip 'Python 3.11'
    export AGENT_PYTHON
fi
exec $ISOLATE "$python" -u "$script" "${@:2}"
