#!/usr/bin/env bash
# Runs the commands of docs/how-to/migrate.md on a server whose two data disks are an md raid1. It moves ext4, XFS and
# LVM to Ashlar and back. LVM then moves again through a power cut, and must be readable from the disk that came last.
#
# Usage: migrate.sh DIRECTORY     as root, in new mount, network and PID namespaces
#
# DIRECTORY/debian holds the output of ops/deb/debian, with the guide's tools. The binaries are taken from
# $ASHLAR_BIN_DIR.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
repository=$(cd "$here/../../.." && pwd)
work=$1
guide=$repository/docs/how-to/migrate.md
PATH=$PATH:/usr/sbin:/sbin
source "$here/machines.sh"
source "$here/commands.sh"

# The daemon runs under emulation.
TIMEOUT_S=900
DISK1=/dev/disk/by-id/virtio-disk1-part1
DISK2=/dev/disk/by-id/virtio-disk2-part1
# Stands in for the guide's size of the volume.
volume_size=

show_state() {
    set +e
    TIMEOUT_S=60
    on "$HOST" 'cat /proc/mdstat; lsblk; systemctl --no-pager list-jobs; ashlar cluster check; ashlar events -n 30'
    tail -n 80 "$work"/*.log
}
trap '[ $? = 0 ] || show_state >&2' EXIT

# section HEADING [SED-SCRIPT]
section() { follow "$1" "s/DISK\([12]\)/virtio-disk\1-part1/g; s/870G/$volume_size/; s/860G/64M/; ${2-}"; }

# plug_disks NAME...     Chooses the data disks for the next boot.
plug_disks() {
    local disk
    host_devices=()
    for disk in "$@"; do
        host_devices+=(-drive "if=none,id=$disk,file=$work/$disk,format=raw,cache=unsafe,discard=unmap")
        host_devices+=(-device "virtio-blk-pci,drive=$disk,serial=$disk")
    done
}

# change_files NAME     Adds a file and rewrites another. Saves all checksums on the system disk.
change_files() {
    run "$HOST" "cd /srv/data && mkdir $1 && head -c 1M /dev/urandom > $1/file && echo $1 > latest &&
        md5sum latest */file > ~/sums && sync"
}

# verify_files DEVICE     The files must be mounted from this device, and are read from it.
verify_files() {
    run "$HOST" "[ \"\$(findmnt --noheadings --output SOURCE /srv/data)\" -ef $1 ] && sync &&
        echo 1 > /proc/sys/vm/drop_caches && cd /srv/data && md5sum --check ~/sums"
}

start_server_with_an_array() {
    create_network
    create_root "$HOST"
    cp "$(CARGO_TARGET_DIR=$work "$repository/ops/deb/build" "$ASHLAR_BIN_DIR")" "$work/$HOST/package.deb"
    chroot "$work/$HOST" sh -c 'dpkg --install /package.deb && rm /package.deb && mkdir /srv/data'
    # The emulated disks are slow whenever the emulated CPU is busy.
    echo 'slow_threshold_ms = 60000' >> "$work/$HOST/etc/ashlar/ashlard.toml"
    chroot "$work/$HOST" sh -c 'truncate --size 1100M /disk && echo type=raid | sfdisk --quiet /disk'
    cp "$work/$HOST/disk" "$work/disk1"
    mv "$work/$HOST/disk" "$work/disk2"
    plug_disks disk1 disk2
    start_host
    wait_until "the server has booted" has_booted "$HOST"
    run "$HOST" "mdadm --create /dev/md0 --run --assume-clean --level 1 --raid-devices 2 $DISK1 $DISK2 &&
        mdadm --detail --scan >> /etc/mdadm/mdadm.conf"
}

# The guide creates the cluster, which only the first round needs.
give_one_disk() { section '3. Give one disk to Ashlar' '/cluster init/ d'; }

give_the_other_disk() {
    section '5. Give Ashlar the other disk'
    [[ $output == *'2 of 2 replicas in sync'* ]] || fail "the volume is not mirrored"
    run "$HOST" "sed --in-place /^ARRAY/d /etc/mdadm/mdadm.conf"
}

return_the_disk() {
    section 'Return the disk to the array'
    run "$HOST" 'mdadm --detail --test /dev/md0'
}

ext4_is_imported() {
    volume_size=96M
    run "$HOST" 'mkfs.ext4 -q -J size=4 -N 1024 /dev/md0 && mount /dev/md0 /srv/data'
    change_files md
    section '1. Check the disks'
    [ "$output" = 0 ] || fail "the disks differ"
    section 'Shrink ext4'
    section '3. Give one disk to Ashlar'

    refused "$HOST" "ashlar device add --force $DISK1" 'in use|busy'
    run "$HOST" 'mdadm --grow /dev/md0 --array-size 64M'
    refused "$HOST" 'ashlar volume import data /dev/md0 --replicas 1' 'truncated|shorter'
    run "$HOST" 'mdadm --grow /dev/md0 --array-size max'
    refused "$HOST" 'ashlar volume import data /dev/md0 --replicas 1' 'a size of at most .* would fit'
    run "$HOST" "mdadm --grow /dev/md0 --array-size $volume_size && mount /dev/md0 /srv/data"
    refused "$HOST" 'ashlar volume import data /dev/md0 --replicas 1' 'in use'
    run "$HOST" 'umount /srv/data'

    section 'Import the device'
    verify_files /dev/ashlar/data
}

