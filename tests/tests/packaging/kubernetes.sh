#!/usr/bin/env bash
# Installs the released chart and image on a three-node Kubernetes cluster, and checks that a volume survives a rolling
# update, the loss of Secrets, a CA rotation, a reinstallation and the loss of state directories.
#
# Usage: kubernetes.sh DIRECTORY     as root, in new mount, network, PID and UTS namespaces
#
# DIRECTORY holds the output of release.sh. The CSI sidecars are replaced by a stub, so the test calls the controller
# plugin itself and accesses the volume with `ashlar io`.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
repository=$(cd "$here/../../.." && pwd)
release=$1
work=$(mktemp -d "$release/cluster.XXXX")

# Generous, to tolerate a loaded machine.
TIMEOUT_S=600
NODES=(node-1 node-2 node-3)
HOST_NQN=nqn.2026-01.io.ashlar:test
pause_image=localhost/stub:test

tools=$("$repository/ops/scripts/kubernetes-tools")
PATH=$tools/bin:$("$repository/ops/scripts/helm-tools")/bin:$ASHLAR_BIN_DIR:$PATH:/usr/sbin:/sbin
export KUBECONFIG=$work/kubeconfig HOME=$work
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
    helm "$1" ashlar "$release"/dist/ashlar-*.tgz --namespace ashlar --create-namespace --values "$work/values.yaml" \
        --timeout "${TIMEOUT_S}s" "${@:2}" > /dev/null
}

uninstall() {
    helm uninstall ashlar --namespace ashlar > /dev/null
    wait_until "all pods are gone" has_no_pods
}

# Registers a node that has no kubelet, so its pods never start. add_absent_node NAME LABEL TAINTS
add_absent_node() {
    kubectl create --filename - > /dev/null <<< \
        "{ apiVersion: v1, kind: Node, metadata: { name: $1, labels: { $2 } }, spec: { taints: $3 } }"
    kubectl taint node "$1" node.kubernetes.io/not-ready- > /dev/null
}

# Copies the credential in a Secret to $work/NAME.json. fetch_credential NAME KEY
fetch_credential() {
    local data
    data=$(k get secret "$1" --output "jsonpath={.data.$2\\.json}") && base64 --decode <<< "$data" > "$work/$1.json"
}

