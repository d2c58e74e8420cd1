# Removes and reinserts a disk while fio writes to a mirrored volume. The node runs inside the guest, so that it sees
# real PCI hotplug events.
ADDRESS=127.0.0.1
export ASHLAR_API=/run/ashlar-disks/api.sock

# volume_disk: prints the volume's block device, as opposed to the local NVMe disks.
volume_disk() {
    for subsystem in /sys/class/nvme-subsystem/*; do
        [ "$(cat "$subsystem"/subsysnqn)" = "$NQN" ] || continue
        for namespace in "$subsystem"/nvme*n*; do
            if [ -b /dev/"${namespace##*/}" ]; then
                echo /dev/"${namespace##*/}"
                return
            fi
        done
    done
    return 1
}

# health_is HEALTH
health_is() {
    output_matches "\"health\": \"VOLUME_HEALTH_$1\"" ashlar volume show db -o json
}

volume_id() {
    ashlar volume show db -o json | sed -n 's/^ *"name": "volumes\/\(.*\)".*/\1/p'
}

# create_mirror: creates a one-node cluster with the mirrored volume db, and sets NQN.
create_mirror() {
    check "creates the cluster" ashlar cluster init --timeout 2m
    check "creates the volume" ashlar volume create db --size "$VOLUME_BYTES" --failure-domain device --allow-any-host
    check "the volume is healthy" ashlar volume wait db
    NQN=$(ashlar volume show db -o json | sed -n 's/^ *"subsystem_nqn": "\(.*\)".*/\1/p')
}

for disk in nvme0n1 nvme1n1; do
    check "formats $disk" ashlar device format /dev/$disk
done
ashlard --config /etc/disks.toml > /tmp/ashlard.log 2>&1 &
node=$!
# Copy the daemon's log into the guest's log.
tail -f /tmp/ashlard.log &
eventually "the node is ready" grep -q 'ready portals=' /tmp/ashlard.log
create_mirror
check "connects" attach 4420 --reconnect-delay=1 --ctrl-loss-tmo=600
eventually "the volume appears" volume_disk
verify_until /tmp/enough "$(volume_disk)" 8M > /tmp/fio.out 2>&1 &
writer=$!
eventually "fio has started" fio_started

slot=$(readlink -f /sys/block/nvme1n1/device/device)
echo 1 > "$slot"/remove
refused "the disk is gone" test -e /dev/nvme1n1
eventually "the volume is degraded" health_is DEGRADED
# The disk may return under a different name.
echo 1 > /sys/bus/pci/rescan
eventually "the volume is healthy again" health_is HEALTHY
equal "the test records the volume ID" "$(request volume "$(volume_id)")" done
touch /tmp/enough
check "fio verifies without errors" wait_ok $writer /tmp/fio.out
check "disconnects after the removal" detach
kill $node
check "the node exits cleanly" wait $node
