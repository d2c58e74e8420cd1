#!/usr/bin/env bash
# Runs the commands of docs/how-to/virtual-machines.md on two hypervisors. A guest boots from a volume, and keeps
# writing and verifying through a failover, a resize, a snapshot and two live migrations. It is then reverted, and
# fenced.
#
# Usage: libvirt.sh DIRECTORY     as root, in new mount, network and PID namespaces
#
# DIRECTORY/debian holds the output of ops/deb/debian, with libvirt, QEMU and SSH. The binaries are taken from
# $ASHLAR_BIN_DIR.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
repository=$(cd "$here/../../.." && pwd)
work=$1
guide=$repository/docs/how-to/virtual-machines.md
PATH=$PATH:/usr/sbin:/sbin
source "$here/machines.sh"
source "$here/commands.sh"

# libvirt probes QEMU when it is first used, which is slow under emulation.
TIMEOUT_S=600
SERVERS=(node1 node2 node3)
HOSTS=(host1 host2)
# The layout of libvirt_guest.c.
SLOTS=16
FIRST_SLOT_BLOCK=256
# The guide's size after the resize.
GROWN_SECTORS=$((200 << 21))
# The guest's serial port, on the hypervisor that runs it.
CONSOLE=/var/log/libvirt/vm1.console
SHARED='s/volume attach vm1/& --shared/'

