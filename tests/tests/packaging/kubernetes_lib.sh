# Functions for the tests that install the chart. Their argument is the directory with the output of release.sh.

here=$(cd "$(dirname "$0")" && pwd)
repository=$(cd "$here/../../.." && pwd)
release=$1
work=$(mktemp -d "$release/cluster.XXXX")

# Generous, to tolerate a loaded machine.
TIMEOUT_S=600
NODES=(node-1 node-2 node-3)
STORAGE_LABEL=node-restriction.kubernetes.io/ashlar-storage
pause_image=localhost/stub:test

tools=$("$repository/ops/scripts/kubernetes-tools")
PATH=$tools/bin:$("$repository/ops/scripts/helm-tools")/bin:$ASHLAR_BIN_DIR:$PATH:/usr/sbin:/sbin
export ASHLAR_CACHE=${tools%/*} KUBECONFIG=$work/kubeconfig HOME=$work
source "$here/kubernetes_cluster.sh"

log() { printf '%4d s: %s\n' "$SECONDS" "$*"; }
fail() { printf 'kubernetes: %s\n' "$*" >&2; exit 1; }

# wait_until DESCRIPTION COMMAND...
wait_until() {
    local deadline=$((SECONDS + TIMEOUT_S)) output
    until output=$("${@:2}" 2>&1); do
        [ "$SECONDS" -lt "$deadline" ] || fail "timed out waiting until $1: $output"
        sleep 1
    done
}

# expect DESCRIPTION EXPECTED ACTUAL
expect() { [ "$2" = "$3" ] || fail "$1: expected '$2', got '$3'"; }

show_logs() {
    tail -n 10 "$work"/*.log
    k get pods --output wide
    k get events --field-selector type=Warning
    k logs --selector app.kubernetes.io/name=ashlar --all-containers --prefix --tail 30 --ignore-errors
}
trap '[ $? = 0 ] || show_logs >&2' EXIT

k() { kubectl --namespace ashlar --request-timeout 60s "$@"; }
storage_pods() { k get pods --selector app.kubernetes.io/component=storage-node "$@"; }
pod_on() { storage_pods --field-selector "spec.nodeName=$1" --output name; }
# api NODE ARGUMENTS...     Runs the CLI on a node's API socket.
api() { on_node "$1" ashlar "${@:2}"; }
has_status() { k exec "$(pod_on "$1")" --container bootstrap -- grep -- "$2" /run/ashlar/status; }
ready_pods() { k get daemonset ashlar-storage --output 'jsonpath={.status.numberReady}'; }
cluster_id() { api "$1" cluster status | awk 'NR == 1 { print $2 }'; }
is_unjoined() { [[ $(api "$1" cluster status 2>&1) == *"not in a cluster"* ]]; }
wait_for_storage_pods() { wait_until "storage pods are ready" k rollout status daemonset/ashlar-storage --timeout 5s; }
has_no_pods() { [ -z "$(k get pods --output name)" ]; }

# chart install|upgrade OPTIONS...
chart() {
    helm "$1" ashlar "${chart_path:-$(echo "$release"/dist/ashlar-*.tgz)}" --namespace ashlar --create-namespace \
        --values "$work/values.yaml" --timeout "${TIMEOUT_S}s" "${@:2}" > /dev/null
}

# Calls the controller plugin in its pod, or in $controller_directory, as a sidecar would. csi METHOD REQUEST
csi() {
    local socket protoc=(protoc --proto_path "$work" csi.proto)
    # protoc does not come with the well-known types, and these calls do not use them.
    grep -v 'google.protobuf' "$repository/services/clients/csi/proto/csi.proto" > "$work/csi.proto"
    socket=$(echo "$work"/node-*/var/lib/kubelet/pods/*/volumes/kubernetes.io~empty-dir/socket)
    socket=${controller_directory:-$socket}
    "${protoc[@]}" --encode "csi.v1.$1Request" <<< "$2" > "$work/request"
    # A gRPC message has a flag byte and a 32-bit length. The requests are shorter than 256 bytes.
    { printf "\\0\\0\\0\\0\\x$(printf %02x "$(stat -c %s "$work/request")")"; cat "$work/request"; } |
        env --chdir "$socket" curl --silent --show-error --http2-prior-knowledge --unix-socket csi.sock \
            --header content-type:application/grpc --data-binary @- "http://localhost/csi.v1.Controller/$1" |
        tail -c +6 | "${protoc[@]}" --decode "csi.v1.$1Response"
}

create_volume() {
    csi CreateVolume "name: '$1' capacity_range { required_bytes: 67108864 } parameters { key: 'replicas' value: '2' }
        volume_capabilities { block {} access_mode { mode: SINGLE_NODE_WRITER } }" | grep volume_id
}

# start_cluster CONTROLLER-MANAGER-OPTIONS...
start_cluster() {
    local number=0 node sidecar
    isolate
    import_images "$release/stub.tar" "$release"/dist/ashlar-image_*.tar
    start_control_plane "$@"
    for node in "${NODES[@]}"; do
        start_node "$node" $((++number))
        truncate --size 2G "$work/$node/var/lib/ashlar/disk"
    done
    for node in "${NODES[@]}"; do
        admit_node "$node"
    done
    cat > "$work/values.yaml" << END
image: localhost/ashlar:test
storage: { devices: [/var/lib/ashlar/disk], cores: 1, resources: { requests: { cpu: 500m } } }
controller: { replicas: 1 }
# The node plugin would load a module into this machine's kernel, so these nodes are not eligible for it.
node: { nodeSelector: { plugin: here } }
sidecars:
$(for sidecar in provisioner attacher resizer registrar livenessProbe; do echo "  $sidecar: $pause_image"; done)
END
}

primary() { api node-1 volume show db | sed -n 's/^db: primary is //p'; }

# Kills ashlard on a node, and keeps it from starting again.
crash_storage_node() {
    k exec "$(pod_on "$1")" --container bootstrap -- touch /run/ashlar/pause
    # Not even SIGKILL reaches the first process of a container from within.
    kill -KILL "$(pgrep --ns "${node_pid[$1]}" --nslist net --exact ashlard)"
}

resume_storage_node() { k exec "$(pod_on "$1")" --container bootstrap -- rm /run/ashlar/pause; }

# has_event NODE REASON PATTERN
has_event() { kubectl describe node "$1" | grep -- " $2 .*$3"; }

run_steps() {
    local step
    for step; do
        log "$step"
        "$step"
    done
    log passed
}
