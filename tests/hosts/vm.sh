#!/usr/bin/env bash
# A stock Debian machine (its kernel, systemd, cgroup v2, logind, AppArmor, sshd) under software emulation.
# It reaches no network; ssh is forwarded on the loopback address. See README.md.
#   vm.sh build            make the base image, unless it exists (requires root, mmdebstrap and e2fsprogs)
#   vm.sh deb              assemble a Debian package around the binary $FORGE, and print its path
#   vm.sh start            boot, and wait for ssh
#   vm.sh reboot           reboot, and wait for ssh
#   vm.sh ssh USER [CMD]   log in as root, anna or ben
#   vm.sh put FILE… DIR    copy files in
#   vm.sh reset            cut the power, and forget the disk
set -euo pipefail
base=${VM_BASE:-${XDG_CACHE_HOME:-$HOME/.cache}/forge-hosts} port=${VM_PORT:-22422} suite=trixie
dir=$base/machine-$port
mkdir -p "$dir"
options=(-F /dev/null -i "$base/key" -o Port="$port" -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR
    -o BatchMode=yes -o KexAlgorithms=curve25519-sha256 -o ConnectTimeout=60)
# A login costs seconds, so one connection per user is kept. VM_LOGIN=1 makes a real login, which ends with its command.
[ -n "${VM_LOGIN:-}" ] || options+=(-o ControlMaster=auto -o ControlPath="$dir/%r" -o ControlPersist=1h)
running() { [ -s "$dir/pid" ] && grep -qaF "$dir/disk" "/proc/$(cat "$dir/pid")/cmdline" 2>/dev/null; }
hang_up() { for user in root anna ben; do ssh -o ControlPath="$dir/%r" -O exit "$user@127.0.0.1" 2>/dev/null || true; done; }
verb=${1:-}; shift || true
case $verb in
build)
    [ ! -f "$base/base.img" ] || exit 0
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    [ -n "$mirror" ] || { echo "apt knows no Debian mirror: run apt-get update" >&2; exit 1; }
    tree=$base/tree
    rm -rf --one-file-system "$tree" "$base"/key* "$base"/machine-*/disk
    ssh-keygen -q -t ed25519 -N '' -C vm -f "$base/key"
    unshare --mount mmdebstrap --mode=root --variant=apt --dpkgopt=force-unsafe-io \
        --dpkgopt='path-exclude=/usr/share/locale/*' --dpkgopt='path-exclude=/usr/share/man/*' \
        --essential-hook='mkdir -p "$1/etc/initramfs-tools/conf.d"; printf "MODULES=list\nRESUME=none\n" > "$1/etc/initramfs-tools/conf.d/vm"' \
        --essential-hook='mkdir -p "$1/usr/share/initramfs-tools/modules.d"; printf "virtio_pci\nvirtio_blk\next4\ncrc32c_generic\n" > "$1/usr/share/initramfs-tools/modules.d/vm"' \
        --include=linux-image-amd64,initramfs-tools,zstd,systemd-sysv,udev,dbus,dbus-user-session,libpam-systemd,polkitd,apparmor,openssh-server,sudo \
        --include=python3,python3-venv,procps,iproute2,e2fsprogs,ca-certificates,curl,openssl,nginx,nfs-kernel-server,tmux,strace,jq,needrestart \
        "$suite" "$tree" "deb $mirror $suite main"
    echo lab1 > "$tree/etc/hostname"
    printf '127.0.0.1 localhost\n127.0.1.1 lab1\n' > "$tree/etc/hosts"
    : > "$tree/etc/resolv.conf"; : > "$tree/etc/apt/sources.list"
    echo '/dev/vda / ext4 defaults 0 1' > "$tree/etc/fstab"
    printf '[Match]\nName=en*\n[Network]\nAddress=10.0.2.15/24\nGateway=10.0.2.2\nIPv6AcceptRA=no\n' > "$tree/etc/systemd/network/vm.network"
    install -m 644 "$base/key.pub" "$tree/etc/ssh/vm_keys"
    echo 'AuthorizedKeysFile /etc/ssh/vm_keys' > "$tree/etc/ssh/sshd_config.d/vm.conf"
    chroot "$tree" sh -ec 'useradd -m -s /bin/bash anna; useradd -m -s /bin/bash ben; systemd-machine-id-setup
        systemctl -q enable systemd-networkd
        systemctl -q disable nginx nfs-server nfs-blkmap rpcbind apt-daily.timer apt-daily-upgrade.timer e2scrub_reap'
    cp "$tree"/boot/vmlinuz-* "$base/kernel"; cp "$tree"/boot/initrd.img-* "$base/initrd"
    mke2fs -q -t ext4 -d "$tree" "$base/new.img" 24G
    mv "$base/new.img" "$base/base.img"
    rm -rf --one-file-system "$tree" ;;
