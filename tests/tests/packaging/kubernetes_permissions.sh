#!/usr/bin/env bash
# Checks what Kubernetes allows a kubelet and the chart's service accounts, and which upgrades and uninstalls the chart
# refuses. No pod runs.
#
# Usage: kubernetes_permissions.sh DIRECTORY     as root, in new mount, network and PID namespaces
set -euo pipefail
source "$(dirname "$0")/kubernetes_lib.sh"

chart_path=$repository/ops/helm/ashlar

# Only for `wait_until`, because the API server loads policies and attachments asynchronously.
is_refused() {
    local output
    output=$("${@:2}" 2>&1) && { echo "it succeeded: $output"; return 1; }
    [[ $output == *"$1"* ]] || { echo "$output"; return 1; }
}

# expect_refusal MESSAGE COMMAND...
expect_refusal() { is_refused "$@" || fail "expected '$1' from: ${*:2}"; }

# as ACCOUNT ARGUMENTS...
as() { k --as "system:serviceaccount:ashlar:$1" "${@:2}"; }
as_worker() { k --as system:node:worker --as-group system:nodes "$@"; }
# create_as ACCOUNT MANIFEST     Nothing is stored.
create_as() { as "$1" create --dry-run=server --filename - <<< "$2" > /dev/null; }
has_storage_pod() { [ -n "$(pod_on "$1")" ]; }

set_up() {
    local node
    start_control_plane --controllers daemonset,serviceaccount,garbagecollector
    for node in node-1 node-2 worker; do
        kubectl create --filename - > /dev/null <<< "{ apiVersion: v1, kind: Node, metadata: { name: $node },
            status: { capacity: { cpu: 8, memory: 8Gi, pods: 110 } } }"
    done
    kubectl label nodes node-1 node-2 "$STORAGE_LABEL=true" > /dev/null
    echo '{ image: ashlar, storage: { devices: [/dev/a] }, fencing: { enabled: true } }' > "$work/values.yaml"
    chart install
    k create secret generic ashlar-keyring > /dev/null
    wait_until "node-1 has a storage pod" has_storage_pod node-1
}

worker_cannot_become_a_storage_node() {
    expect_refusal 'not allowed to modify labels' as_worker label node worker "$STORAGE_LABEL=true"
    expect_refusal 'no relationship' as_worker get secret ashlar-keyring
}

# Prints a pod as the storage pods create it, changed by a jq filter.
guard() {
    k get podtemplate ashlar-drain-guard --output json |
        jq ".template + { apiVersion: \"v1\", kind: \"Pod\" } |
            .metadata.name = \"guard\" | .spec.nodeName = \"node-1\" | $1"
}

storage_pods_create_only_drain_guards() {
    local container='.spec.containers[0]' change
    wait_until "the policy applies" is_refused 'select the storage nodes' \
        create_as ashlar-storage "$(guard 'del(.spec.nodeSelector)')"
    expect_refusal 'only create and delete drain guards' create_as ashlar-storage "$(guard 'del(.metadata.labels)')"
    for change in '.spec.hostPID = true' '.spec.hostNetwork = true' '.spec.serviceAccountName = "ashlar-fencing"' \
        '.spec.volumes = [{ name: "root", hostPath: { path: "/" } }]' 'del(.spec.securityContext)' \
        '.spec.initContainers = [{ name: "a", image: "a" }]' '.spec.containers += [{ name: "a", image: "a" }]' \
        "$container.securityContext = { privileged: true }" "$container.securityContext.runAsNonRoot = false" \
        "$container.securityContext.capabilities.add = [\"NET_RAW\"]" \
        "$container.securityContext.seccompProfile.type = \"Unconfined\"" \
        "$container.ports = [{ containerPort: 1, hostPort: 4420 }]"; do
        expect_refusal 'must have no privileges' create_as ashlar-storage "$(guard "$change")"
    done
    guard . | as ashlar-storage create --filename - > /dev/null
    as ashlar-storage delete pod guard > /dev/null
    expect_refusal 'only create and delete drain guards' as ashlar-storage delete "$(pod_on node-1)"
    create_as ashlar-storage '{ apiVersion: policy/v1, kind: PodDisruptionBudget, spec: { minAvailable: 1 },
        metadata: { name: guard, labels: { app.kubernetes.io/component: drain-guard } } }'
}

storage_pods_create_only_their_secrets() {
    expect_refusal 'only create the Secrets' as ashlar-storage create secret generic sh.helm.release.v1.ashlar.v9
    expect_refusal 'only create the Secrets' create_as ashlar-storage '{ apiVersion: v1, kind: Secret,
        type: kubernetes.io/service-account-token,
        metadata: { name: ashlar-admin, annotations: { kubernetes.io/service-account.name: ashlar-fencing } } }'
    expect_refusal 'only create the ConfigMap' as ashlar-storage create configmap other
    as ashlar-storage create secret generic ashlar-admin > /dev/null
    as ashlar-storage create configmap ashlar-cluster > /dev/null
}

# kubectl reads an object before it patches it, which the account may not.
patch_as_fencing() {
    curl --silent --show-error --fail-with-body --insecure --request PATCH --data "$1" \
        --header "Authorization: Bearer $(k create token ashlar-fencing)" \
        --header 'Content-Type: application/merge-patch+json' "https://$API_ADDRESS/api/v1/nodes/worker"
}

