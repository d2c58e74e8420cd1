# The part of `make demo` in which one node keeps a volume on two devices, and loses almost everything but the data.
# ops/scripts/demo runs it.

VOLUME=nqn.2026-01.io.ashlar:volume:db
say "Two devices are formatted: each will hold one copy of a volume (files here, disks elsewhere)"
ashlar device format --create 1g --label left "$folder/left"
ashlar device format --create 1g --label right "$folder/right"

say "Starting a node that mirrors the volume db over both: a write is acknowledged when both copies have it"
cat > "$folder/ashlar.toml" << END
[metrics]
listen = "127.0.0.1:$metrics"

[state]
directory = "$folder/state"

[[portal]]
listen = "127.0.0.1:$port"

[[pool]]
name = "left"
[[device]]
path = "$folder/left"
pool = "left"

[[pool]]
name = "right"
[[device]]
path = "$folder/right"
pool = "right"

[[volume]]
name = "db"
size = "128 MiB"
replicas = 2
hosts = ["$HOST_NQN"]
END
sed 's/^/    /' "$folder/ashlar.toml"
export ASHLAR_API=$folder/state/api.sock
start

# Writes to the volume that the node has carried out since it started.
writes() {
    exec 3<> "/dev/tcp/127.0.0.1/$metrics"
    printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3
    awk '/^ashlar_volume_operations_total.*operation="write"/ { sum += $NF } END { print sum + 0 }' <&3
    exec 3>&-
}
# Every block of the volume that was acknowledged must hold what was acknowledged last.
check() { ashlar io verify --subsystem "$VOLUME" --state "$folder/db.state" --phase check; }

say "Data is written to the volume; every block is read back and checked"
ashlar io verify --subsystem "$VOLUME" --state "$folder/db.state"

say "The node is killed while a host writes. The host waits, connects again and goes on; nothing acknowledged is lost"
before=$(writes)
ashlar io verify --subsystem "$VOLUME" --state "$folder/db.state" --phase write --order random --size 8k \
    --time 5s --reconnect 60s > "$folder/writer" &
writer=$!
while [ "$(writes)" -lt $((before + 500)) ]; do
    kill -0 "$writer"
    sleep 0.1
done
crash
kill -0 "$writer"
start
wait "$writer"
writer=
cat "$folder/writer"
check

say "One copy is damaged behind the node's back: 1 MiB of the left device is overwritten with noise"
volume=$(told uid)
stop
ashlar device inspect "$folder/left" --volume "$volume" --block 0
block=$(command ashlar device inspect "$folder/left" --volume "$volume" --block 0 -o json | value lane device_block)
run dd if=/dev/urandom of="$folder/left" bs=4096 seek="$block" count=256 conv=notrunc status=none
start
echo "  Every read compares what it gets with a checksum that is stored elsewhere. What is wrong is read from the"
echo "  other copy, and the damaged block is written again:"
check
show
echo "  Reads take turns between the copies. Read a few times more, all 256 blocks are found and repaired:"
for _ in $(seq 50); do
    if [ "$(told repaired)" -ge 256 ]; then break; fi
    # 257 blocks, one after another: an odd number, so that each block's turn is at the other copy next time.
    ashlar io read --to /dev/null --subsystem "$VOLUME" --length 1028K --size 4k --depth 1
done
show
[ "$(told repaired)" = 256 ]
[ "$(told lost)" = 0 ]

say "A device is taken away (its file is moved). The volume is degraded, and is read and written all the same"
stop
run mv "$folder/right" "$folder/elsewhere"
start
until_told health VOLUME_HEALTH_DEGRADED
show
ashlar io verify --subsystem "$VOLUME" --state "$folder/db.state" --phase write --order random
check

say "The device is back. Its copy is old: it is brought into step before anything is read from it"
stop
run mv "$folder/elsewhere" "$folder/right"
start
show
until_told health VOLUME_HEALTH_HEALTHY
show
check

say "A device dies for good while the volume is used. A new one in its place gets all that the old one held"
run truncate --size 0 "$folder/right"
until_told health VOLUME_HEALTH_DEGRADED
ashlar io verify --subsystem "$VOLUME" --state "$folder/db.state" --phase write --order random
run rm "$folder/right"
ashlar device format --create 1g --label new "$folder/right"
until_told health VOLUME_HEALTH_HEALTHY
show
check

say "The node ends. Both devices are sound, to the last block"
stop
ashlar device check --data "$folder/left"
ashlar device check --data "$folder/right"
