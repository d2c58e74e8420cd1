#!/usr/bin/env bash
# Recovers the volumes of claims from their backups, and applies the manifests that the recovery writes. Kubernetes must
# bind each claim to its volume, and the controller plugin must accept what Kubernetes has stored.
#
# Usage: kubernetes_claims.sh DIRECTORY     as root, in new mount, network and PID namespaces
#
# There are no Kubernetes nodes, so Ashlar runs outside of pods.
set -euo pipefail
source "$(dirname "$0")/kubernetes_lib.sh"

# Without quotes, YAML would take most of these names for numbers or booleans.
NAMESPACE=2027
declare -A CAPABILITIES=(
    [data]="mount { fs_type: 'ext4' } access_mode { mode: SINGLE_NODE_MULTI_WRITER }"
    [no]="mount {} access_mode { mode: SINGLE_NODE_SINGLE_WRITER }"
    [1e3]="block {} access_mode { mode: MULTI_NODE_MULTI_WRITER }"
)
declare -A MODES=([data]='Filesystem ReadWriteOnce' [no]='Filesystem ReadWriteOncePod' [1e3]='Block ReadWriteMany')
declare -A volume_ids

# Starts a cluster of one node with the backup target, and its controller plugin. start_storage NAME
start_storage() {
    controller_directory=$work/$1
    export ASHLAR_API=$work/$1/api.sock
    ashlar device format --create 2G --sparse "$work/$1.disk" > /dev/null
    cat > "$work/$1.toml" << END
state = { directory = "$work/$1" }
cores = { count = 1, pin = false, spin_us = 0 }
cluster = { name = "$1", listen = "127.0.0.1:4421" }
portal = [{ listen = "127.0.0.1:4420" }]
pool = [{ name = "pool" }]
device = [{ path = "$work/$1.disk", pool = "pool" }]
END
    ashlard --config "$work/$1.toml" &> "$work/$1.log" &
    storage_pid=$!
    wait_until "the cluster is created" ashlar cluster init
    wait_until "the pool has capacity" has_capacity
    ashlar backup target add offsite "$work/target" > /dev/null
    ashlar-csi --endpoint "unix://$controller_directory/csi.sock" &> "$work/$1-csi.log" &
    wait_until "the controller plugin listens" test -S "$controller_directory/csi.sock"
}

has_capacity() { [[ $(ashlar pool list) == *GiB* ]]; }

old_cluster_backs_up_claims() {
    local claim
    ip link set lo up
    mkdir "$work/target"
    start_storage old
    for claim in "${!CAPABILITIES[@]}"; do
        volume_ids[$claim]=$(csi CreateVolume "name: 'pvc-$claim' capacity_range { required_bytes: 8388608 }
            parameters { key: 'replicas' value: '1' }
            parameters { key: 'csi.storage.k8s.io/pvc/name' value: '$claim' }
            parameters { key: 'csi.storage.k8s.io/pvc/namespace' value: '$NAMESPACE' }
            volume_capabilities { ${CAPABILITIES[$claim]} }" | grep volume_id | cut -d '"' -f 2)
        ashlar backup create "pvc-$claim@first" > /dev/null
    done
    kill "$storage_pid"
    wait "$storage_pid"
}

new_cluster_recovers_them() {
    start_storage new
    ashlar backup recover --yes --old-cluster-gone --claims "$work/classless.yaml" > /dev/null
    ashlar backup recover --claims "$work/with-class.yaml" --storage-class ashlar > /dev/null
}

# A default class must neither be added to a claim that has none, nor delay the binding until there is a pod.
set_up_kubernetes() {
    start_control_plane
    kubectl create namespace "$NAMESPACE" > /dev/null
    kubectl create --filename - > /dev/null << END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: ashlar, annotations: { storageclass.kubernetes.io/is-default-class: "true" } }
provisioner: csi.ashlar.io
volumeBindingMode: WaitForFirstConsumer
END
}

# check_claims MANIFESTS
check_claims() {
    local claim name handle
    kubectl apply --filename "$1" > /dev/null
    for claim in "${!CAPABILITIES[@]}"; do
        kubectl wait --namespace "$NAMESPACE" --for 'jsonpath={.status.phase}=Bound' --timeout "${TIMEOUT_S}s" \
            "pvc/$claim" > /dev/null
        name=$(kubectl get --namespace "$NAMESPACE" "pvc/$claim" --output 'jsonpath={.spec.volumeName}')
        expect "modes of $claim" "${MODES[$claim]}" \
            "$(kubectl get "pv/$name" --output 'jsonpath={.spec.volumeMode} {.spec.accessModes[*]}')"
        handle=$(kubectl get "pv/$name" --output 'jsonpath={.spec.csi.volumeHandle}')
        expect "volume handle of $claim" "${volume_ids[$claim]}" "$handle"
        [[ $(csi ValidateVolumeCapabilities "volume_id: '$handle'
            volume_capabilities { ${CAPABILITIES[$claim]} }") == confirmed* ]] || fail "the plugin refuses $claim"
    done
    kubectl delete --filename "$1" > /dev/null
}

claims_bind_without_a_class() { check_claims "$work/classless.yaml"; }
claims_bind_with_a_class() { check_claims "$work/with-class.yaml"; }

run_steps old_cluster_backs_up_claims new_cluster_recovers_them set_up_kubernetes claims_bind_without_a_class \
    claims_bind_with_a_class
