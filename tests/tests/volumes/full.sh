# ENOSPC handling: each device is a sparse file on its own file system, and both file systems fill up.
export ASHLAR_API=/run/ashlar-files/api.sock
modprobe brd rd_nr=2 rd_size=98304
for side in 0 1; do
    mkdir -p /srv/$side
    mkfs.ext4 -q /dev/ram$side
    mount /dev/ram$side /srv/$side
    check "formats a sparse file on file system $side" ashlar device format --create 1g --sparse /srv/$side/device
done
ashlard --config /etc/full.toml > /tmp/full.log 2>&1 &
node=$!
tail -f /tmp/full.log &
eventually "the node on files is ready" grep -q 'ready portals=' /tmp/full.log
create_mirror
check "connects to the volume on files" attach 4420 --reconnect-delay=1 --ctrl-loss-tmo=600
eventually "the volume on files appears" volume_disk
volume=$(volume_disk)

# fill SIDE: leaves no space on a file system.
fill() {
    dd if=/dev/zero of=/srv/"$1"/filler bs=64k 2> /dev/null || true
    sync /srv/"$1"/filler
}

check "the namespace is thin" output_matches '^nsfeat +: 0x13$' nvme id-ns "$volume"
equal "nvme-cli shows the name" "$(nvme id-ns --raw-binary "$volume" | tail -c +385 | tr -d '\0')" db
check "writes to the last extent" dd if=/dev/zero of="$volume" bs=4k count=1 seek=8191 oflag=direct
check "NUSE is one extent" output_matches '^nuse +: 0x400$' nvme id-ns "$volume"
check "discards the volume" blkdiscard "$volume"
check "NUSE is zero again" output_matches '^nuse +: 0$' nvme id-ns "$volume"

check "fio verifies while there is space" fio_verify "$volume" 4M
fill 1
check "fio is unaffected by one full file system" fio_verify "$volume" 8M
eventually "the other replica serves alone" health_is DEGRADED
check "status gives the reason" output_matches 'file system of /srv/1/device is full' ashlar volume show db -o json
fill 0
dd if=/dev/zero of="$volume" bs=4k count=1 seek=4000 oflag=direct &
waiting=$!
eventually "a write to the reserved volume waits" sh -c 'ashlar cluster check | grep -q "is full"'
rm /srv/0/filler
check "the waiting write succeeds" wait $waiting
check "makes the volume thin" ashlar volume set db --provisioning thin
fill 0
refused "an allocating write fails" dd if=/dev/zero of="$volume" bs=4k count=1 seek=5000 oflag=direct
cp /tmp/check.out /tmp/refused
check "the host gets ENOSPC" grep -q 'No space left on device' /tmp/refused
check "overwrites and reads still work" fio_verify "$volume" 8M
rm /srv/0/filler
eventually "allocation succeeds once space is freed" dd if=/dev/zero of="$volume" bs=4k count=1 seek=5000 oflag=direct
rm /srv/1/filler
eventually "the other replica returns" health_is HEALTHY
check "disconnects from the volume on files" detach
kill $node
check "the node on files exits cleanly" wait $node
for side in 0 1; do
    check "device $side is intact" output_matches ' 0 errors' ashlar device check --data /srv/$side/device
done
