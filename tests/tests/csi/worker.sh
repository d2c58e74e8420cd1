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
    echo 1 > "$path/delete_controller"
    nvme connect -t tcp -a "$ADDRESS" -s "$port" "$@"
    grep -qx 600 /sys/class/nvme/nvme*/ctrl_loss_tmo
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