deb)
    from=$(dirname "$0")/../../hub/packaging tree=$dir/package
    rm -rf "$tree"; umask 022
    install -D --strip "${FORGE:?set FORGE to the binary}" "$tree/usr/bin/forge"
    for unit in "$from"/systemd/*.service; do install -D -m 644 -t "$tree/usr/lib/systemd/system" "$unit"; done
    for file in "$from"/systemd/*.default; do install -D -m 644 "$file" "$tree/etc/default/$(basename "$file" .default)"; done
    install -D -m 644 "$from/debian/needrestart.conf" "$tree/etc/needrestart/conf.d/forge-hub.conf"
    install -D -t "$tree/DEBIAN" "$from"/debian/p*
    (cd "$tree" && find etc -type f -printf '/%p\n') > "$tree/DEBIAN/conffiles"
    sed "s/@VERSION@/0.5.0/; s/@ARCHITECTURE@/amd64/; s/@KIB@/1/" "$from/debian/control" > "$tree/DEBIAN/control"
    dpkg-deb --root-owner-group -Znone --build "$tree" "$dir/forge-hub.deb" >/dev/null
    rm -rf "$tree"; echo "$dir/forge-hub.deb" ;;
start)
    ! running || { echo "it is running already" >&2; exit 1; }
    [ -f "$dir/disk" ] || qemu-img create -q -f qcow2 -F raw -b "$base/base.img" "$dir/disk"
    # With random addresses, QEMU translates every program again at each start.
    fast="norandmaps mitigations=off no5lvl init_on_alloc=0 cryptomgr.notests clearcpuid=erms,fsrm,smap systemd.ssh_auto=no"
    # On a busy host, the kernel fails to calibrate its fast clock.
    khz=$(awk '/^cpu MHz/ { printf "%d", $4 * 1000; exit }' /proc/cpuinfo)
    fast+=" ${khz:+tsc_early_khz=$khz tsc=reliable} modprobe.blacklist=kvm_amd,kvm_intel,floppy,ata_piix,ata_generic,parport_pc,pcspkr"
    qemu-system-x86_64 -accel tcg -cpu max -smp 2 -m "${VM_MEMORY:-4096}" -nodefaults -display none -daemonize -pidfile "$dir/pid" \
        -kernel "$base/kernel" -initrd "$base/initrd" -append "root=/dev/vda ro console=ttyS0 quiet $fast" \
        -drive "file=$dir/disk,if=virtio" -device virtio-rng-pci -serial "file:$dir/console" \
        -nic "user,model=virtio-net-pci,restrict=on,hostfwd=tcp:127.0.0.1:$port-:22"
    exec "$0" wait ;;
reboot)
    restarts() { grep -ac 'reboot: Restarting' "$dir/console" || true; }
    before=$(restarts)
    timeout 30 ssh -n "${options[@]}" root@127.0.0.1 systemctl reboot || true
    until [ "$(restarts)" -gt "$before" ]; do
        [ $SECONDS -lt 90 ] || { echo "the machine has not gone down within 90 s" >&2; exit 1; }
        sleep 1
    done
    echo "went down in $SECONDS s"
    exec "$0" wait ;;
wait)
    hang_up
    while [ $SECONDS -lt 600 ] && running; do
        ssh -n "${options[@]}" root@127.0.0.1 'systemctl is-system-running --wait; true' >/dev/null 2>&1 && exit
        sleep 2
    done
    echo "no ssh; see $dir/console" >&2; exit 1 ;;
ssh) exec ssh "${options[@]}" "$1@127.0.0.1" "${@:2}" ;;
put) exec scp -q -r "${options[@]}" "${@:1:$#-1}" "root@127.0.0.1:${!#}" ;;
reset)
    if running; then kill -9 "$(cat "$dir/pid")"; while running; do sleep 0.2; done; sleep 1; fi
    hang_up
    rm -rf "$dir" ;;
*) sed -n '2,10s/^# \?//p' "$0" >&2; exit 2 ;;
esac
