# Uses ext4 with bidirectional authentication and TLS, through a failover, two key rotations and a new path.

# The printed commands need the version of nvme-cli that supports TLS.
mkdir /tmp/bin
printf '#!/bin/sh\nexec /opt/tls/ld-linux-x86-64.so.2 --library-path /opt/tls /opt/tls/nvme "$@"\n' > /tmp/bin/nvme
chmod +x /tmp/bin/nvme
PATH=/tmp/bin:$PATH

is_secured() {
    [ "$(request secured)" = "$1" ]
}

# connects COUNT: runs the printed commands, of which those for existing paths fail. The nodes must then report that
# many secure connections.
connects() {
    sh -c "$(request ashlar volume connect db --host $HOST_NQN)"
    is_secured "$1"
}

# key NAME: prints the host's current key of that kind.
key() {
    request ashlar host keys $HOST_NQN | tr ';' '\n' | awk -v name="$1" '$1 == name { print $2 }'
}

# Gives each controller the current secrets, as docs/how-to/secure-hosts.md describes.
reauthenticates() {
    host_key=$(key host)
    controller_key=$(key controller)
    for directory in /sys/class/nvme/*; do
        printf %s "$host_key" > "$directory/dhchap_secret"
        printf %s "$controller_key" > "$directory/dhchap_ctrl_secret"
    done
    connects 2
}

subsystem=$(request ashlar volume connect db --host $HOST_NQN | sed 's/.*--subsysnqn=\([^ ]*\).*/\1/')
refused "a host without its keys is refused" nvme connect -t tcp -a "$ADDRESS" -s "$(request port a)" -n "$subsystem"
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
eventually "the path returns" is_secured 2

request ashlar host rotate $HOST_NQN --generate host,controller
eventually "re-authenticates with the new secrets" reauthenticates
request ashlar host rotate $HOST_NQN --finish
writes "after the secrets were rotated"

request ashlar host rotate $HOST_NQN --generate tls
for directory in /sys/class/nvme/*; do
    check "disconnects one controller" nvme disconnect --device "${directory##*/}"
    eventually "connects with the new TLS key" connects 2
done
request ashlar host rotate $HOST_NQN --finish
writes "after the TLS key was rotated"

request drain a
eventually "connects to the new node" connects 3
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
eventually "connects after all keys were replaced" connects_manually
