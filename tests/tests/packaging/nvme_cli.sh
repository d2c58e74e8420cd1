#!/usr/bin/env bash
# Runs the commands of docs/how-to/nvme-cli.md on a Debian host that has no Ashlar software. The mount must then follow
# its volume to another node, and return after a boot without one node and a boot without the cluster.
#
# Usage: nvme_cli.sh DIRECTORY     as root, in new mount, network and PID namespaces
#
# DIRECTORY/debian holds the output of ops/deb/debian. The binaries are taken from $ASHLAR_BIN_DIR.
set -euo pipefail
repository=$(cd "$(dirname "$0")/../../.." && pwd)
work=$1
guide=$repository/docs/how-to/nvme-cli.md
PATH=$ASHLAR_BIN_DIR:$PATH:/usr/sbin:/sbin
source "$(dirname "$0")/machines.sh"

release=$(cut -d . -f 1 "$work/debian/etc/debian_version")
# The kernel of that release.
[ "$release" != 12 ] || host_kernel=6.1
export ASHLAR_API=$work/node2/api.sock
# The PID of each node's daemon, by the node's number.
node_pid=()
# The values of the guide's placeholders.
declare -A placeholders
written=0

show_state() {
    set +e
    TIMEOUT_S=60
    ashlar cluster check
    ashlar host connections
    on "$HOST" 'systemctl --no-pager list-jobs; nvme list-subsys; dmesg | grep -E "nvme|EXT4" | tail -n 40'
    tail -n 60 "$work"/*.log
}
trap '[ $? = 0 ] || show_state >&2' EXIT

# run COMMANDS     Runs commands on the host, all of which must succeed.
run() { on "$HOST" "set -e; $1" || fail "failed on the host: $1"; }

# await CONDITION     Polls inside the host, because each connection to it is slow under emulation.
await() { run "until $1; do sleep 1; done"; }

start_node() {
    ip address add "$SUBNET.$1/24" dev switch
    ashlard --config "$work/node$1.toml" &>> "$work/node$1.log" &
    node_pid[$1]=$!
}

# The address goes too, as when the machine is off.
stop_node() {
    kill "${node_pid[$1]}"
    wait "${node_pid[$1]}" || true
    ip address delete "$SUBNET.$1/24" dev switch
}

create_node() {
    ashlar device format --create 1g "$work/node$1.disk" > /dev/null
    cat > "$work/node$1.toml" << END
state.directory = "$work/node$1"
cores = { count = 1, pin = false }
buffers.blocks = 256
metrics.enabled = false
portal = [{ listen = "$SUBNET.$1:4420" }]
cluster = { name = "node$1", listen = "$SUBNET.$1:4421", slow_threshold_ms = 60000 }
pool = [{ name = "fast" }]
device = [{ path = "$work/node$1.disk", pool = "fast" }]
END
    start_node "$1"
    wait_until "node$1 has started" test -S "$work/node$1/api.sock"
}

# follow HEADING     Runs the code blocks in a section of the guide. The first line of each says where it runs.
follow() {
    local blocks block name
    mapfile -d '' blocks < <(sed -n "/^## $1\$/,/^## / { /^\`\`\`sh\$/,/^\`\`\`\$/ p }" "$guide" |
        sed '/^```sh$/ d; s/^```$/\x00/')
    [[ ${blocks[0]-} == '# On '* ]] || fail "the guide has no commands under: $1"
    for block in "${blocks[@]}"; do
        for name in "${!placeholders[@]}"; do
            block=${block//$name/${placeholders[$name]}}
        done
        printf '%s' "$block"
        case $block in
        *'# On the host'*) run "$block" ;;
        *'# On a node'*)
            bash -ec "$block" | tee "$work/printed"
            placeholders[HOST_KEY]=$(awk '$2 ~ /^DHHC-1:/ { print $2 }' "$work/printed")
            placeholders[TLS_KEY]=$(awk '$2 ~ /^NVMeTLSkey-1:/ { print $2 }' "$work/printed")
            ;;
        esac
    done
}

# field VOLUME NAME
field() { ashlar volume show "$1" --output json | jq --exit-status --raw-output ".volumes[0].$2"; }

# await_controller NQN NODE     The host must get a live controller on a node, with the guide's options.
await_controller() {
    local find="controller=\$(grep -l 'traddr=$SUBNET.$2,' /dev/null \$(grep -lxF $1 /sys/class/nvme/*/subsysnqn |
        sed s/subsysnqn/address/)) && cd \${controller%/*} && [ \$(< state) = live ]"
    run "until $find; do sleep 1; done 2> /dev/null
        options=\$(cat kato reconnect_delay ctrl_loss_tmo | xargs)
        [ \"\$options\" = '1 1 off' ] || { echo \"the options are \$options\"; exit 1; }"
}

await_path() { await_controller "${placeholders[SUBSYSTEM_NQN]}" "$1"; }

# Repeated runs of the service must neither add nor lose a discovery controller.
await_discovery() {
    local node
    for node in 1 2 3; do
        await_controller nqn.2014-08.org.nvmexpress.discovery $node
    done
    run 'systemctl start nvmf-autoconnect.service; [ $(grep -lx discovery /sys/class/nvme/*/cntrltype | wc -l) = 3 ]'
}

