#!/usr/bin/env bash
# Takes a Debian host with a mount, LVM, LUKS, md and multipathd through a shutdown during a short outage, a boot
# before the cluster, a shutdown without the cluster, a boot as another machine, and a revert.
#
# Usage: host_lifecycle.sh DIRECTORY     as root, in new mount, network and PID namespaces
#
# DIRECTORY/debian holds the output of ops/deb/debian. The binaries are taken from $ASHLAR_BIN_DIR.
set -euo pipefail
repository=$(cd "$(dirname "$0")/../../.." && pwd)
work=$1
guide=$repository/docs/how-to/linux-hosts.md
PATH=$PATH:/usr/sbin:/sbin
source "$(dirname "$0")/machines.sh"
source "$(dirname "$0")/commands.sh"

VOLUMES=(db pv secret left right)
MOUNTS='/data /lvm /luks /md'

show_state() {
    set +e
    TIMEOUT_S=60
    on node1 'ashlar cluster check; ashlar host connections'
    on "$HOST" 'systemctl --no-pager list-jobs; systemctl --no-pager --failed; lsblk; cat /proc/mdstat'
    tail -n 150 "$work/$HOST.log"
}
trap '[ $? = 0 ] || show_state >&2; stop_servers' EXIT

# host COMMANDS     All of them must succeed.
host() { run "$HOST" "set -e; $1"; }

# field VOLUME NAME
field() { on node1 "ashlar volume show $1 --output json" | jq --raw-output ".volumes[0].$2 // 0"; }

cut_off_the_cluster() { ip link set node1 nomaster; }

restore_the_cluster() { ip link set node1 master switch; }

has_logged() { grep -E "$1" "$work/$HOST.log"; }

begin_shutdown() {
    # The reply may be lost.
    TIMEOUT_S=20 on "$HOST" 'systemctl start --no-block --job-mode replace-irreversibly poweroff.target' || true
}

set_up() {
    local volume
    cp "$(CARGO_TARGET_DIR=$work "$repository/ops/deb/build" "$ASHLAR_BIN_DIR")" "$work/debian/package.deb"
    create_network
    create_root "$HOST"
    chroot "$work/$HOST" dpkg --install /package.deb
    # The host does not use it, and it takes minutes to start under emulation.
    chroot "$work/$HOST" systemctl disable ashlard
    # This makes multipathd claim every disk that it can, except for the system disk.
    printf 'defaults {\n find_multipaths greedy\n}\nblacklist {\n devnode ^nvme0n1\n}\n' \
        > "$work/$HOST/etc/multipath.conf"
    chroot "$work/$HOST" systemctl enable multipathd
    start_host
    start_server node1 1 20G
    run node1 'dpkg --install /package.deb'
    run node1 "ashlar cluster init --network $SUBNET.0/24 && ashlar device add node1:/dev/nvme1n1"
    for volume in "${VOLUMES[@]}"; do
        run node1 "ashlar volume create $volume --size 128M --replicas 1"
    done
    run node1 "ashlar credential create web1 web1.json --host $(< "$work/$HOST/etc/nvme/hostnqn") \
        ${VOLUMES[*]/#/--volume }"
    wait_until "the host has booted" has_booted "$HOST"
    host 'echo ifup@eth0 lvm2-monitor blk-availability fstrim.timer multipathd | xargs -n 1 systemctl is-active'
    copy_to_host node1 web1.json
}

# The options are those of the guide. The array is in no table, like one that was mounted by hand.
volumes_are_stacked_and_mounted() {
    local options crypttab
    options=$(awk '$2 == "/data" && $3 == "ext4" { print $4 }' "$guide")
    crypttab=$(sed -n "s/^ *\(secure .*nvme-uuid.\)ID/\1$(field secret uid)/p" "$guide")
    host 'ashlar volume attach db --mount /data --mkfs --api web1.json'
    host "for volume in ${VOLUMES[*]:1}; do ashlar volume attach \$volume; done"
    host 'vgcreate vg /dev/ashlar/pv; lvcreate --name lv --size 32M vg'
    host "echo key > /etc/secure.key; echo '$crypttab' >> /etc/crypttab
        cryptsetup luksFormat --pbkdf pbkdf2 --pbkdf-force-iterations 1000 -q /dev/ashlar/secret /etc/secure.key
        printf '%s %s ext4 $options 0 2\n' /dev/vg/lv /lvm /dev/mapper/secure /luks >> /etc/fstab
        systemctl daemon-reload; systemctl start systemd-cryptsetup@secure"
    host 'mdadm --create /dev/md/mirror --run --level 1 --raid-devices 2 --assume-clean /dev/ashlar/{left,right}'
    host 'for device in /dev/vg/lv /dev/mapper/secure /dev/md/mirror; do mkfs.ext4 -q $device; done
        udevadm settle; systemctl start lvm.mount luks.mount; mkdir /md; mount /dev/md/mirror /md'
    run "$HOST" 'multipath; ! dmsetup table | grep multipath'
}

uses_at_least() { [ "$(field db used_bytes)" -ge "$1" ]; }

uses_less_than() { [ "$(field db used_bytes)" -lt "$1" ]; }

timer_trims_the_mount() {
    host 'dd if=/dev/zero of=/data/large bs=1M count=64 conv=fsync status=none; rm /data/large; sync'
    wait_until "the file has used space" uses_at_least $((64 << 20))
    host 'systemctl start fstrim.service'
    wait_until "the space is free" uses_less_than $((64 << 20))
}

