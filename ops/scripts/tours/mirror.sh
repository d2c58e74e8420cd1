# Tour of ops/scripts/demo: a volume mirrored on one node survives a crash, corruption and device failures.

metrics=$(free_port 9420)
heading "Format two file-backed devices"
run ashlar device format --create 1g --label left "$directory/left"
run ashlar device format --create 1g --label right "$directory/right"

heading "Start a node that mirrors the volume db across both devices"
cat > "$directory/ashlard.toml" << END
[metrics]
listen = "127.0.0.1:$metrics"

[state]
directory = "$directory/state"

[[portal]]
listen = "127.0.0.1:$port"

[[pool]]
name = "left"
[[device]]
path = "$directory/left"
pool = "left"

[[pool]]
name = "right"
[[device]]
path = "$directory/right"
pool = "right"

[cluster]
listen = "127.0.0.1:$(free_port $((port + 1)))"
END
indent < "$directory/ashlard.toml"
export ASHLAR_API=$directory/state/api.sock
start_daemon
run ashlar cluster init
run ashlar volume create db --size 128M --failure-domain device --host "$HOST_NQN"
run ashlar volume wait db
VOLUME=$(volume_field subsystem_nqn)

# Prints the number of writes completed since the daemon started.
writes() {
    exec 3<> "/dev/tcp/127.0.0.1/$metrics"
    printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3
    awk '/^ashlar_volume_operations_total.*operation="write"/ { sum += $NF } END { print sum + 0 }' <&3
    exec 3>&-
}
# Verifies that every block holds its last acknowledged write.
check() { as_host io verify --subsystem "$VOLUME" --state "$directory/db.state" --phase check; }

heading "Write and verify every block"
as_host io verify --subsystem "$VOLUME" --state "$directory/db.state"

heading "Kill the node while a host is writing. The host reconnects and no acknowledged write is lost"
before=$(writes)
as_host io verify --subsystem "$VOLUME" --state "$directory/db.state" --phase write --order random --size 8k \
    --time 5s --reconnect 60s > "$directory/writer" &
writer=$!
while [ "$(writes)" -lt $((before + 500)) ]; do
    kill -0 "$writer"
    sleep 0.1
done
kill_daemon
kill -0 "$writer"
start_daemon
wait "$writer"
writer=
cat "$directory/writer"
check

heading "Corrupt one replica by overwriting 1 MiB of its device"
volume=$(volume_field uid)
stop_daemon
run ashlar device inspect "$directory/left" --volume "$volume" --block 0
block=$(ashlar device inspect "$directory/left" --volume "$volume" --block 0 -o json | json_value lane device_block)
run dd if=/dev/urandom of="$directory/left" bs=4096 seek="$block" count=256 conv=notrunc status=none
start_daemon
run ashlar volume wait db
echo "  Every read is checksummed. Corrupt blocks are repaired from the other replica:"
check
run ashlar volume show db
echo "  Reads alternate between replicas, so a few more passes repair all 256 blocks:"
for _ in $(seq 50); do
    if [ "$(volume_field repaired)" -ge 256 ]; then break; fi
    # An odd number of blocks (257) sends each block to the other replica on the next pass.
    as_host io read --to /dev/null --subsystem "$VOLUME" --length 1028K --size 4k --depth 1
done
run ashlar volume show db
[ "$(volume_field repaired)" = 256 ]
[ "$(volume_field lost)" = 0 ]

heading "Remove a device. The volume is degraded but remains available"
stop_daemon
run mv "$directory/right" "$directory/elsewhere"
start_daemon
run ashlar volume wait db --for degraded
run ashlar volume show db
as_host io verify --subsystem "$VOLUME" --state "$directory/db.state" --phase write --order random
check

heading "Reattach the device. Its stale replica is resynced before it serves reads"
stop_daemon
run mv "$directory/elsewhere" "$directory/right"
start_daemon
run ashlar volume show db
run ashlar volume wait db
run ashlar volume show db
check

heading "Destroy a device and replace it. The replica is rebuilt on the new device"
run truncate --size 0 "$directory/right"
run ashlar volume wait db --for degraded
as_host io verify --subsystem "$VOLUME" --state "$directory/db.state" --phase write --order random
run rm "$directory/right"
run ashlar device format --create 1g --label new "$directory/right"
run ashlar volume wait db
run ashlar volume show db
check

heading "Stop the node and check both devices offline"
stop_daemon
run ashlar device check --data "$directory/left"
run ashlar device check --data "$directory/right"