show_state() {
    local host
    set +e
    TIMEOUT_S=60
    on node1 'ashlar cluster check; ashlar host connections; ashlar events -n 30'
    for host in "${!host_address[@]}"; do
        on "$host" "tail -n 20 $CONSOLE /var/log/libvirt/qemu/vm1.log; dmesg | grep nvme | tail -n 40"
    done
    tail -n 60 "$work"/*.log
}
trap '[ $? = 0 ] || show_state >&2; stop_servers' EXIT

build_guest() {
    cc -m16 -march=i386 -Os -Wall -Wextra -Werror -ffreestanding -fno-pic -fno-stack-protector -fcf-protection=none \
        -fno-asynchronous-unwind-tables -c "$here/libvirt_guest.c" -o "$work/guest.o"
    ld -m elf_i386 --oformat binary --script /dev/stdin "$work/guest.o" -o "$work/debian/root/guest.raw" << 'END'
SECTIONS {
    .image 0x7c00 : { *(.boot) *(.text*) *(.rodata*) *(.data*) }
    ASSERT(SIZEOF(.image) <= 17 * 512, "the boot sector does not load the whole guest")
    .bss ALIGN(4096) : { *(.bss*) }
    ASSERT(. <= 0x10000, "the guest does not fit in the first 64 KiB")
    /DISCARD/ : { *(*) }
}
END
    truncate --size 16M "$work/debian/root/guest.raw"
    cat > "$work/debian/root/vm1.xml" << END
<domain type='qemu'>
  <name>vm1</name>
  <memory unit='MiB'>16</memory>
  <os><type arch='x86_64' machine='pc'>hvm</type></os>
  <devices>
    $(sed -n '/<disk /,/<\/disk>/p' "$guide")
    <serial type='file'><source path='$CONSOLE'/></serial>
    <controller type='usb' model='none'/>
    <memballoon model='none'/>
  </devices>
</domain>
END
}

# All machines share one SSH key, and the host key that was generated when the package was installed.
allow_ssh() {
    chroot "$work/debian" sh -ec "cd; mkdir -p .ssh; cd .ssh; ssh-keygen -q -t ed25519 -N '' -f id_ed25519
        cp id_ed25519.pub authorized_keys; sed 's/^/* /' /etc/ssh/ssh_host_ed25519_key.pub > known_hosts
        echo 'KexAlgorithms curve25519-sha256' > config"
    # A login session is slow to start under emulation.
    echo 'UsePAM no' > "$work/debian/etc/ssh/sshd_config.d/test.conf"
}

start_machines() {
    local number=0 machine
    cp "$(CARGO_TARGET_DIR=$work "$repository/ops/deb/build" "$ASHLAR_BIN_DIR")" "$work/debian/package.deb"
    chroot "$work/debian" dpkg --install /package.deb
    # Each host needs its own NQN. libvirt would probe the second emulator too.
    rm -f "$work/debian"/{package.deb,etc/nvme/host{nqn,id},usr/bin/qemu-system-i386}
    chroot "$work/debian" systemctl --quiet disable libvirtd libvirt-guests
    chroot "$work/debian" systemctl --quiet enable libvirtd.socket virtlogd.socket
    printf '%s\n' "$SUBNET.101 host1" "$SUBNET.102 host2" >> "$work/debian/etc/hosts"
    create_network
    for machine in "${HOSTS[@]}"; do
        create_root "$machine"
        # A host does not use it, and it takes minutes to start under emulation.
        chroot "$work/$machine" systemctl --quiet disable ashlard
        HOST=$machine HOST_ADDRESS=$SUBNET.10${machine#host} start_host
    done
    for machine in "${SERVERS[@]}"; do
        start_server "$machine" $((++number)) 1T
    done
}

create_cluster() {
    local machine
    run node1 "ashlar cluster init --network $SUBNET.0/24"
    for machine in node2 node3; do
        run "$machine" "$(on node1 'ashlar cluster token --count 2' | grep '^ashlar cluster join' | tail -n 1)"
    done
    run node1 'ashlar device add node1:/dev/nvme1n1 node2:/dev/nvme1n1 node3:/dev/nvme1n1'
    for machine in "${HOSTS[@]}"; do
        wait_until "$machine has booted" has_booted "$machine"
    done
}

# await_console HOST CONDITION     Waits for a complete line that meets an awk condition, or that reports a failure.
# It leaves the line in $output. The loop runs in the host, because each connection to it is slow under emulation.
await_console() {
    output=$(on "$1" "until head -n \$(wc -l < $CONSOLE) $CONSOLE | awk '/^failed/ || $2 { print; exit }' | grep .
        do sleep 2; done") || fail "timed out waiting on $1 for: $2"
    log "$1: $output"
}

# Prints the number of the last record that the guest has flushed on a host.
last_flushed() { on "$1" "awk '\$1 == \"flushed\" && NF == 3 { last = \$2 } END { print last + 0 }' $CONSOLE"; }

# await_record HOST NUMBER
await_record() {
    await_console "$1" "\$1 == \"flushed\" && \$2 >= $2"
    [[ $output == flushed* ]] || fail "the guest has stopped"
}

# Returns once the guest has verified and overwritten every record that it has written so far.
keeps_writing() {
    local flushed
    flushed=$(last_flushed "$1")
    [ "$flushed" != 0 ] || { await_record "$1" 1 && read -r _ flushed _ <<< "$output"; }
    await_record "$1" $((flushed + SLOTS + 1))
}

# Leaves the number of the newest record that a guest found when it booted in $found.
await_boot() {
    await_console "$1" '/^found/'
    [[ $output == found* ]] || fail "the guest has not recovered its records"
    read -r _ found _ <<< "$output"
}


guest_boots() {
    follow 'Add the disk' "s/debian.qcow2/guest.raw/; s/NQN/$(on host1 'ashlar host nqn')/; $SHARED"
    run host1 'virsh define vm1.xml && virsh start vm1'
    await_boot host1
    keeps_writing host1
}

guest_writes_through_a_failover() {
    local old
    run node1 'ashlar volume wait vm1 --timeout 5m'
    old=$(on node1 'ashlar volume show vm1 --output json' | jq --exit-status --raw-output .volumes[0].primary_node)
    log "disconnecting $old"
    ip link set "$old" nomaster
    keeps_writing host1
    ip link set "$old" master switch
    wait_until "the volume is healthy" on node1 'ashlar volume wait vm1'
    keeps_writing host1
}

guest_sees_a_resize() {
    local await_size="until [ \$(blockdev --getsz /dev/ashlar/vm1) = $GROWN_SECTORS ]; do sleep 1; done;"
    follow 'Grow the disk' "s|^virsh|$await_size &|"
    await_console host1 "\$3 == $GROWN_SECTORS"
    keeps_writing host1
}

# Prints the distinct lines of each slot of an image of the grown disk.
list_records() {
    local slot first
    for ((slot = 0; slot < SLOTS; slot++)); do
        first=$((slot % 2 ? GROWN_SECTORS / 8 - SLOTS : FIRST_SLOT_BLOCK))
        dd if="$1" bs=4k skip=$((first + slot)) count=1 status=none | tail --bytes +513 | uniq
    done
}

# The snapshot must have consecutive records from the time at which it was taken, half of them in the added space.
snapshot_has_the_records_of_its_time() {
    local before after records
    before=$(last_flushed host1)
    follow 'Take a snapshot'
    after=$(last_flushed host1)
    keeps_writing host1
    run node1 'ashlar volume export vm1@monday monday.raw'
    records=$(list_records "$work/node1/root/monday.raw" | sort)
    snapshot_record=$((10#$(tail -n 1 <<< "$records")))
    log "the snapshot has record $snapshot_record, and was taken between $before and $after"
    [ "$records" = "$(seq --format %015.0f $((snapshot_record - SLOTS + 1)) $snapshot_record)" ] ||
        fail "the snapshot's records are not consecutive: $records"
    # The last record may not have been reported yet.
    ((before <= snapshot_record && snapshot_record <= after + 1)) || fail "the snapshot is from another time"
}

# migrate SOURCE DESTINATION
migrate() {
    run "$2" "rm -f $CONSOLE"
    follow 'Migrate a running VM' "s/host1/SOURCE/g; s/host2/$2/g; s/SOURCE/$1/g"
    run "$1" "! grep ^failed $CONSOLE && [ ! -e /dev/ashlar/vm1 ]"
    keeps_writing "$2"
    # A guest that had booted again would not remember what to verify.
    run "$2" "! grep ^found $CONSOLE"
}

guest_writes_through_live_migrations() {
    run node1 "ashlar credential create host2 host2.json --host $(on host2 'ashlar host nqn') --volume vm1"
    HOST=host2 copy_to_host node1 host2.json
    migrate host1 host2
    migrate host2 host1
}

guest_boots_from_the_reverted_volume() {
    run host1 "virsh destroy vm1 && rm $CONSOLE"
    follow 'Revert to the snapshot'
    await_boot host1
    [ "$found" = "$snapshot_record" ] || fail "the volume was not reverted to record $snapshot_record"
    keeps_writing host1
}

running_guest_is_fenced() {
    local flushed
    refused host2 'ashlar volume attach vm1 --api host2.json' host1
    run host2 "rm $CONSOLE"
    follow 'Restart a VM after its hypervisor has failed'
    await_boot host2
    keeps_writing host2
    await_console host1 0
    [[ $output == 'failed to access'* ]] || fail "the old guest did not get an I/O error"
    flushed=$(last_flushed host1)
    ((flushed <= found && found <= flushed + 1)) || fail "the old guest flushed $flushed, and the new one found $found"
    follow 'Clean up the failed hypervisor'
    keeps_writing host2
}

for step in build_guest allow_ssh start_machines create_cluster guest_boots guest_writes_through_a_failover \
    guest_sees_a_resize snapshot_has_the_records_of_its_time guest_writes_through_live_migrations \
    guest_boots_from_the_reverted_volume running_guest_is_fenced; do
    log "== $step"
    "$step"
done
log passed
