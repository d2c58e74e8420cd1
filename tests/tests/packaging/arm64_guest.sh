#!/bin/bash
# The first process of the guest of arm64.sh. Runs the demo, and then mounts an encrypted volume with Linux's NVMe/TCP
# driver, through a failover.
set -euo pipefail
export PATH=/usr/sbin:/usr/bin HOME=/root ASHLAR_BIN_DIR=/usr/bin
HOST_ID=a5b1a1d0-0000-4000-8000-00000000a064
HOST_NQN=nqn.2014-08.org.nvmexpress:uuid:$HOST_ID

mount -t proc proc /proc
mount -t sysfs sys /sys
mountpoint --quiet /dev || mount -t devtmpfs dev /dev
ln --symbolic /proc/self/fd /dev/fd
trap 'tail -n 30 ~/cluster/*/log 2> /dev/null; echo o > /proc/sysrq-trigger; sleep infinity' EXIT
ip link set lo up
modprobe --all virtio_pci virtio_rng nvme-tcp
uname --machine --kernel-release

/ashlar/ops/scripts/demo cluster

set -x
cd
ashlar-csi --version
mkdir -p /etc/nvme /data
echo $HOST_NQN > /etc/nvme/hostnqn
echo $HOST_ID > /etc/nvme/hostid
ashlard dev --directory cluster > dev.log 2>&1 &
until grep -q ASHLAR_API dev.log; do sleep 1; done
export ASHLAR_API=$HOME/cluster/node-1/state/api.sock
ashlar key activate "$(ashlar key generate cluster/keyring)"
ashlar volume create db --size 64M --replicas 3 --encrypted --host $HOST_NQN
ashlar volume wait db
ashlar volume move db node-3
ashlar volume connect db | bash -e
until [ -b /dev/nvme1n1 ]; do sleep 1; done
mkfs.ext4 -q /dev/nvme1n1
mount /dev/nvme1n1 /data

# store NAME     Writes a file to the volume, and its checksum to the system disk.
store() {
    head -c 4M /dev/urandom > "$1"
    cp "$1" /data
    sync --file-system /data
    md5sum "$1" >> sums
}

store before
kill -KILL "$(< cluster/node-3/pid)"
store after
ashlar volume wait db --timeout 5m
umount /data
ashlar volume scrub db
mount -o ro /dev/nvme1n1 /data
(cd /data && md5sum --check ~/sums)
umount /data
e2fsck -f -n /dev/nvme1n1
if dmesg | grep 'I/O error, dev'; then exit 1; fi
set +x
trap 'echo o > /proc/sysrq-trigger; sleep infinity' EXIT
echo 'arm64: passed'
