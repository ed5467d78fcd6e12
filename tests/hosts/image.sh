#!/usr/bin/env bash
# Builds the container file with the binary $FORGE, on a base made from Debian's packages, so that it needs no registry.
#   image.sh ARCHIVE            writes the image localhost/forge-hub:test to this file
#   image.sh ARCHIVE HAPROXY    also writes a stand-in for HAProxy's official image, with Debian's package
set -euo pipefail
repository=$(cd "$(dirname "$0")/../.." && pwd)
cache=${VM_BASE:-${XDG_CACHE_HOME:-$HOME/.cache}/forge-hosts}/containers
scratch=$(mktemp -d)
trap 'rm -rf --one-file-system "$scratch"' EXIT
buildah() { command buildah --root "$cache" --runroot "$scratch/run" "$@"; }
umask 022

if ! buildah inspect --type image localhost/base > /dev/null 2>&1; then
    # This machine's release has the same Python as the client, and its certificates let pip through a proxy.
    . /etc/os-release
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    unshare --mount mmdebstrap --quiet --variant=apt --dpkgopt=force-unsafe-io --include=python3-pip,passwd \
        --customize-hook='rm "$1"/usr/lib/python3*/EXTERNALLY-MANAGED' \
        --customize-hook='copy-in /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs' \
        "$VERSION_CODENAME" "$scratch/base.tar" "deb $mirror $VERSION_CODENAME main"
    base=$(buildah from scratch)
    buildah add --quiet "$base" "$scratch/base.tar" /
    buildah config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin "$base"
    buildah commit --quiet --rm "$base" localhost/base > /dev/null
fi

# The wheel has the layout of a release, which would take a build of its own.
mkdir -p "$scratch/files" "$scratch"/wheel/forge_hub-0.{data/scripts,dist-info}
cd "$scratch/wheel"
strip -o forge_hub-0.data/scripts/forge "$FORGE"
cp -r "$repository/hub/python/forge_hub" .
printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: false\n' > forge_hub-0.dist-info/WHEEL
: > forge_hub-0.dist-info/RECORD
python3 - "$repository/hub/python/pyproject.toml" > forge_hub-0.dist-info/METADATA <<'PYTHON'
import sys, tomllib
print("Metadata-Version: 2.1\nName: forge-hub\nVersion: 0")
for requirement in tomllib.load(open(sys.argv[1], "rb"))["project"]["dependencies"]:
    print("Requires-Dist:", requirement)
PYTHON
python3 -m zipfile --create "../files/forge_hub-0-py3-none-linux_$(uname -m).whl" ./*

buildah build --quiet --isolation chroot --build-arg BASE=localhost/base --file "$repository/hub/packaging/Containerfile" \
    --tag "docker-archive:$1:localhost/forge-hub:test" ../files

if [ $# -gt 1 ]; then
    cat > "$scratch/Containerfile" <<'FILE'
FROM localhost/base
RUN apt-get update && apt-get install --yes --no-install-recommends haproxy
USER haproxy
CMD ["haproxy", "-W", "-db", "-f", "/usr/local/etc/haproxy/haproxy.cfg"]
STOPSIGNAL SIGUSR1
FILE
    buildah build --quiet --format docker --isolation chroot --file "$scratch/Containerfile" \
        --tag "docker-archive:$2:docker.io/library/haproxy:lts" ../files
fi
