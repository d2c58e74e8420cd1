#!/usr/bin/env bash
# Runs a pod on a kubelet in QEMU, with a volume that the chart's node plugin mounts. The pod must keep its data through
# a storage failover, and then restart on a second worker when the first one hangs.
#
# Usage: kubernetes_worker.sh DIRECTORY     as root, in new mount, network, PID and UTS namespaces
#
# The test does the work of the provisioner, attacher and registrar sidecars.
set -euo pipefail
source "$(dirname "$0")/kubernetes_lib.sh"

REGISTRAR_PORT=7000
# Kernel options that save time under emulation. With fixed addresses, QEMU translates each program only once.
EMULATION_OPTIONS='mitigations=off no_timer_check norandmaps tsc=reliable init_on_alloc=0'
kernel=$("$repository/ops/scripts/guest-kernel" 6.12)

# build_disk NAME NUMBER
build_disk() {
    local root=$work/$1.root programs
    configure_node "$1" "$2"
    mkdir "$root"
    "$repository/ops/deb/debian" "$root"
    mv "$work/$1/var/lib/containerd" "$root/var/lib"
    cp --recursive --parents "$work/$1" "$KUBECONFIG" "$tools/cni"/{bridge,host-local,loopback} "$root"
    cp --archive "$kernel/lib/modules" "$root/usr/lib"
    mapfile -t programs < <(type -P busybox containerd containerd-shim-runc-v2 kubelet runc socat)
    cp "${programs[@]}" "$root/usr/local/bin"
    ldd "$(type -P socat)" | awk '/=>/ { print $3 }' | xargs cp --target-directory "$root/usr/lib"
    cp "$here/kubernetes_guest.sh" "$root/init"
    mkfs.ext4 -q -d "$root" "$work/$1.disk" 4G > /dev/null
    rm -r "$root"
}

has_plugin() { kubectl get csinode "$1" --output yaml | grep csi.ashlar.io; }

# start_worker NAME NUMBER
start_worker() {
    local variables="name=$1 address=10.96.$2.1 registrar=$API_ADDRESS:$REGISTRAR_PORT work=$work"
    build_disk "$1" "$2"
    ip tuntap add "$1" mode tap
    ip link set "$1" master switch up
    qemu-system-x86_64 -nodefaults -display none -no-reboot -machine q35 -accel tcg -cpu Westmere,-cx16,+rdrand \
        -m 2048 -serial "file:$work/$1.log" -kernel "$kernel/vmlinuz" \
        -append "console=ttyS0 root=/dev/nvme0n1 rootwait rw init=/init $EMULATION_OPTIONS $variables" \
        -drive "if=none,id=root,file=$work/$1.disk,format=raw,cache=unsafe" -device nvme,drive=root,serial=root \
        -netdev "tap,id=net,ifname=$1,script=no,downscript=no" \
        -device "virtio-net-pci,netdev=net,romfile=,mac=02:00:00:00:00:$2" &> "$work/$1-qemu.log" &
    node_pid[$1]=$!
    wait_until "the node plugin is registered on $1" has_plugin "$1"
}

attachment_of() {
    kubectl get volumeattachments --output "jsonpath={.items[?(@.spec.nodeName == '$1')].metadata.name}" | grep .
}

publish() {
    csi ControllerPublishVolume "volume_id: '$volume' node_id: '$1'
        volume_capability { mount { fs_type: 'ext4' } access_mode { mode: SINGLE_NODE_WRITER } }" |
        awk '$1 == "key:" { key = $2 } $1 == "value:" { print key ": " $2 }' | paste -sd , | grep .
}

# Attaches the volume once Kubernetes requests that, and waits for the pod. Nothing here ever detaches it.
attach() {
    wait_until "Kubernetes attaches the volume to $1" attachment_of "$1"
    wait_until "the volume is published" publish "$1"
    kubectl patch volumeattachment "$(attachment_of "$1")" --subresource status --type merge \
        --patch "{ \"status\": { \"attached\": true, \"attachmentMetadata\": { $(publish "$1") } } }" > /dev/null
    wait_until "the pod writes on $1" in_pod grep -q "$1" /data/log
}