clone_of_a_physical_volume_is_temporary() {
    run node1 'ashlar snapshot create pv@first && ashlar volume clone pv@first copy'
    run node1 'ashlar volume clone pv@first imported'
    run node1 'ashlar credential set web1 --add-volume copy --add-volume imported'
    expect "$HOST" 'ashlar volume attach imported' 'until the next reboot'
    host 'vgimportclone --basevgname imported /dev/ashlar/imported; ashlar volume attach imported'
    [[ $output != *'next reboot'* ]] || fail "the imported clone is still temporary"
    expect "$HOST" 'ashlar volume attach copy' 'until the next reboot'
    host 'ashlar volume attach pv'
    [[ $output != *'next reboot'* ]] || fail "the source has become temporary"
}

restarts_disconnect_nothing() {
    host "systemctl restart ashlar-attach ashlar-shutdown
        for mount in $MOUNTS; do echo first > \$mount/synced; sync \$mount/synced; done"
    ! has_logged 'Removing ctrl' || fail "a path was disconnected"
}

# Neither writer is ordered after the mount. systemd stops the first slowly, and leaves the second running.
shutdown_outlasts_a_short_outage() {
    host "systemd-run --unit slow --property ExecStop='sleep 20' --property ExecStop='cp /data/cached /data/slow' \
            sh -c 'exec sleep infinity 3> /data/slow'
        systemd-run --unit stray --property KillMode=none \
            bash -c 'cd /md; trap \"echo saved > stray; exit\" TERM; sleep infinity & wait'
        printf '[Unit]\nRequiresMountsFor=/data\n[Service]\nExecStart=touch /data/started\n' \
            > /etc/systemd/system/user.service
        systemctl add-wants multi-user.target user.service
        for mount in $MOUNTS; do echo cached > \$mount/cached; done"
    : > "$work/$HOST.log"
    cut_off_the_cluster
    begin_shutdown
    wait_until "the host has noticed the outage" has_logged 'following its paths without the API'
    wait_until "the shutdown has begun" has_logged 'Stopping slow.service'
    restore_the_cluster
    wait_until "the host is off" is_host_off
    ! has_logged 'I/O error|EXT4-fs error|discards unwritten|ordering cycle' || fail "the shutdown was not clean"
}

await_mounts() {
    wait_until "the volumes are mounted" on "$HOST" 'findmnt /data && findmnt /lvm && findmnt /luks'
    wait_until "the array is complete" on "$HOST" 'grep -F [UU] /proc/mdstat'
    host 'udevadm settle; mount /dev/md/*mirror /md'
    expect "$HOST" "for mount in $MOUNTS; do cat \$mount/synced; done | xargs" '^first first first first'
}

boot_precedes_the_cluster() {
    cut_off_the_cluster
    power_on_host
    wait_until "logins are permitted" on "$HOST" 'systemctl is-active systemd-user-sessions'
    refused "$HOST" 'touch /data/early' 'not permitted'
    restore_the_cluster
    await_mounts
    wait_until "the service has started" on "$HOST" 'test -e /data/started'
    expect "$HOST" "for mount in $MOUNTS; do cat \$mount/cached; done | xargs" '^cached cached cached cached'
    expect "$HOST" 'cat /data/slow /md/stray | xargs' '^cached saved'
    ! has_logged 'recovering journal|EXT4-fs.*recovery' || fail "a file system was not unmounted"
    wait_until "only the imported clone is left" on "$HOST" \
        'test -e /dev/imported/lv && ! grep -r ashlar/copy /etc/udev/rules.d'
}

shutdown_ends_without_the_cluster() {
    cut_off_the_cluster
    host "for mount in $MOUNTS; do
            systemd-run --working-directory \$mount dd if=/dev/zero of=blocked bs=1M count=4 conv=fsync
        done"
    begin_shutdown
    wait_until "the host is off" is_host_off
    has_logged 'volume db has been unavailable' || fail "the loss of data was not reported"
    restore_the_cluster
    power_on_host
    await_mounts
}

# To the cluster, a new firmware UUID looks like a copy whose original is off.
another_machine_needs_a_revocation() {
    expect "$HOST" 'sync; ashlar status' 'db .* healthy +1/1 +/dev/ashlar/db +/data'
    kill -KILL "${host_pid[$HOST]}"
    wait_until "the host is off" is_host_off
    host_devices=(-uuid 99999999-2222-4333-8444-555555555555)
    power_on_host
    wait_until "a conflict is reported" on node1 'ashlar cluster check --output json | grep AttachmentConflict'
    expect "$HOST" 'ashlar volume show db' 'held by host web1 at 10.0.0.100'
    refused "$HOST" 'ashlar volume attach db --mount /data' 'ashlar volume revoke db web1'
    host '[ ! -e /dev/ashlar/db ]; ashlar volume detach secret'
    expect node1 'ashlar volume list | grep secret' web1
    run node1 'ashlar volume revoke db web1'
    expect "$HOST" 'ashlar volume attach db --mount /data && cat /data/synced' 'first'
}

host_has_its_device_again_after_a_revert() {
    run node1 'ashlar snapshot create db@monday'
    host 'echo second > /data/synced; sync /data/synced; rm web1.json'
    refused "$HOST" 'ashlar volume revert db@monday --yes' 'this machine is a host'
    guide=$repository/docs/how-to/snapshots.md follow 'Revert'
    expect "$HOST" 'cat /data/synced' '^first'
}

detach_restores_the_mount_point() {
    host 'ashlar volume detach db; touch /data/file; [ -z "$(ls /etc/systemd/system/fstrim.service.d)" ]'
}

for step in set_up volumes_are_stacked_and_mounted timer_trims_the_mount clone_of_a_physical_volume_is_temporary \
    restarts_disconnect_nothing shutdown_outlasts_a_short_outage boot_precedes_the_cluster \
    shutdown_ends_without_the_cluster another_machine_needs_a_revocation host_has_its_device_again_after_a_revert \
    detach_restores_the_mount_point; do
    log "== $step"
    "$step"
done
log passed
