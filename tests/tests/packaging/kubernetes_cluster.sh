# Starts a Kubernetes control plane and nodes with real kubelets. Sourced by kubernetes_lib.sh.
#
# The caller runs as root in new mount, network, PID and UTS namespaces, and each node gets further ones. Everything
# that these do not isolate (cgroups, sysctls, kernel modules, /dev) is read-only or replaced.
#
# Needs $work (an empty directory), $tools (from ops/scripts/kubernetes-tools) and $pause_image.

# All machines and pods share one subnet. Without kube-proxy, the API server listens on its Service address.
API_ADDRESS=10.96.0.1
TOKEN=test-token
# The PID of each node's first process, for entering its namespaces.
declare -A node_pid

isolate() {
    local path
    mkdir "$work/dev"
    mount -t tmpfs dev "$work/dev"
    cp -a /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr} "$work/dev"
    mkdir "$work/dev"/{pts,shm,mqueue,net}
    cp -a /dev/net/tun "$work/dev/net"
    ln -s pts/ptmx "$work/dev/ptmx"
    ln -s null "$work/dev/kmsg"
    mount --move "$work/dev" /dev
    mount -t tmpfs run /run
    [ ! -d /lib/modules ] || mount -t tmpfs modules /lib/modules
    for path in $(findmnt --list --noheadings --output TARGET --submounts /sys); do
        mount -o remount,bind,ro "$path"
    done
}

# start_control_plane CONTROLLER-MANAGER-OPTIONS...
start_control_plane() {
    ip link set lo up
    # A bridge without an address of its own changes it when ports are added.
    ip link add switch address 02:00:00:00:00:fe type bridge
    ip address add 10.96.0.254/16 dev switch
    ip address add "$API_ADDRESS/16" dev switch
    ip link set switch up
    openssl genrsa -out "$work/account.key" 2048 2> /dev/null
    echo "$TOKEN,admin,admin,system:masters" > "$work/tokens.csv"
    cat > "$KUBECONFIG" << END
apiVersion: v1
kind: Config
clusters: [{ name: test, cluster: { server: "https://$API_ADDRESS", insecure-skip-tls-verify: true } }]
users: [{ name: test, user: { token: $TOKEN } }]
contexts: [{ name: test, context: { cluster: test, user: test } }]
current-context: test
END
    chmod 600 "$KUBECONFIG"
    etcd --data-dir "$work/etcd" &> "$work/etcd.log" &
    kube-apiserver --etcd-servers http://localhost:2379 --cert-dir "$work/certificates" --secure-port 443 \
        --advertise-address 10.96.0.254 --service-cluster-ip-range 10.96.0.0/25 --allow-privileged \
        --authorization-mode Node,RBAC --enable-admission-plugins NodeRestriction \
        --token-auth-file "$work/tokens.csv" --kubelet-preferred-address-types InternalIP \
        --service-account-issuer test --service-account-key-file "$work/account.key" \
        --service-account-signing-key-file "$work/account.key" &> "$work/kube-apiserver.log" &
    wait_until "the API server is ready" kubectl get --raw /readyz
    local options=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
    kube-scheduler "${options[@]}" &> "$work/kube-scheduler.log" &
    kube-controller-manager "${options[@]}" "$@" \
        --root-ca-file "$work/certificates/apiserver.crt" --flex-volume-plugin-dir "$work/flex" \
        &> "$work/kube-controller-manager.log" &
}

# Unpacks image archives once for all nodes. import_images ARCHIVE...
import_images() {
    local archive
    printf 'version = 2\ndisabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.grpc.v1.cri"]\n' \
        > "$work/import.toml"
    containerd --config "$work/import.toml" --root "$work/containerd" &> "$work/import.log" &
    wait_until "containerd runs" ctr version
    for archive; do
        ctr --namespace k8s.io images import "$archive" > /dev/null
    done
    kill $!
    wait $!
}

