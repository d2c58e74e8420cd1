# Verifies I/O on an encrypted volume with 512-byte blocks, through a key rotation and a failover.
for port in $PORTS; do
    check "connects to port $port" attach "$port" --reconnect-delay=1 --ctrl-loss-tmo=600
done
eventually "the volume appears" disk 1
volume=$(disk 1)

# Sectors that share a block of the store are written, discarded and zeroed separately.
dd if=/dev/urandom of=/tmp/expected bs=512 count=24 2> /dev/null
check "writes sectors" dd if=/tmp/expected of="$volume" bs=1536 seek=32M oflag=direct,seek_bytes
check "discards a sector" blkdiscard -f -o $((32 * 1048576 + 512)) -l 512 "$volume"
check "zeroes sectors" blkdiscard -f -z -o $((32 * 1048576 + 3584)) -l 5120 "$volume"
dd if=/dev/zero of=/tmp/expected bs=512 seek=1 count=1 conv=notrunc 2> /dev/null
dd if=/dev/zero of=/tmp/expected bs=512 seek=7 count=10 conv=notrunc 2> /dev/null

verify_until /tmp/enough "$volume" 4M > /tmp/fio.out 2>&1 &
writer=$!
eventually "fio has started" fio_started
equal "the key is rotated" "$(request rotate)" done
equal "the primary fails" "$(request fail over)" done
touch /tmp/enough
check "fio verifies without errors" wait_ok $writer /tmp/fio.out
check "reads the sectors" dd if="$volume" of=/tmp/actual bs=1536 skip=32M count=8 iflag=direct,skip_bytes
check "the sectors are intact" cmp /tmp/expected /tmp/actual
check "disconnects" detach
