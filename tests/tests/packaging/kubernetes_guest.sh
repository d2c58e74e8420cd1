#!/bin/bash
# The first process of a worker in QEMU. The kernel's command line sets $name, $address, $registrar and $work.
set -eux
export PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin GOGC=400

mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t cgroup2 cgroup /sys/fs/cgroup
mount -t tmpfs run /run
mountpoint -q /dev || mount -t devtmpfs dev /dev
mkdir /dev/shm /dev/pts /dev/mqueue
mount --make-rshared /
hostname "$name"
# The chart loads nvme-tcp.
modprobe -a virtio_net overlay
busybox ip link set lo up
busybox ip address add "$address/16" dev eth0
busybox ip link set eth0 up
echo '127.0.0.1 localhost' > /etc/hosts

containerd --config "$work/$name/containerd.toml" |& tee /run/containerd.log &
# The kubelet exits if the CRI plugin is not ready.
until grep -qs 'Start streaming server' /run/containerd.log; do sleep 1; done
kubelet --config "$work/$name/kubelet.yaml" --kubeconfig "$work/kubeconfig" --node-ip "$address" \
    --node-labels plugin=here &
until [ -S /var/lib/kubelet/plugins/csi.ashlar.io/csi.sock ]; do sleep 1; done 2> /dev/null
socat UNIX-LISTEN:/var/lib/kubelet/plugins_registry/ashlar.sock,fork "TCP:$registrar" &
wait