# configure_node NAME NUMBER
configure_node() {
    local directory=$work/$1
    mkdir -p "$directory"/{cni,var/lib/ashlar,var/log}
    # The nodes share the images' files, which never change, but not containerd's databases.
    cp --archive --link "$work/containerd" "$directory/var/lib"
    (cd "$work" && cp --parents --remove-destination containerd/*/*.db "$directory/var/lib")
    ln -s /run "$directory/var/run"
    cat > "$directory/cni/bridge.conflist" << END
{ "cniVersion": "1.0.0", "name": "pods", "plugins": [{ "type": "bridge", "bridge": "cni0", "ipam": {
  "type": "host-local", "subnet": "10.96.0.0/16", "rangeStart": "10.96.$2.2", "rangeEnd": "10.96.$2.254" } }] }
END
    # In rootless mode, runc accepts that it cannot create cgroups.
    printf '#!/bin/sh\nexec runc --rootless=true "$@"\n' > "$directory/runc"
    chmod +x "$directory/runc"
    cat > "$directory/containerd.toml" << END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$pause_image"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni = { bin_dir = "$tools/cni", conf_dir = "$directory/cni" }
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { BinaryName = "$directory/runc" }
END
    cat > "$directory/kubelet.yaml" << END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
cgroupsPerQOS: false
enforceNodeAllocatable: []
oomScoreAdj: 0
failSwapOn: false
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
evictionHard: { memory.available: 1Mi }
imageGCHighThresholdPercent: 100
resolvConf: ""
volumePluginDir: /var/lib/kubelet/flex
END
}

# The first process of a node. run_node NAME NUMBER
run_node() {
    local directory=$work/$1 setting
    hostname "$1"
    mount --bind "$directory/var" /var
    mount -t tmpfs run /run
    mount --bind /proc/sys/net /proc/sys/net
    mount --rbind /proc/sys /proc/sys
    mount -o remount,bind,ro /proc/sys
    # The kubelet exits unless it can set these, or they already have these values.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        echo "${setting#*=}" > "/run/${setting##*/}"
        [ ! -e "/proc/sys/${setting%=*}" ] || mount --bind "/run/${setting##*/}" "/proc/sys/${setting%=*}"
    done
    mount --make-rshared /
    wait_until "$1 has a network interface" ip link show eth0
    ip link add cni0 type bridge
    ip link set eth0 master cni0 up
    ip address add "10.96.$2.1/16" dev cni0
    ip link set cni0 up
    ip link set lo up
    containerd --config "$directory/containerd.toml" &> "$work/$1-containerd.log" &
    # The socket appears earlier, but the kubelet exits if the CRI plugin is not ready.
    wait_until "containerd runs on $1" grep -q 'Start streaming server' "$work/$1-containerd.log"
    kubelet --config "$directory/kubelet.yaml" --kubeconfig "$KUBECONFIG" --node-ip "10.96.$2.1" \
        &> "$work/$1-kubelet.log" &
    wait
}

has_own_network() { [ "$(readlink "/proc/$1/ns/net")" != "$(readlink /proc/self/ns/net)" ]; }

# start_node NAME NUMBER     The node's /var is $work/NAME/var.
start_node() {
    configure_node "$1" "$2"
    export -f run_node wait_until fail
    export work TIMEOUT_S
    unshare --mount --net --uts --pid --fork --mount-proc bash -euc 'run_node "$@"' node "$@" &> "$work/$1.log" &
    node_pid[$1]=$!
    wait_until "$1 has its namespaces" has_own_network $!
    ip link add "$1" type veth peer name eth0 netns $!
    ip link set "$1" master switch up
}

is_node_ready() { kubectl wait --for=condition=Ready --timeout=0 "node/$1"; }

# Waits until a node accepts pods. The node lifecycle controller, which removes its taint, may be disabled.
admit_node() {
    wait_until "$1 is ready" is_node_ready "$1"
    kubectl patch node "$1" --patch '{ "spec": { "taints": [] } }' > /dev/null
}

# on_node NAME COMMAND...     Runs a command in a node's network and mount namespaces.
on_node() { nsenter --target "${node_pid[$1]}" --net --mount "${@:2}"; }
