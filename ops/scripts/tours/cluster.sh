# The part of `make demo` with several nodes: the one that serves a volume is killed while a host writes.
# ops/scripts/demo runs it.

cluster=$folder/cluster
first=$(free_port 4420 1 2 30 31 32 60 61 62)

say "Three nodes form a cluster. Each is a process of its own, with its own device"
echo "  \$ ashlard dev --nodes 3"
ashlard dev --nodes 3 --directory "$cluster" --port "$first" > "$folder/ashlard.log" 2>&1 &
node=$!
eventually grep -q 'nodes run' "$folder/ashlard.log"
export ASHLAR_API=$cluster/node-1/state/api.sock
pools_are_known() { [ "$(command ashlar node list -o json | grep -c '"display_name": "main"')" = 3 ]; }
eventually pools_are_known
ashlar node list

say "A volume with copies on two of them, and a path to each"
ashlar volume create db --size 512m --copies 2 --host "$HOST_NQN"
until_told health VOLUME_HEALTH_HEALTHY
show

say "The node that serves it is killed while a host writes. The host goes on over its other path"
target=$(told target_node)
for other in node-1 node-2 node-3; do
    if [ "$other" != "$target" ]; then export ASHLAR_API=$cluster/$other/state/api.sock; fi
done
verify=(io verify --volume db --state "$folder/cluster.state")
printf '  $ ashlar %s\n' "${verify[*]} --phase write --order random --time 15s"
command ashlar "${verify[@]}" --phase write --order random --time 15s "${host[@]}" > "$folder/writer" 2>&1 &
writer=$!
eventually test -s "$folder/cluster.state"
sleep 2
kill -0 "$writer"
for process in /proc/[0-9]*; do
    if tr '\0' '\n' 2> /dev/null < "$process/cmdline" | grep -q "/${folder##*/}/cluster/$target/ashlard.toml$"; then
        kill -KILL "${process#/proc/}"
        echo "  ($target, which served it, is killed)"
    fi
done
has_moved() { serving=$(told target_node) && [ -n "$serving" ] && [ "$serving" != "$target" ]; }
eventually has_moved
echo "  ($serving serves it now)"

# The node that serves a volume knows how far its copies are.
export ASHLAR_API=$cluster/$serving/state/api.sock
until_told health VOLUME_HEALTH_DEGRADED
show
echo "  (after some seconds $target is started again, and gets what was written meanwhile)"
# Draws how far that is; succeeds when it is done.
is_whole() {
    local volume total bar percent
    volume=$(command ashlar volume show db -o json)
    total=$(value catch_up total_bytes <<< "$volume")
    if [ "${total:-0}" -gt 0 ]; then
        percent=$(($(value catch_up done_bytes <<< "$volume") * 100 / total))
        printf -v bar '%*s' $((percent / 4)) ''
        printf '    %s catches up [%-25s] %3d %%\n' "$target" "${bar// /#}" "$percent"
    fi
    [ "$(value volumes health <<< "$volume")" = VOLUME_HEALTH_HEALTHY ]
}
eventually is_whole | uniq
show

say "What the host saw of it: no error, and a pause. Every block holds what was acknowledged last"
wait "$writer"
writer=
sed 's/^/    /' "$folder/writer"
ashlar "${verify[@]}" --phase check

stop