# Calls the controller plugin in its pod, as a sidecar would. csi METHOD REQUEST
csi() {
    local socket protoc=(protoc --proto_path "$work" csi.proto)
    # protoc does not come with the well-known types, and these calls do not use them.
    grep -v 'google.protobuf' "$repository/services/csi/proto/csi.proto" > "$work/csi.proto"
    socket=$(echo "$work"/node-*/var/lib/kubelet/pods/*/volumes/kubernetes.io~empty-dir/socket)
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

# verify write|check
verify() {
    wait_until "the admin Secret exists" fetch_credential ashlar-admin admin
    ashlar volume wait db --api "$work/ashlar-admin.json" --timeout "${TIMEOUT_S}s" > /dev/null
    ashlar io verify --volume db --api "$work/ashlar-admin.json" --host-nqn "$HOST_NQN" --length 32m \
        --state "$work/written" --phase "$1" > /dev/null
}

check_cluster() {
    local node
    for node in "${NODES[@]}"; do
        expect "cluster of $node" "$cluster" "$(cluster_id "$node")"
    done
    wait_until "the cluster is healthy" api node-1 cluster check
    expect "voters" 3 "$(api node-1 cluster status | grep -cE ' node-[123] .* (leader|voter) ')"
}

set_up() {
    local number=0 node sidecar
    isolate
    import_images "$release/stub.tar" "$release"/dist/ashlar-image_*.tar
    start_control_plane
    for node in "${NODES[@]}"; do
        start_node "$node" $((++number))
        truncate --size 2G "$work/$node/var/lib/ashlar/disk"
    done
    for node in "${NODES[@]}"; do
        admit_node "$node"
    done
    add_absent_node control-plane 'plugin: here' '[{ key: node-role.kubernetes.io/control-plane, effect: NoSchedule }]'
    cat > "$work/values.yaml" << END
image: localhost/ashlar:test
storage: { devices: [/var/lib/ashlar/disk], cores: 1, resources: { requests: { cpu: 500m } } }
controller: { replicas: 1 }
# The node plugin would load a module into this machine's kernel, so only a tainted node is eligible for it.
node: { nodeSelector: { plugin: here } }
sidecars:
$(for sidecar in provisioner attacher resizer registrar livenessProbe; do echo "  $sidecar: $pause_image"; done)
END
}

silent_node_prevents_the_bootstrap() {
    add_absent_node silent "ashlar.io/storage: 'true'" '[]'
    kubectl label node node-1 ashlar.io/storage=true > /dev/null
    chart install
    wait_until "node-1 waits for the silent node" has_status node-1 'no new one is created yet: silent;'
    is_unjoined node-1 || fail "node-1 created a cluster"
    kubectl label node node-1 ashlar.io/storage- > /dev/null
    kubectl delete node silent > /dev/null
    uninstall
    k delete configmap ashlar-cluster > /dev/null
}

install_forms_a_cluster() {
    kubectl label nodes "${NODES[@]}" ashlar.io/storage=true > /dev/null
    chart install --wait
    wait_for_storage_pods
    cluster=$(cluster_id node-1)
    check_cluster
    create_volume db > /dev/null
    api node-1 volume grant db "$HOST_NQN" > /dev/null
    verify write
}

upgrade_without_devices_is_refused() {
    local output
    output=$(chart upgrade --set-json 'storage.devices=[]' 2>&1) && fail "an upgrade without devices succeeded"
    [[ $output == *"would stop all storage nodes"* ]] || fail "an upgrade without devices failed with: $output"
}

# The kubelet records the output of a failed probe in an event.
has_failed_readiness_probe() {
    [[ $(k get events --field-selector reason=Unhealthy --output 'jsonpath={.items[*].message}') == *"$1"* ]]
}

rolling_update_waits_for_replicas() {
    local old_pods
    old_pods=$(storage_pods --output name)
    # This rebuild would take hours.
    api node-1 volume set db --resync-limit 4K > /dev/null
    api node-1 volume set db --replicas 3 > /dev/null
    chart upgrade --set storage.cores=2
    wait_until "the resync fails a new pod's readiness probe" has_failed_readiness_probe VolumeResyncing
    expect "ready pods" 2 "$(ready_pods)"
    expect "remaining old pods" 2 "$(storage_pods --output name | grep -cxF "$old_pods")"
    api node-1 volume set db --resync-limit 0 > /dev/null
    wait_for_storage_pods
    expect "remaining old pods" 0 "$(storage_pods --output name | grep -cxF "$old_pods")"
    check_cluster
    verify check
}

lost_secrets_are_replaced() {
    k delete configmap/ashlar-cluster secret/ashlar-{admin,csi-controller,csi-node} > /dev/null
    wait_until "the controller's Secret exists" fetch_credential ashlar-csi-controller csi
    wait_until "its credential works" ashlar volume list --api "$work/ashlar-csi-controller.json"
    check_cluster
    verify check
}

ca_of() { grep -o '"ca_certificate":"[^"]*"' "$work/$1.json"; }

# trusts_only_the_current_ca SECRET KEY     Refreshing a copy of such a credential file leaves its CA unchanged.
trusts_only_the_current_ca() {
    fetch_credential "$1" "$2" && cp "$work/$1.json" "$work/refreshed.json" &&
        api node-1 credential refresh "$work/refreshed.json" &&
        [ "$(tr -d ' \n' < "$work/$1.json")" = "$(tr -d ' \n' < "$work/refreshed.json")" ]
}

secrets_follow_a_ca_rotation() {
    local before
    fetch_credential ashlar-csi-controller csi
    before=$(ca_of ashlar-csi-controller)
    api node-1 cluster rotate-ca > /dev/null
    wait_until "the admin Secret is refreshed" trusts_only_the_current_ca ashlar-admin admin
    wait_until "the controller's Secret is refreshed" trusts_only_the_current_ca ashlar-csi-controller csi
    [ "$(ca_of ashlar-csi-controller)" != "$before" ] || fail "the controller's Secret still has the retired CA"
    wait_until "the controller plugin works" create_volume after-rotation
    check_cluster
    verify check
}

reinstall_keeps_the_data() {
    uninstall
    chart install --wait
    wait_for_storage_pods
    check_cluster
    verify check
    wait_until "the controller plugin works" create_volume after-reinstall
}

node_without_state_rejoins_and_spares_a_used_device() {
    local state=$work/node-3/var/lib/ashlar sum
    uninstall
    k delete configmap/ashlar-cluster secret/ashlar-{admin,csi-controller,csi-node} > /dev/null
    find "$state" -mindepth 1 ! -name disk -delete
    mkfs.ext4 -q "$state/used" 1G > /dev/null
    sum=$(cksum < "$state/used")
    kubectl label nodes node-1 node-2 ashlar.io/storage- > /dev/null
    chart install --set 'storage.nodeDevices.node-3={/var/lib/ashlar/disk,/var/lib/ashlar/used}'
    wait_until "node-3 waits for a member" has_status node-3 'has Ashlar devices but no cluster'
    is_unjoined node-3 || fail "node-3 created a cluster"

    kubectl label nodes node-1 node-2 ashlar.io/storage=true > /dev/null
    wait_until "node-3 refuses the used device" has_status node-3 'adding device /var/lib/ashlar/used: .*ext'
    expect "checksum of the used device" "$sum" "$(cksum < "$state/used")"
    truncate --size 1G "$state/blank"
    mv "$state/blank" "$state/used"
    wait_for_storage_pods
    check_cluster
    verify check
}

cluster_without_any_state_is_recovered() {
    uninstall
    find "$work"/node-*/var/lib/ashlar -mindepth 1 ! -name disk ! -name used -delete
    chart install --set 'storage.nodeDevices.node-3={/var/lib/ashlar/disk,/var/lib/ashlar/used}'
    wait_until "node-1 waits for a member" has_status node-1 'a running member is required'
    k exec "$(pod_on node-1)" --container ashlard -- ashlar cluster recover > /dev/null
    wait_for_storage_pods
    check_cluster
    verify check
}

for step in set_up silent_node_prevents_the_bootstrap install_forms_a_cluster upgrade_without_devices_is_refused \
    rolling_update_waits_for_replicas lost_secrets_are_replaced secrets_follow_a_ca_rotation \
    reinstall_keeps_the_data node_without_state_rejoins_and_spares_a_used_device \
    cluster_without_any_state_is_recovered; do
    log "$step"
    "$step"
done
log passed
