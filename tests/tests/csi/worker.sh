# Worker guest: executes shell commands sent by the test, which plays the kubelet.
modprobe -a nvme-tcp ext4 xfs
ip -6 address add fec0::15/64 dev eth0
mkdir -p /kubelet

# volume_state VOLUME: prints the volume's mounts and paths, without device numbers or source addresses.
volume_state() {
    {
        find /kubelet -maxdepth 1 -name "*$1" | sort
        grep "$1" /proc/mounts
        df -P | grep "$1" | awk '{ print $2 }'
        for controller in /sys/class/nvme/nvme*; do
            [ -e "$controller" ] || continue
            cd "$controller"
            cat address state queue_count ctrl_loss_tmo reconnect_delay kato | tr '\n' ' '
            echo
        done | sort
    } | sed "s/$1/VOLUME/g; s/nvme[0-9]*n/disk/g; s/,src_addr=[^ ]*//"
}

# arm_killers: wraps each command that the plugin runs with killer.sh.
arm_killers() {
    mkdir /killers
    for program in mount umount blkid blockdev mkfs.ext4 e2fsck resize2fs; do
        ln -s /killer.sh /killers/$program
    done
}

# connect_by_default: deletes one path and reconnects it with nvme-cli's default options.
connect_by_default() {
    path=$(ls -d /sys/class/nvme/nvme* | head -n 1)
    port=$(sed 's/.*trsvcid=\([0-9]*\).*/\1/' "$path/address")
    set -- -n "$(cat "$path/subsysnqn")" --hostnqn="$(cat "$path/hostnqn")" --hostid="$(cat "$path/hostid")"
    set -- "$@" --dhchap-secret="$(cat "$path/dhchap_secret")"
    echo 1 > "$path/delete_controller"
    nvme connect -t tcp -a "$ADDRESS" -s "$port" "$@"
    grep -qx 600 /sys/class/nvme/nvme*/ctrl_loss_tmo
}

# start_pod: creates a network namespace whose traffic is masqueraded, as that of a pod is.
start_pod() {
    unshare -n sleep 1000000 > /dev/null 2>&1 &
    echo $! > /pod.pid
    while [ "$(readlink "/proc/$!/ns/net")" = "$(readlink /proc/self/ns/net)" ]; do sleep 0.1; done
    ip link add type veth
    ip link set veth1 netns "$!"
    ip address add 10.244.0.1/24 dev veth0
    ip link set veth0 up
    in_pod sh -c 'ip address add 10.244.0.2/24 dev veth1; ip link set veth1 up; ip route add default via 10.244.0.1'
    sysctl -qw net.ipv4.ip_forward=1
    nft 'add table ip cni; add chain ip cni pods { type nat hook postrouting priority 100; }'
    nft add rule ip cni pods ip saddr 10.244.0.0/24 masquerade
}

in_pod() {
    nsenter -t "$(cat /pod.pid)" -n "$@"
}

# pod_reaches PORT: succeeds if the pod can connect to that port of the storage nodes.
pod_reaches() {
    in_pod socat -u /dev/null "TCP:$ADDRESS:$1,connect-timeout=60"
}

socat TCP-LISTEN:7000,fork,reuseaddr UNIX-CONNECT:/csi.sock &
result=ready
while :; do
    line=$(request "$result")
    [ "$line" != end ] || break
    status=0
    printed=$(set +e; eval "$line" 2>&1) || status=$?
    result="$status $(echo "$printed" | tail -n 20 | tr '\n' ' ')"
done
