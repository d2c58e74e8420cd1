# Functions for a host with two volumes: NQN has 4096-byte blocks, and SMALL_NQN has 512-byte blocks. The host may not
# access HIDDEN_NQN. Requires lib.sh.

# attach_both PORT [OPTIONS...]
attach_both() {
    attach "$@" && (NQN=$SMALL_NQN && attach "$@")
}

detach_both() {
    detach && nvme disconnect -n "$SMALL_NQN"
}

# disk_of NQN: the block device of a subsystem's namespace; fails if there is none.
disk_of() {
    for disk_entry in /sys/block/nvme*; do
        disk_name=${disk_entry##*/}
        if [ -b /dev/"$disk_name" ] && [ "$(cat "$disk_entry"/device/subsysnqn)" = "$1" ]; then
            echo /dev/"$disk_name"
        fi
    done | grep -m 1 .
}

both_disks() {
    disk_of "$NQN" && disk_of "$SMALL_NQN"
}

# queue_setting DISK NAME: prints a block queue attribute from sysfs.
queue_setting() {
    cat /sys/block/"${1#/dev/}"/queue/"$2"
}
