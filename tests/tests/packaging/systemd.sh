# Boots the Debian image on disk 0 in new namespaces, and defines functions for the scripts that follow.
modprobe -a nvme nvme-tcp ext4

# disk NUMBER: prints the name of the block device of a disk. Disks are probed in parallel, so the names vary.
disk() {
    serial=$(grep -l "^disk$1 " /sys/block/nvme*/device/serial) && echo "$serial" | cut -d / -f 4
}
eventually "the system disk appears" disk 0
mkdir /debian
mount "/dev/$(disk 0)" /debian
mkdir -p /debian/lib/modules
mount --bind /lib/modules /debian/lib/modules
mount --rbind /dev /debian/dev
mount -t sysfs sys /debian/sys
mount -t cgroup2 cgroup /debian/sys/fs/cgroup
mount -t tmpfs run /debian/run
cat > /debian/boot.sh << 'END'
mount -t proc proc /proc
# As systemd does outside a container. Otherwise a volume would stay mounted in the namespace of ashlard.
mount --make-rshared /
exec env -i container=test PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --log-target=console
END
unshare --mount --pid --fork chroot /debian sh /boot.sh > /systemd.log 2>&1 &
system=$!

# inside COMMAND...: runs a command in the booted system.
inside() {
    systemd=$(pidof systemd | tr ' ' '\n' | sort -n | head -n 1)
    TERM=dumb PATH=/usr/sbin:/usr/bin:/sbin:/bin nsenter -t "$systemd" -m -p -r -w /usr/bin/env "$@"
}

# prints PATTERN COMMAND...: a command in the booted system prints a line that matches.
prints() {
    pattern=$1
    shift
    inside "$@" 2>&1 | tee /tmp/printed | grep -E "$pattern" || { cat /tmp/printed; return 1; }
}

is_mounted() {
    prints ' /data ext4 rw' cat /proc/1/mounts
}

# store NAME MIB: writes a file to the volume, and then its checksum to the system disk.
store() {
    inside sh -c "dd if=/dev/urandom bs=1M count=$2 iflag=fullblock | tee /data/$1 | md5sum > /tmp/$1.sum &&
        sync /data/$1 && sed 's|-|/data/$1|' /tmp/$1.sum >> /sums && sync /sums"
}

verify() {
    echo 1 > /proc/sys/vm/drop_caches
    inside md5sum --check /sums
}

# start_writer: keeps the mount busy with synchronous writes, until one fails or the system shuts down.
start_writer() {
    check "the writer starts" inside systemd-run --unit writer --property After=data.mount --working-directory /data \
        sh -c 'while dd if=/dev/urandom of=busy bs=4k count=16 oflag=sync status=none; do sleep 0.1; done; exit 1'
}

main_pid() {
    inside systemctl show --property MainPID --value ashlard
}

# power_off: the volume must be unmounted cleanly, while its node is still running.
power_off() {
    check "there was no I/O error" sh -c '! dmesg | grep -E "I/O error, dev nvme[0-9]+n|EXT4-fs error"'
    inside journalctl --no-pager --boot -u ashlard -u ashlar-attach
    inside systemctl start --no-block --job-mode replace-irreversibly poweroff.target
    # Linux reports the power-off of a PID namespace as a signal.
    wait $system || true
    check "the system has unmounted everything" sync
    check "there was no I/O error at shutdown" sh -c '! dmesg | grep -E "I/O error, dev nvme[0-9]+n|EXT4-fs error"'
}

eventually "systemd starts" prints 'starting|running|degraded' systemctl is-system-running
