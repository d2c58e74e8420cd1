#!/usr/bin/env bash
# Cross-builds the programs, and runs arm64_guest.sh on an emulated Cortex-A72, the processor of many ARM boards.
#
# Usage: arm64.sh DIRECTORY     as root
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
repository=$(cd "$here/../../.." && pwd)
work=$1
PATH=$PATH:/usr/sbin:/sbin
source "$repository/ops/scripts/cache.bash"

TIMEOUT=30m
PACKAGES=bash,coreutils,dash,diffutils,e2fsprogs,grep,iproute2,kmod,mawk,mount,nvme-cli,procps,sed,util-linux
PACKAGES+=,librocksdb9.10,libssl3t64,linux-image-cloud-arm64

# Only unpacks the packages, because this machine cannot run their scripts.
unpack_debian() {
    local mirror
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' | grep -E '/debian/?$' | head -n 1)
    mmdebstrap --quiet --variant extract --architectures arm64 --include "base-files,$PACKAGES" \
        --skip check/qemu trixie "$work/cached" "$mirror"
    ln --symbolic mawk "$work/cached/usr/bin/awk"
    depmod --basedir "$work/cached" "$(basename "$work"/cached/usr/lib/modules/*)"
}

binaries=$("$repository/ops/scripts/cross-arm64")
cache_entry "debian-13-arm64-$(cache_key $PACKAGES)" unpack_debian
root=$work/root
cp --archive "$cached" "$root"
mkdir -p "$root/ashlar/ops"
cp --archive "$repository/ops/scripts" "$root/ashlar/ops"
cp "$binaries"/ashlar{,d,-csi} "$root/usr/bin"
cp "$here/arm64_guest.sh" "$root/init"
mkfs.ext4 -q -d "$root" "$work/disk" 16G > /dev/null

timeout $TIMEOUT qemu-system-aarch64 -nodefaults -display none -no-reboot -machine virt -cpu cortex-a72 -smp 2 -m 4096 \
    -kernel "$root"/boot/vmlinuz-* -append 'console=ttyAMA0 root=/dev/nvme0n1 rootwait rw init=/init panic=-1 quiet' \
    -drive "if=none,id=root,file=$work/disk,format=raw,cache=unsafe" -device nvme,drive=root,serial=root \
    -device virtio-rng-pci -serial stdio < /dev/null | tee "$work/log"
grep -q '^arm64: passed' "$work/log"
