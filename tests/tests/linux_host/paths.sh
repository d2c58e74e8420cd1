# Multipath: I/O survives the loss of one of two paths, and the host reconnects after a daemon restart.
live_paths() {
    [ "$(nvme list-subsys | grep -c 'live')" = "$1" ]
}
check "connects the first path" attach "$PORT_A"
check "connects the second path" attach "$PORT_B"
eventually "both paths are live" live_paths 2
eventually "multipath device appears" disk 1
equal "one disk for one namespace" "$(disks 1 | wc -l)" 1
fio_verify "$(disk 1)" 4M --time_based --runtime=6 > /tmp/fio.out 2>&1 &
writer=$!
eventually "fio has started" fio_started
equal "the test cuts path B" "$(request cut)" done
check "writes continue over path A" wait $writer
eventually "one path is left" live_paths 1
equal "the test restores path B" "$(request restore)" done
eventually "both paths are live again" live_paths 2

# The volume keeps its data across a daemon restart, and the host reconnects automatically.
kept=$(disk 1)
check "data for the restart" dd if=/dev/urandom of=/tmp/random bs=1M count=8
check "writes before the restart" dd if=/tmp/random of="$kept" bs=1M oflag=direct conv=fsync
equal "the test restarts the node" "$(request restart)" done
eventually "paths come back after the restart" live_paths 2
dd if="$kept" of=/tmp/back bs=1M count=8 iflag=direct 2> /dev/null
check "data survived the restart" cmp /tmp/back /tmp/random
check "disconnects both paths" detach

# The discovery log alone is sufficient to connect.
check "connect-all succeeds" nvme connect-all -t tcp -a $ADDRESS -s "$DISCOVERY_PORT" \
    --hostnqn=$HOST_NQN --hostid=$HOST_ID
eventually "connect-all attaches both volumes" both_disks
check "disconnects after connect-all" detach_both
