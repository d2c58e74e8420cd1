# The two boots of a host whose only node loses power.

# The guest has no udev, so this creates the one link that an attach checks.
cat > /bin/udevadm << 'END'
#!/bin/sh
mkdir -p /dev/ashlar
ln -sf /dev/nvme0n1 /dev/ashlar/db
END
chmod +x /bin/udevadm
mkdir -p /mnt /plain
PLAIN=/dev/nvme1n1

attach_volume() {
    check "attaches" ashlar volume attach db --host-nqn "$HOST_NQN" --api /etc/admin.json
}

connect_plain() {
    check "connects with nvme-cli" attach "$PORT_A" --reconnect-delay=1 --ctrl-loss-tmo=-1
    eventually "the disk appears" test -b $PLAIN
}

# write_file NAME [OPERAND...]: writes a file to both file systems, past the page cache.
write_file() {
    file=$1
    shift
    for directory in /mnt /plain; do
        dd if=/dev/urandom of="$directory/$file" bs=4096 count=64 oflag=direct "$@" || return
    done
}

outlive_the_node() {
    attach_volume
    # The thread that would initialize the tables later ignores the result of its flushes.
    check "creates ext4" mkfs.ext4 -q -E lazy_itable_init=0 /dev/ashlar/db
    check "mounts" mount /dev/ashlar/db /mnt
    connect_plain
    check "creates ext4 over nvme-cli" mkfs.ext4 -q -E lazy_itable_init=0 $PLAIN
    # Without periodic commits, the test decides which I/O is the first after a reconnect.
    check "mounts over nvme-cli" mount -o commit=900 $PLAIN /plain
    check "syncs a file" write_file synced conv=fsync

    check "writes before a graceful stop" write_file stopped
    request stop
    check "fsync succeeds after a graceful stop" sync /mnt/stopped /plain/stopped

    check "writes before a power cut" write_file cut
    request cut-power
    refused "fsync fails after a power cut" sync /mnt/cut
    check "reads like a partition scan" dd if=$PLAIN of=/dev/null bs=4096 count=1 iflag=direct
    refused "fsync fails over nvme-cli" sync /plain/cut

    check "unmounts" umount /mnt /plain
    # Exit code 1 means that errors were corrected.
    check "checks the file system" sh -c 'e2fsck -fy /dev/ashlar/db || [ $? = 1 ]'
    check "checks the other file system" sh -c "e2fsck -fy $PLAIN || [ \$? = 1 ]"
    check "mounts again" mount /dev/ashlar/db /mnt
    check "mounts again over nvme-cli" mount $PLAIN /plain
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
    connect_plain
    check "mounts over nvme-cli" mount $PLAIN /plain
    check "has the synced files" ls /mnt/synced /mnt/stopped /mnt/again /plain/synced /plain/stopped /plain/again
    check "fsync succeeds" write_file rebooted conv=fsync
    check "unmounts" umount /mnt /plain
    equal "the kernel has seen no error" "$(dmesg | grep -ciE 'i/o error|medium error|ext4-fs error')" 0
}
