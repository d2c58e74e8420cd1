# Shared functions for hosts that use ext4 on a replicated volume and follow its paths.
mkdir -p /etc/nvme
echo $HOST_NQN > /etc/nvme/hostnqn
echo $HOST_ID > /etc/nvme/hostid
written=0

# writes NAME: appends to a file and syncs it. A stalled write cannot be interrupted, so it runs in the background.
writes() {
    written=$((written + 1))
    { echo $written >> /mnt/log && sync /mnt/log && touch /tmp/written$written; } &
    eventually "writes $1" test -e /tmp/written$written
}

# blackhole add|del NODE: drops all packets to a node's portal.
blackhole() {
    ip rule "$1" dport "$(request port "$2")" blackhole
}

# controller NODE: prints the sysfs directory of the live I/O controller on a node.
controller() {
    for file in $(grep -lw "trsvcid=$(request port "$1")" /sys/class/nvme/*/address); do
        if grep -qx io "${file%/*}/cntrltype" && grep -qx live "${file%/*}/state"; then
            echo "${file%/*}"
            return
        fi
    done
    return 1
}

# has_options NODE
has_options() {
    directory=$(controller "$1") || not_ok "no path to $1"
    equal "the path to $1 has the recommended options" \
        "$(cd "$directory" && cat kato reconnect_delay ctrl_loss_tmo | xargs)" "1 1 off"
}

check_file_system() {
    equal "no write was lost" "$(cat /mnt/log)" "$(seq $written)"
    check "unmounts again" umount /mnt
    check "the file system is clean" e2fsck -fn "$(disk 1)"
}