fencing_changes_only_its_annotation_and_taint() {
    local patch other='{ "key": "other", "effect": "NoSchedule" }'
    local ours='{ "key": "node.kubernetes.io/out-of-service", "value": "ashlar", "effect": "NoExecute" }'
    kubectl patch node worker --patch "{ \"spec\": { \"taints\": [$other] } }" > /dev/null
    # Otherwise, removing all labels would change nothing, and be allowed.
    kubectl label node worker other=true > /dev/null
    for patch in "{ \"metadata\": { \"labels\": { \"$STORAGE_LABEL\": \"true\" } } }" \
        '{ "metadata": { "labels": null } }' '{ "metadata": { "annotations": { "other": "" } } }' \
        '{ "spec": { "unschedulable": true } }' '{ "spec": { "taints": [] } }'; do
        expect_refusal 'its own annotation and taint' patch_as_fencing "$patch"
    done
    patch_as_fencing '{ "metadata": { "annotations": { "ashlar.io/fenced": "true" } } }' > /dev/null
    patch_as_fencing "{ \"spec\": { \"taints\": [$other, $ours] } }" > /dev/null
    patch_as_fencing "{ \"metadata\": { \"annotations\": { \"ashlar.io/fenced\": null } },
        \"spec\": { \"taints\": [$other] } }" > /dev/null
}

# volume NAME SOURCE
volume() {
    echo "{ apiVersion: v1, kind: PersistentVolume, metadata: { name: $1 },
        spec: { accessModes: [ReadWriteOnce], capacity: { storage: 1Gi }, $2 } }"
}

# attach VOLUME DRIVER
attach() {
    kubectl create --filename - > /dev/null <<< "{ apiVersion: storage.k8s.io/v1, kind: VolumeAttachment,
        metadata: { name: $1 }, spec: { attacher: $2, nodeName: worker, source: { persistentVolumeName: $1 } } }"
}

controller_changes_only_ashlar_volumes() {
    local account=ashlar-csi-controller own='driver: csi.ashlar.io, volumeHandle: a'
    local foreign='volumes and attachments of'
    expect_refusal "$foreign" create_as $account "$(volume root 'hostPath: { path: / }')"
    expect_refusal 'use no Secrets' create_as $account \
        "$(volume db "csi: { $own, nodeStageSecretRef: { namespace: ashlar, name: ashlar-keyring } }")"
    volume db "csi: { $own }" | as $account create --filename - > /dev/null
    volume other 'csi: { driver: other, volumeHandle: a }' | kubectl create --filename - > /dev/null
    attach db csi.ashlar.io
    attach other other
    as $account annotate persistentvolume/db volumeattachment/db a=b > /dev/null
    as $account delete persistentvolume db --wait=false > /dev/null
    expect_refusal "$foreign" as $account annotate volumeattachment other a=b
    expect_refusal "$foreign" as $account delete persistentvolume other --wait=false
}

is_detached() {
    k create --dry-run=server --filename - < <(helm get hooks ashlar --namespace ashlar)
}

uninstall_waits_for_attachments() {
    local round
    # The second round checks that the API server still follows the attachments after the policy was deleted.
    for round in 1 2; do
        wait_until "the attachment is known" is_refused 'cannot uninstall' is_detached
        expect_refusal 'volume db is attached to node worker' helm uninstall ashlar --namespace ashlar
        expect "DaemonSets in round $round" 2 "$(k get daemonsets --output name | wc -l)"
        helm rollback ashlar "$(helm history ashlar --namespace ashlar --output json | jq 'last.revision')" \
            --namespace ashlar > /dev/null
        chart upgrade
        kubectl delete volumeattachment db > /dev/null
        wait_until "only the other driver's volume is attached" is_detached
        helm uninstall ashlar --namespace ashlar > /dev/null
        attach db csi.ashlar.io
        chart install
    done
}

new_selector_waits_for_its_label() {
    local label=node-restriction.kubernetes.io/other
    local selector=(--set-json "storage.nodeSelector={ \"$label\": \"true\" }")
    expect_refusal 'storage.nodeSelector: node-1, node-2;' chart upgrade "${selector[@]}"
    kubectl label node node-1 "$label=true" > /dev/null
    expect_refusal 'storage.nodeSelector: node-2;' chart upgrade "${selector[@]}"
    kubectl label node node-2 "$label=true" > /dev/null
    chart upgrade "${selector[@]}"
}

upgrade_that_cannot_complete_is_refused() {
    expect_refusal 'delete storageclass ashlar' chart upgrade --set-json 'storageClasses=[{ "name": "ashlar" }]'
    kubectl taint nodes node-1 node-2 dedicated:NoSchedule > /dev/null
    expect_refusal 'all of those are tainted (dedicated)' chart upgrade
    chart upgrade --set-json 'controller.tolerations=[{ "key": "dedicated", "operator": "Exists" }]'
}

run_steps set_up worker_cannot_become_a_storage_node storage_pods_create_only_drain_guards \
    storage_pods_create_only_their_secrets fencing_changes_only_its_annotation_and_taint \
    controller_changes_only_ashlar_volumes uninstall_waits_for_attachments new_selector_waits_for_its_label \
    upgrade_that_cannot_complete_is_refused
