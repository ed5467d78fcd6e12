#!/usr/bin/env bash
# Runs the host matrix in a virtual machine, with the binary $FORGE, after an upgrade from $OLD_FORGE. See README.md.
#   check.sh [STEP…]   runs only these steps, in a machine that `vm.sh start` has booted, and leaves it running
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
vm() { "$here/vm.sh" "$@"; }
# as USER FUNCTION [ARGUMENT…]: runs a function of guest.sh in a login session of its own.
as() { VM_LOGIN=1 timeout 900 "$here/vm.sh" ssh "$1" bash /opt/hosts/guest.sh "${@:2}" < /dev/null; }

step_install() {
    mkdir "$scratch/hosts"
    cp -r "$here"/{expect.sh,guest.sh,probe.py} "$here/../../hub/python/forge_hub" "$scratch/hosts"
    "$("$here/../python" "$here/../../hub/python/requirements-test.txt")" -m pip install --quiet --no-compile \
        --target "$scratch/hosts" --python-version 3.13 --only-binary :all: blake3 cloudpickle packaging pathspec tqdm urllib3 &&
        mv "$(FORGE=${OLD_FORGE:-$FORGE} vm deb)" "$scratch/hosts" && vm put "$scratch/hosts" /opt && as root install_package
}
step_packaged() { as root packaged; }
step_ubuntu() { as root ubuntu; }
step_login() { as root only_other_agents && as ben login_shell; }
step_user() { as anna install_services && as anna user_service; }
step_reboot() { as root start_long_tasks && vm reboot && as root back_at_work; }
step_upgrade() {
    vm put "$(vm deb)" /opt/hosts && as anna install_services && as root start_long_tasks && as root upgrade_package &&
        as anna uninstall_services
}
step_pool() { as root pool_service; }
step_uninstall() { as anna uninstall_services; }

for tool in qemu-system-x86_64 qemu-img mmdebstrap mke2fs ssh; do
    command -v $tool > /dev/null || exec "$here/../support/skip" "the host matrix requires $tool"
done
[ "$UID $(uname -m)" = "0 x86_64" ] || exec "$here/../support/skip" "the host matrix requires root and x86-64"
umask 022
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
if [ $# = 0 ]; then
    trap 'rm -rf "$scratch"; vm reset' EXIT
    vm build
    vm reset
    vm start
    step_install
    set -- upgrade packaged ubuntu login user reboot uninstall pool
fi
failed=()
for step; do
    echo "== $step (at $SECONDS s)"
    "step_$step" || failed+=("$step")
done
[ ${#failed[@]} = 0 ] || { echo "FAIL ${failed[*]}"; exit 1; }
echo "OK in $SECONDS s"
