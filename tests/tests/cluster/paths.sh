# Uses ext4 on a volume that starts with replicas on nodes a and b, while links fail and nodes are drained.
now_ms() {
    awk '{ print $1 * 1000 }' /proc/uptime
}

check "connects with the printed commands" sh -ec "$(request ashlar volume connect db)"
eventually "the volume appears" disk 1
has_options a
check "mkfs" mkfs.ext4 -q "$(disk 1)"
check "mounts" mount -t ext4 "$(disk 1)" /mnt

for round in 1 2; do
    writes "before link failure $round"
    primary=$(request primary)
    blackhole add "$primary"
    start_ms=$(now_ms)
    writes "without a link to the primary"
    request print "I/O resumed $(($(now_ms) - start_ms)) ms after the link failed" > /dev/null
    blackhole del "$primary"
    eventually "the path returns" controller "$primary"
done

# The replicas move to b and c, but the host knows only a and b.
request drain a
request stop b
writes "through a drained node"
equal "the primary has no replica" "$(request primary)" a
request start b
request ashlar node uncordon a
request drain b
writes "after both nodes were drained"

check "drops its second path" nvme disconnect --device "$(basename "$(controller b)")"
request ashlar node uncordon b
request ashlar node drain a --no-wait
eventually "the drain names the host" output_matches "uuid:a5b1a1d0.*nvme connect" request ashlar operation list
writes "while the drain waits"
check "the suggested command works" sh -ec "$(cut -d '`' -f 2 /tmp/output)"
request drain a
writes "after the drain"

check_file_system