# Checks the earlier writes, bypassing the page cache, and adds one.
check_data() {
    await 'mountpoint --quiet /data'
    run "touch /data/log
        [ \"\$(dd if=/data/log iflag=direct bs=4k status=none | xargs)\" = '$(seq $written | xargs)' ]
        echo $((written + 1)) >> /data/log
        sync -f /data"
    written=$((written + 1))
}

is_reachable() { on "$HOST" true; }

has_three_pools() { [ "$(ashlar node list --output json | jq '[.nodes[].pools[]?] | length')" = 3 ]; }

set_up() {
    local node token
    create_network
    create_root "$HOST"
    placeholders[HOST_NQN]=$(< "$work/$HOST/etc/nvme/hostnqn")
    start_host
    for node in 1 2 3; do
        create_node $node
    done
    wait_until "the cluster exists" ashlar cluster init
    for node in 1 3; do
        token=$(ashlar cluster token)
        ashlar cluster join "$token" --api "$work/node$node/api.sock"
    done
    # Only the test may move replicas.
    ashlar rebalance pause
    wait_until "all nodes have pools" has_three_pools
    ashlar node cordon node1
    ashlar volume create db --size 64M --replicas 2
    ashlar volume wait db
    ashlar node uncordon node1
    placeholders[VOLUME_ID]=$(field db uid)
    placeholders[SUBSYSTEM_NQN]=$(field db subsystem_nqn)
    wait_until "the host has booted" has_booted "$HOST"
}

volume_is_mounted() {
    follow 'Grant access'
    follow 'Reconnect at boot and follow moves'
    follow 'Mount the volume'
    follow 'Disconnect at shutdown'
    await_path 2
    await_path 3
    await_discovery
    check_data
}

# Without the timer, only the event can connect the path.
granted_volume_appears() {
    run 'systemctl stop nvmf-autoconnect.timer nvmf-autoconnect.service'
    ashlar volume create other --size 16M --replicas 1 --pin node2 --host "${placeholders[HOST_NQN]}"
    await_controller "$(field other subsystem_nqn)" 2
    ashlar volume delete other --yes --force --purge
    run 'systemctl start nvmf-autoconnect.timer'
}

# count_connections FILTER
count_connections() {
    ashlar host connections --output json | jq "[.connections[]? | select($1)] | length"
}

has_two_secure_paths() { [ "$(count_connections '.authenticated and .encrypted')" = 2 ]; }

keys_are_used() {
    follow 'Use keys'
    wait_until "both paths are secure" has_two_secure_paths
    await_discovery
    check_data
}

has_drained() { [[ $(ashlar operation list) != *drain-* ]]; }

mount_follows_a_move() {
    # On Debian 12, events have stopped since the log listed a third path.
    [ "$release" = 12 ] || run 'systemctl stop nvmf-autoconnect.timer nvmf-autoconnect.service'
    ashlar node drain node3 --no-wait
    await_path 1
    wait_until "node3 is drained" has_drained
    wait_until "node1 is the primary" ashlar volume move db node1
    check_data
    ashlar volume wait db
}

mount_returns_without_a_node() {
    power_off_host
    stop_node 1
    power_on_host
    wait_until "the host has booted" is_reachable
    check_data
    start_node 1
    await_path 1
    await_discovery
    ashlar volume wait db
}

mount_returns_after_the_cluster() {
    local node
    power_off_host
    for node in 1 2 3; do
        stop_node $node
    done
    power_on_host
    wait_until "the host has booted" is_reachable
    await 'systemctl --quiet is-active multi-user.target'
    run 'if mountpoint --quiet /data || touch /data/file; then exit 1; fi'
    for node in 1 2 3; do
        start_node $node
    done
    check_data
    await_path 1
    await_path 2
    await_discovery
    power_off_host
    ! grep -E 'I/O error|EXT4-fs error|recovering journal' "$work/$HOST.log" || fail "a shutdown was not clean"
}

steps=(set_up volume_is_mounted granted_volume_appears)
# The kernel of Debian 12 has neither authentication nor TLS.
[ "$release" = 12 ] || steps+=(keys_are_used)
for step in "${steps[@]}" mount_follows_a_move mount_returns_without_a_node mount_returns_after_the_cluster; do
    log "== $step"
    "$step"
done
log passed