ext4_goes_back() {
    change_files ashlar
    section 'Export to the array'
    verify_files /dev/md0
    run "$HOST" '[ $(df --block-size 1M --output=size /srv/data | tail -n 1) -gt 1000 ]'
    run "$HOST" 'umount /srv/data && e2fsck -f -n /dev/md0'
    return_the_disk
}

xfs_is_imported_as_a_thin_volume() {
    run "$HOST" 'mkfs.xfs -q -f /dev/md0 && mount /dev/md0 /srv/data'
    change_files md
    run "$HOST" 'umount /srv/data'
    give_one_disk
    section 'Import a thin volume'
    run "$HOST" 'ashlar volume attach data --mount /srv/data'
    verify_files /dev/ashlar/data
    refused "$HOST" 'ashlar volume set data --provisioning reserved' 'to stay fully writable'
    run "$HOST" 'ashlar volume detach data && ashlar volume delete data --purge --yes && mount /dev/md0 /srv/data'
}

xfs_is_copied() {
    # The minimum of mkfs.xfs.
    volume_size=300M
    section 'Copy the files'
    change_files between
    section 'Switch over'
    verify_files /dev/ashlar/data
    give_the_other_disk
}

xfs_goes_back_to_a_new_array() {
    change_files ashlar
    section 'Create a new array'
    run "$HOST" 'mkfs.xfs -q -f /dev/md0 && mdadm --detail --scan >> /etc/mdadm/mdadm.conf'
    section 'Copy the files back'
    verify_files /dev/md0
    run "$HOST" 'umount /srv/data'
    return_the_disk
}

# The writer appends consecutive numbers, and stops at the first error.
start_writer() {
    run "$HOST" "systemd-run --unit writer --working-directory /srv/data \
        bash -ec 'for ((n = 1; ; n++)); do echo \$\$n >> log; sync log; sleep 1; done'"
}

verify_writer() {
    run "$HOST" 'systemctl is-active writer && systemctl stop writer'
    verify_files /dev/vg/data
    run "$HOST" '[ -s /srv/data/log ] && seq $(wc -l < /srv/data/log) | cmp - /srv/data/log'
}

# is_on DEVICE     The logical volume has extents only on this device.
is_on() { run "$HOST" "[ \$(lvs --noheadings --options devices vg/data | cut -d '(' -f 1 | sort -u) -ef $1 ]"; }

# A file system with 1 KiB blocks could not be mounted from a volume with larger ones.
lvm_moves_online_and_back() {
    volume_size=96M
    run "$HOST" 'wipefs --all /dev/md0 && vgcreate vg /dev/md0 && lvcreate --yes --extents 100%FREE --name data vg'
    run "$HOST" 'mkfs.ext4 -q -b 1024 -J size=1 -N 1024 -O ^resize_inode /dev/vg/data'
    run "$HOST" "echo $(grep '^    /dev/vg/data ' "$guide") >> /etc/fstab && systemctl daemon-reload && mount /srv/data"
    change_files md
    section 'Free some extents'
    give_one_disk

    run "$HOST" 'ashlar volume create default --size 16M --replicas 1 && ashlar volume attach default'
    refused "$HOST" 'vgextend vg /dev/ashlar/default' 'inconsistent logical block sizes'
    run "$HOST" 'ashlar volume detach default && ashlar volume delete default --purge --yes'

    start_writer
    section 'Move the extents online'
    is_on /dev/ashlar/data
    change_files ashlar
    section 'Move the extents back'
    is_on /dev/md0
    verify_writer
    run "$HOST" 'ashlar volume delete data --purge --yes'
}

await_mount() {
    wait_until "the logical volume is mounted" on "$HOST" 'mountpoint /srv/data'
}

# With the limit, the move would take four minutes, so it does not finish before it is interrupted.
lvm_moves_through_an_abort_and_a_power_cut() {
    section 'Move the extents online' 's/volume create data/& --iops-limit 10 --bandwidth-limit 256K/;
        s/^pvmove/& --background/; /^vgreduce/ d'
    run "$HOST" 'pvmove --abort'
    is_on /dev/md0
    run "$HOST" 'pvmove --atomic --background /dev/md0 /dev/ashlar/data'
    change_files moving
    expect "$HOST" 'lvs --all --options name,copy_percent vg' 'pvmove0\] +[0-9]{1,2}\.'
    kill -KILL "${host_pid[$HOST]}"
    wait_until "the server is off" is_host_off
    power_on_host
    await_mount
    run "$HOST" 'ashlar volume set data --iops-limit 0 --bandwidth-limit 0 && pvmove && vgreduce vg /dev/md0'
    is_on /dev/ashlar/data
    verify_files /dev/vg/data
}

last_disk_has_all_data() {
    give_the_other_disk
    change_files mirrored
    power_off_host
    plug_disks disk1
    power_on_host
    await_mount
    verify_files /dev/vg/data
    run "$HOST" "[ ! -e /dev/md0 ] && ! dmesg | grep 'EXT4-fs.*recovery'"
}

for step in start_server_with_an_array ext4_is_imported ext4_goes_back xfs_is_imported_as_a_thin_volume xfs_is_copied \
    xfs_goes_back_to_a_new_array lvm_moves_online_and_back lvm_moves_through_an_abort_and_a_power_cut \
    last_disk_has_all_data; do
    log "== $step"
    "$step"
done
log passed
