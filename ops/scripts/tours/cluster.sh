# Tour of ops/scripts/demo: a three-node cluster loses the primary of a volume while a host is writing. The
# volume is then overwritten and restored from a snapshot.

cluster=$directory/cluster
use_node() { export ASHLAR_API=$cluster/$1/state/api.sock; }

heading "Start a three-node cluster"
echo "  \$ ashlard dev --nodes 3 &"
: > "$directory/ashlard.log"
ashlard dev --nodes 3 --directory "$cluster" --device-size 2G --port "$(free_port 4420 1 2 30 31 32 60 61 62)" \
    >> "$directory/ashlard.log" 2>&1 &
daemon=$!
eventually grep -q ASHLAR_API "$directory/ashlard.log" | indent
use_node node-1
run ashlar node list

heading "Create a volume with two replicas, then write and verify every block over NVMe/TCP"
run ashlar volume create db --size 128M --replicas 2 --allow-any-host
run ashlar volume wait db
cd "$directory"
verify=(ashlar io verify --volume db --state cluster.state)
run "${verify[@]}"

primary=$(volume_field primary_node)
heading "Kill the primary, $primary, while a host is writing"
[ "$primary" != node-1 ] || use_node node-2
is_idle() { ashlar top --once -o json | grep -E '"writes_per_second": 0\.0,' > /dev/null; }
is_writing() { ashlar top --once -o json | grep -E '"writes_per_second": [1-9]' > /dev/null; }
# The rate covers the last seconds, so the writes of the previous step must have left it.
eventually is_idle | indent
load=("${verify[@]}" --phase write --order random --rate 200 --time 8s)
echo "  \$ ${load[*]} &"
"${load[@]}" > writer.log 2>&1 &
writer=$!
eventually is_writing | indent
run kill -KILL "$(< "$cluster/$primary/pid")"
run ashlar volume wait db --for degraded
run ashlar volume list

heading "The host fails over to its other path, with a pause but no I/O error"
wait "$writer" || { indent < writer.log; exit 1; }
writer=
indent < writer.log

heading "$primary restarts and resyncs the blocks that it missed"
run ashlar volume wait db
run ashlar events -n 6

heading "Check that every block holds its last acknowledged write"
run "${verify[@]}" --phase check

heading "Take a snapshot, then overwrite part of the volume by mistake"
run ashlar snapshot create db@before-mistake
run ashlar io write --volume db --from /dev/urandom --length 8M --yes
run ashlar snapshot show before-mistake
if run "${verify[@]}" --phase check; then
    echo "demo: the check did not detect the overwrite" >&2
    exit 1
fi

heading "Detach the volume, revert it to the snapshot, and check every block again"
run ashlar volume revoke db --all
run ashlar volume revert db@before-mistake --yes
run ashlar volume grant db --allow-any-host
run "${verify[@]}" --phase check

heading "Back up the volume to a directory. The second backup uploads only what has changed"
mkdir backups
run ashlar backup target add local "$PWD/backups"
run ashlar backup create db@full
run "${verify[@]}" --phase write --order random --rate 200 --time 1s
run ashlar backup create db@changes
run ashlar backup list

heading "Delete the volume, restore it from the backup, and compare its images"
run ashlar volume export db before.raw
run ashlar snapshot delete before-mistake --yes
run ashlar volume delete db --yes --force --purge
run ashlar backup restore db@changes db --allow-any-host
run ashlar volume wait db
run ashlar volume export db after.raw
run cmp before.raw after.raw
echo "    the images are identical"

cd "$OLDPWD"
stop_daemon
