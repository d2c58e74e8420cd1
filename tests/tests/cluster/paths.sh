# Uses ext4 on a volume that starts with replicas on nodes a and b, while links fail and nodes are drained.
now_ms() {
    awk '{ print $1 * 1000 }' /proc/uptime
}

check "connects with the printed commands" sh -ec "$(request ashlar volume connect db)"
eventually "the volume appears" disk 1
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

# Start over as after a reboot, with one portal unreachable.
check "unmounts" umount /mnt
check "disconnects" nvme disconnect-all
check "installs the host files" sh /install
for node in a b; do echo "$ADDRESS $(request port $node)"; done > /etc/nvme/ashlar-portals
blackhole add a
# A slow guest can exceed the time limit of the script, which the timer then runs again.
eventually "connects at boot" /usr/local/sbin/ashlar-connect
blackhole del a
eventually "the volume reappears" disk 1
check "mounts again" mount -t ext4 "$(disk 1)" /mnt
has_options b
has_options c
eventually "the timer retries" /usr/local/sbin/ashlar-connect
equal "each portal has one discovery controller" "$(grep -lx discovery /sys/class/nvme/*/cntrltype | wc -l)" 2

# The guest has neither udev nor systemd. This handler runs the command of nvme-cli's unit, with the installed drop-in.
ln -s /usr/bin/nvme /usr/sbin/nvme
cat > /handler << 'END'
[ "${NVME_AEN:-}" = 0x70f002 ] || exit 0
instance="--device=${DEVPATH##*/} --transport=$NVME_TRTYPE --traddr=$NVME_TRADDR --trsvcid=$NVME_TRSVCID"
eval "$(sed -n "s/%i/$instance/; s/^Environment=/export /p" /etc/systemd/system/nvmf-connect@.service.d/ashlar.conf)"
eval "$(sed -n "s/\${CONNECT_ARGS}/$CONNECT_ARGS/; s/^ExecStart=//p" /nvmf-connect.service)"
END
uevent sh /handler &
request add d
request move d
has_options d
writes "through a discovered path"
equal "the new node is the primary" "$(request primary)" d

check_file_system
