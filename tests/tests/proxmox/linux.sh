# Runs in the Debian system of linux.rs. It writes to disks what their guests would, and checks what the node sees.
export PATH=/usr/sbin:/usr/bin ASHLAR_HOST_NQN=nqn.2026-01.com.example:pve SYSTEMD_IGNORE_CHROOT=1
mkdir -p /run/lock /etc/pve/local
# As in Proxmox VE, and with a filter of the administrator's.
cat >> /etc/lvm/lvm.conf << 'END'
devices {
    global_filter = [ "r|/dev/zd.*|", "a|.*|" ]
    filter = [ "r|/dev/loop7|" ]
}
END
/lib/systemd/systemd-udevd --daemon

plugin() { ashlar proxmox --storage fast --credential /pve.json "$@"; }

# device DISK [OPTIONS]: prints the link to a disk.
device() { plugin path "$@" | cut -d '"' -f 4; }

# image NAME COMMAND...: creates 16 MiB of contents with a command that takes a device as its last argument.
image() {
    truncate --size 16M "/tmp/$1"
    loop=$(losetup --find --show "/tmp/$1")
    shift
    check "$1 writes an image" "$@" "$loop"
    udevadm settle
    mdadm --stop --scan
    vgchange --activate n
    losetup --detach "$loop"
}

volume_group() { vgcreate "$1" "$2" && lvcreate --activate n --zero n --size 4M --name root "$1"; }

# Writes the magic number of the uberblocks in the first two labels, by which blkid recognizes ZFS.
zfs_pool() {
    for kib in 128 129 130 131 384 385 386 387; do
        printf '\014\261\272\0\0\0\0\0' | dd of="$1" bs=1k seek=$kib conv=notrunc,sync status=none
    done
}

# store DEVICE IMAGE MIB: copies an image to an offset.
store() { dd if="/tmp/$2" of="$1" bs=1M seek="$3" conv=notrunc,sparse,fsync status=none; }

# Prints an MBR with four partitions, at 1, 17 and 33 MiB with 16 MiB each, and at 64 MiB with 64 MiB.
partition_table() {
    head --bytes 446 /dev/zero
    printf '\0\0\0\0\203\0\0\0\0\010\0\0\0\200\0\0\0\0\0\0\203\0\0\0\0\210\0\0\0\200\0\0'
    printf '\0\0\0\0\203\0\0\0\0\010\001\0\0\200\0\0\0\0\0\0\203\0\0\0\0\0\002\0\0\0\002\0\125\252'
}

# is_hidden WHEN: neither udev nor a scan uses anything of the guests.
is_hidden() {
    udevadm settle
    equal "LVM lists no guest $1" "$(pvs --noheadings --options vg_name 2>&1)" ""
    vgchange --activate y
    mdadm --assemble --scan || true
    equal "no device is held $1" "$(find /sys/block/nvme*/ -path '*/holders/*')" ""
    equal "there is no ZFS member $1" "$(blkid --cache-file /dev/null --match-token TYPE=zfs_member /dev/nvme*)" ""
    refused "a guest's label has no link $1" test -e /dev/disk/by-label/guest
}

image lvm volume_group guest
image whole volume_group whole
image md mdadm --create /dev/md0 --run --level 1 --raid-devices 2 --metadata 1.2 missing
image ext4 mkfs.ext4 -L guest
truncate --size 64M /tmp/zfs
zfs_pool /tmp/zfs
equal "blkid recognizes the pool" "$(blkid --probe -s TYPE -o value /tmp/zfs)" zfs_member
# LVM activates a volume group only when it first appears.
udevadm settle
rm -rf /run/lvm/*_online/*

for guest in 100 101; do
    check "a disk is allocated" plugin allocate --vmid $guest --size $((128 << 20)) --replicas 1
    check "it is activated" plugin activate vm-$guest-disk-0
done
partitioned=$(device vm-100-disk-0)
whole=$(device vm-101-disk-0)
store "$partitioned" lvm 1
store "$partitioned" md 17
store "$partitioned" ext4 33
store "$partitioned" zfs 64
partition_table | dd of="$partitioned" conv=notrunc,fsync status=none
store "$whole" whole 0
is_hidden "after the installation"
check "the node reads the partitions" blockdev --rereadpt "$partitioned"
is_hidden "after the partitions were read"
check "the disk grows" plugin resize vm-100-disk-0 --size $((192 << 20))
is_hidden "after a resize"
check "the administrator's filter remains" sh -c 'lvmconfig devices/filter | grep loop7'

check "a snapshot is taken" plugin snapshot vm-100-disk-0 --snapshot first
check "it is activated" plugin activate vm-100-disk-0 --snapshot first
for guest in 100 101; do
    check "the disk is deactivated" plugin deactivate vm-$guest-disk-0
    check "it is activated again" plugin activate vm-$guest-disk-0
done
is_hidden "after a restart and with a snapshot"
check "the snapshot is deactivated" plugin deactivate vm-100-disk-0 --snapshot first

check "a container's disk is formatted" mkfs.ext4 -F "$whole"
check "it is mounted" mount "$whole" /mnt
check "it is unmounted" umount /mnt
for guest in 100 101; do
    check "the disk is deactivated" plugin deactivate vm-$guest-disk-0
done

check "the volume is attached for a guest" ashlar volume attach "${partitioned##*/}" --guest --api /pve.json
is_hidden "with --guest"
check "it has a link with its ID" ls /dev/disk/by-id/nvme-uuid.*
check "it is detached" ashlar volume detach "${partitioned##*/}" --api /pve.json

check "the volume is attached for the node" ashlar volume attach "${partitioned##*/}" --api /pve.json
eventually "the node activates its volume group" test -e /dev/guest/root
eventually "the node finds its array" grep nvme /proc/mdstat
eventually "the node finds its label" test -e /dev/disk/by-label/guest
check "the node finds its pool" blkid --cache-file /dev/null --match-token TYPE=zfs_member /dev/nvme*
[ $failures = 0 ]