in_pod() { k exec writer-0 -- /busybox "$@"; }
records() { in_pod grep -c . /data/log; }
has_records() { [ "$(records)" -ge "$1" ]; }

# Checks that the pod still writes, and that the volume, not the page cache, has the file and consecutive records.
check_data() {
    wait_until "the pod writes" has_records $(($(records) + 3))
    expect "checksum" "$checksum" "$(in_pod sh -c 'dd if=/data/file iflag=direct bs=1M status=none | md5sum')"
    in_pod dd if=/data/log iflag=direct bs=1M status=none > "$work/records"
    expect "misplaced records" '' "$(awk '$1 != NR' "$work/records")"
    expect "restarts" 0 "$(k get pod writer-0 --output 'jsonpath={.status.containerStatuses[0].restartCount}')"
}

set_up() {
    local socket
    start_cluster
    kubectl label nodes "${NODES[@]}" "$STORAGE_LABEL=true" > /dev/null
    chart install --wait --set fencing.enabled=true,fencing.after=10s
    wait_for_storage_pods
    socket=$(k get daemonset ashlar-csi-node --output yaml | sed -n 's/.*--kubelet-registration-path=//p')
    node "$here/registrar.js" "$API_ADDRESS" "$REGISTRAR_PORT" "$socket" &> "$work/registrar.log" &
    start_worker worker-1 11
}

pod_mounts_a_volume() {
    volume=$(create_volume db | cut -d '"' -f 2)
    k create --filename - > /dev/null << END
apiVersion: v1
kind: PersistentVolume
metadata: { name: db }
spec:
  accessModes: [ReadWriteOnce]
  capacity: { storage: 64Mi }
  csi: { driver: csi.ashlar.io, volumeHandle: $volume, fsType: ext4 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: writer }
spec:
  selector: { matchLabels: { app: writer } }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 64Mi } } }
  template:
    metadata: { labels: { app: writer } }
    spec:
      nodeSelector: { plugin: here }
      hostNetwork: true
      containers:
        - name: writer
          image: $pause_image
          command: [/busybox, sh, -ec]
          args:
            - |
              touch /data/log
              number=\$(wc -l < /data/log)
              while sleep 1; do
                echo \$((++number)) \$HOSTNAME >> /data/log
                sync /data/log
              done
          volumeMounts: [{ name: data, mountPath: /data }]
END
    attach worker-1
    # `kubectl exec` can truncate long output, so the pod computes the checksums.
    checksum=$(in_pod sh -c 'head -c 4194304 /dev/urandom | tee /data/file | md5sum && sync /data/file')
    check_data
}

pod_survives_the_failure_of_either_primary() {
    local old
    for _ in 1 2; do
        old=$(primary)
        crash_storage_node "$old"
        check_data
        resume_storage_node "$old"
        wait_until "the cluster is healthy" api node-1 cluster check
    done
}

taints_of() { kubectl get node "$1" --output 'jsonpath={.spec.taints[*].key}'; }
is_out_of_service() { [[ $(taints_of "$1") == *out-of-service* ]]; }
has_no_taints() { [ -z "$(taints_of "$1")" ]; }
grants_of() { api node-1 host list | grep -c "csi\.$1\."; }

pod_leaves_a_fenced_node() {
    local synced
    # The last record may not have been synced yet.
    synced=$(($(records) - 1))
    expect "grants of worker-1" 1 "$(grants_of worker-1)"
    kill -STOP "${node_pid[worker-1]}"
    wait_until "worker-1 is out of service" is_out_of_service worker-1
    expect "grants of worker-1" 0 "$(grants_of worker-1)"
    start_worker worker-2 12
    attach worker-2
    check_data
    [ "$(grep -c worker-1 "$work/records")" -ge "$synced" ] || fail "synced records are lost"
}

# Its pod is still running, and has the file system mounted.
fenced_node_returns_without_harm() {
    kill -CONT "${node_pid[worker-1]}"
    wait_until "worker-1 is back in service" has_no_taints worker-1
    check_data
    expect "writers" 'worker-1 worker-2' "$(cut -d ' ' -f 2 "$work/records" | uniq | xargs)"
}

run_steps set_up pod_mounts_a_volume pod_survives_the_failure_of_either_primary pod_leaves_a_fenced_node \
    fenced_node_returns_without_harm
