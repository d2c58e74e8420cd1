# Creates, verifies and trims file systems, then checks them after a reconnect.
check "connects for file systems" attach_both "$PORT_A"
eventually "namespaces appear for file systems" both_disks
file_system() {
    fs_type=$1
    fs_disk=$2
    shift 2
    check "$fs_type: mkfs" mkfs."$fs_type" "$@" "$fs_disk"
    check "$fs_type: mounts" mount -t "$fs_type" "$fs_disk" /mnt
    check "$fs_type: fio verifies" fio_verify /mnt/fio 8M
    check "$fs_type: large file" dd if=/dev/urandom of=/mnt/keep bs=1M count=8
    md5sum < /mnt/keep > /tmp/sum."$fs_type"
    check "$fs_type: file removed" rm /mnt/fio
    check "$fs_type: fstrim" fstrim -v /mnt
    check "$fs_type: unmounts" umount /mnt
}
file_system_again() {
    check "$1: mounts again" mount -t "$1" "$2" /mnt
    equal "$1: data is intact" "$(md5sum < /mnt/keep)" "$(cat /tmp/sum."$1")"
    check "$1: unmounts again" umount /mnt
}
file_system xfs "$(disk_of "$NQN")" -q -f
file_system ext4 "$(disk_of "$SMALL_NQN")" -q -F
check "disconnects after file systems" detach_both

check "reconnects with digests" attach_both "$PORT_B" --hdr-digest --data-digest
eventually "namespaces appear again" both_disks
file_system_again xfs "$(disk_of "$NQN")"
file_system_again ext4 "$(disk_of "$SMALL_NQN")"
check "xfs: repair finds nothing" xfs_repair -n "$(disk_of "$NQN")"
check "ext4: check finds nothing" e2fsck -f -n "$(disk_of "$SMALL_NQN")"
check "disconnects after fsck" detach_both
