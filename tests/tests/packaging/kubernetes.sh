#!/usr/bin/env bash
# Installs the released chart and image on a three-node Kubernetes cluster, and checks that a volume survives drains,
# a rolling update, a CA rotation, a reinstallation, the loss of Secrets and of state directories, and a new network.
#
# Usage: kubernetes.sh DIRECTORY     as root, in new mount, network, PID and UTS namespaces
#
# DIRECTORY holds the output of release.sh. The CSI sidecars are replaced by a stub, so the test calls the controller
# plugin itself and accesses the volume with `ashlar io`.
set -euo pipefail
source "$(dirname "$0")/kubernetes_lib.sh"

HOST_NQN=nqn.2026-01.io.ashlar:test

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
    # Some nodes have no kubelet, and must not be tainted as unreachable.
    start_cluster --controllers '*,-node-lifecycle-controller'
    sed -i 's/^storage: {/& project: shop,/' "$work/values.yaml"
    echo 'console: { enabled: true }' >> "$work/values.yaml"
    add_absent_node control-plane 'plugin: here' '[{ key: node-role.kubernetes.io/control-plane, effect: NoSchedule }]'
}

silent_node_prevents_the_bootstrap() {
    add_absent_node silent "$STORAGE_LABEL: 'true'" '[]'
    kubectl label node node-1 "$STORAGE_LABEL=true" > /dev/null
    chart install
    wait_until "node-1 waits for the silent node" has_status node-1 'no new one is created yet: silent;'
    is_unjoined node-1 || fail "node-1 created a cluster"
    kubectl label node node-1 "$STORAGE_LABEL-" > /dev/null
    kubectl delete node silent > /dev/null
    uninstall
    k delete configmap ashlar-cluster > /dev/null
}

install_forms_a_cluster() {
    kubectl label nodes "${NODES[@]}" "$STORAGE_LABEL=true" > /dev/null
    chart install --wait
    wait_for_storage_pods
    cluster=$(cluster_id node-1)
    check_cluster
    create_volume db > /dev/null
    api node-1 volume grant shop/db "$HOST_NQN" > /dev/null
    verify write
}

has_guards() {
    [ "$(k get poddisruptionbudgets --output 'jsonpath={.items[*].status.currentHealthy}')" = '1 1 1' ] &&
        api node-1 cluster check
}

# Creates $work/NODE.drained when the drain has succeeded.
start_drain() {
    rm -f "$work/$1.drained"
    kubectl drain "$1" --ignore-daemonsets --delete-emptydir-data &> "$work/$1-drain.log" && touch "$work/$1.drained" &
}

# expect_blocked_drain NODE PATTERN
expect_blocked_drain() {
    wait_until "$1 shows why its drain waits" has_event "$1" AshlarDrainBlocked "$2"
    wait_until "an eviction from $1 is refused" grep 'disruption budget' "$work/$1-drain.log"
    [ ! -e "$work/$1.drained" ] || fail "$1 was drained"
}

finish_drain() {
    wait_until "$1 is drained" test -e "$work/$1.drained"
    [ "$(primary)" != "$1" ] || fail "$1 is still the primary"
    verify check
    kubectl uncordon "$1" > /dev/null
}

unsafe_drain_waits() {
    local last other
    wait_until "all nodes are guarded" has_guards
    last=$(primary)
    other=$(api node-1 replica list db | grep -o 'node-[123]' | grep -vx "$last")
    crash_storage_node "$other"
    api "$last" io verify --volume db --host-nqn "$HOST_NQN" --offset 32m --length 4m > /dev/null
    start_drain "$last"
    expect_blocked_drain "$last" "quorum.*in-sync replica of volume shop/db; node $other is down"
    resume_storage_node "$other"
    finish_drain "$last"
}

concurrent_drains_take_turns() {
    local first=node-1 second=node-2
    wait_until "all nodes are guarded" has_guards
    start_drain node-1
    start_drain node-2
    wait_until "one node is drained" compgen -G "$work/node-[12].drained"
    [ -e "$work/node-1.drained" ] || first=node-2 second=node-1
    expect_blocked_drain "$second" "node $first is in maintenance"
    finish_drain "$first"
    finish_drain "$second"
    wait_until "all nodes are guarded again" has_guards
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

console_lists_the_volume() {
    local link
    link=$(ashlar console login https://localhost:4480 --api "$work/ashlar-admin.json" | grep -o 'https://.*token=.*')
    [[ $("$here/console_login" "$link") == *db\</a\>* ]]
}

console_accepts_the_admin_credential() {
    local forwarder
    wait_until "the console is ready" k rollout status deployment/ashlar-console --timeout 5s
    kubectl --namespace ashlar port-forward service/ashlar-console 4480:443 &> "$work/port-forward.log" &
    forwarder=$!
    wait_until "the console lists the volume" console_lists_the_volume
    kill "$forwarder"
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
    kubectl label nodes node-1 node-2 "$STORAGE_LABEL-" > /dev/null
    chart install --set 'storage.nodeDevices.node-3={/var/lib/ashlar/disk,/var/lib/ashlar/used}'
    wait_until "node-3 waits for a member" has_status node-3 'has Ashlar devices but no cluster'
    is_unjoined node-3 || fail "node-3 created a cluster"

    kubectl label nodes node-1 node-2 "$STORAGE_LABEL=true" > /dev/null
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
    wait_until "node-1 waits for a member" has_status node-1 'a running node of the cluster is required'
    k exec "$(pod_on node-1)" --container ashlard -- ashlar cluster recover > /dev/null
    wait_for_storage_pods
    check_cluster
    verify check
}

nodes_move_to_a_storage_network() {
    local node
    for node in "${NODES[@]}"; do
        on_node "$node" ip address add "10.96.200.${node#node-}/16" dev cni0
    done
    chart upgrade --reuse-values --set storage.network=10.96.200.0/24
    wait_for_storage_pods
    check_cluster
    expect "members on the storage network" 3 "$(api node-1 cluster status | grep -c '10\.96\.200\..:4421')"
    wait_until "the controller plugin works" create_volume on-storage-network
    verify check
}

run_steps set_up silent_node_prevents_the_bootstrap install_forms_a_cluster console_accepts_the_admin_credential \
    unsafe_drain_waits concurrent_drains_take_turns upgrade_without_devices_is_refused \
    rolling_update_waits_for_replicas lost_secrets_are_replaced secrets_follow_a_ca_rotation reinstall_keeps_the_data \
    node_without_state_rejoins_and_spares_a_used_device cluster_without_any_state_is_recovered \
    nodes_move_to_a_storage_network
