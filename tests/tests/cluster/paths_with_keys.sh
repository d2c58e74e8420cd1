# Uses ext4 with bidirectional authentication and TLS, through a failover, two key rotations and a new path.

# `ashlar-connect` needs the version of nvme-cli that supports TLS.
mkdir /tmp/bin
printf '#!/bin/sh\nexec /opt/tls/ld-linux-x86-64.so.2 --library-path /opt/tls /opt/tls/nvme "$@"\n' > /tmp/bin/nvme
chmod +x /tmp/bin/nvme
PATH=/tmp/bin:/usr/local/sbin:$PATH

install_keys() {
    request ashlar host keys $HOST_NQN | tr ';' '\n' > /etc/nvme/ashlar-keys
}

# connects COUNT: runs the service, after which the nodes must report that many secure connections.
connects() {
    ashlar-connect && [ "$(request secured)" = "$1" ]
}

check "installs the host files" sh /install
for node in a b; do echo "$ADDRESS $(request port $node)"; done > /etc/nvme/ashlar-portals
refused "a host without its keys is refused" ashlar-connect
install_keys
eventually "connects with the keys" connects 2
has_options a
eventually "the volume appears" disk 1
check "mkfs" mkfs.ext4 -q "$(disk 1)"
check "mounts" mount -t ext4 "$(disk 1)" /mnt

fio_verify /mnt/data 2M --rate=256k > /tmp/fio.out 2>&1 &
verifying=$!
eventually "fio has started" fio_started
writes "before the failover"
primary=$(request primary)
request kill "$primary"
writes "after the failover"
wait $verifying || not_ok "data verifies across the failover: $(cat /tmp/fio.out)"
request start "$primary"
eventually "the path returns" connects 2

request ashlar host rotate $HOST_NQN --generate host,controller
install_keys
eventually "re-authenticates with the new secrets" connects 2
request ashlar host rotate $HOST_NQN --finish
writes "after the secrets were rotated"

request ashlar host rotate $HOST_NQN --generate tls
install_keys
for directory in /sys/class/nvme/*; do
    check "disconnects one controller" nvme disconnect --device "${directory##*/}"
    eventually "connects with the new TLS key" connects 2
done
request ashlar host rotate $HOST_NQN --finish
writes "after the TLS key was rotated"

request drain a
eventually "follows the replica to a new node" connects 3
request move c
writes "through the new path"

check "data still verifies" fio_verify /mnt/data 2M --verify_only
check_file_system

request ashlar host rotate $HOST_NQN
request ashlar host rotate $HOST_NQN --finish
# connects_manually: a node may not have the new keys yet.
connects_manually() {
    nvme disconnect-all && sh -ec "$(request ashlar volume connect db --host $HOST_NQN)"
}
eventually "connects with the printed commands" connects_manually
