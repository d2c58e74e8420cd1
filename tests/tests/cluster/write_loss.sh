# The two boots of a host whose only node loses power.

# The guest has no udev, so this creates the one link that an attach checks.
cat > /bin/udevadm << 'END'
#!/bin/sh
mkdir -p /dev/ashlar
ln -sf /dev/nvme0n1 /dev/ashlar/db
END
chmod +x /bin/udevadm
mkdir -p /mnt

attach_volume() {
    check "attaches" ashlar volume attach db --host-nqn "$HOST_NQN" --api /etc/admin.json
}

# write_file NAME [OPERAND...]: writes a file past the page cache.
write_file() {
    file=/mnt/$1
    shift
    dd if=/dev/urandom of="$file" bs=4096 count=64 oflag=direct "$@"
}

outlive_the_node() {
    attach_volume
    # The thread that would initialize the tables later ignores the result of its flushes.
    check "creates ext4" mkfs.ext4 -q -E lazy_itable_init=0 /dev/ashlar/db
    check "mounts" mount /dev/ashlar/db /mnt
    check "syncs a file" write_file synced conv=fsync

    check "writes before a graceful stop" write_file stopped
    request stop
    check "fsync succeeds after a graceful stop" sync /mnt/stopped

    check "writes before a power cut" write_file cut
    request cut-power
    refused "fsync fails after a power cut" sync /mnt/cut

    check "unmounts" umount /mnt
    # Exit code 1 means that errors were corrected.
    check "checks the file system" sh -c 'e2fsck -fy /dev/ashlar/db || [ $? = 1 ]'
    check "mounts again" mount /dev/ashlar/db /mnt
    check "fsync succeeds again" write_file again conv=fsync
    check "writes before the host loses power too" write_file last
    # The guest has no disk of its own, so the test keeps its attachments until the next boot.
    archive=$(tar -cz -C / var/lib/ashlar-attach | base64 | tr -d '\n')
    request done "$failures" "$archive" "$(cat /sys/class/nvme/nvme0/hostid)"
}

# reboot_with_the_node ARCHIVE HOST_ID: the arguments come from the first boot.
reboot_with_the_node() {
    echo "$1" | base64 -d | tar -xz -C /
    nqn=$(grep -rho 'nqn.2026-01.io.ashlar:host[^"]*' /var/lib/ashlar-attach)
    attach_volume
    equal "the attachment is the same" "$(cat /sys/class/nvme/nvme0/hostnqn)" "$nqn"
    refused "the Host Identifier is new" grep -qx "$2" /sys/class/nvme/nvme0/hostid
    check "mounts" mount /dev/ashlar/db /mnt
    check "has the synced files" ls /mnt/synced /mnt/stopped /mnt/again
    check "fsync succeeds" write_file rebooted conv=fsync
    check "unmounts" umount /mnt
    equal "the kernel has seen no error" "$(dmesg | grep -ciE 'i/o error|medium error|ext4-fs error')" 0
}
