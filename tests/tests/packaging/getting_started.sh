#!/usr/bin/env bash
# Installs the Debian package on three servers and a host, opens only the ports that docs/getting-started.md lists, and
# runs the commands of that page. The mount must then survive a new path, a failover, and a reboot beside its clone.
#
# Usage: getting_started.sh DIRECTORY     as root, in new mount, network and PID namespaces
#
# DIRECTORY/debian holds the output of ops/deb/debian. The binaries are taken from $ASHLAR_BIN_DIR.
set -euo pipefail
repository=$(cd "$(dirname "$0")/../../.." && pwd)
work=$1
PATH=$PATH:/usr/sbin:/sbin
source "$(dirname "$0")/machines.sh"
source "$(dirname "$0")/commands.sh"
source "$(dirname "$0")/first_guide.sh"

verify_data() { expect "$HOST" "dd if=$1/file iflag=direct bs=1M status=none | md5sum" "$checksum"; }

volume_is_mounted() {
    local server
    is_mounted db /data || fail "db is not mounted"
    for server in "${SERVERS[@]}"; do
        run "$server" 'cmp /etc/ashlar/ashlard.toml /usr/share/ashlar/ashlard.toml'
    done
    run "$HOST" 'head -c 4M /dev/urandom | tee /data/file | md5sum && echo original > /data/name && sync -f /data'
    checksum=$output
    wait_until "the cluster is healthy" is_healthy
    # The kernel shows a key only if the connection uses it.
    run "$HOST" 'grep -q DHHC-1 /sys/class/nvme/*/dhchap_secret'
}

clone_is_attached_and_not_formatted() {
    run node1 'ashlar snapshot create db@first'
    run node1 'ashlar volume clone db@first copy'
    refused "$HOST" 'ashlar volume attach copy --api web1.json' credential
    run node1 'ashlar credential set web1 --add-volume copy'
    run "$HOST" 'ashlar volume attach copy --mount /copy --mkfs --api web1.json'
    verify_data /copy
    run "$HOST" 'echo clone > /copy/name && sync -f /copy'
}

volume_in_use_is_neither_deleted_nor_detached() {
    refused node2 'ashlar volume delete db --yes' 'connected|attached'
    refused "$HOST" 'ashlar volume detach db 3< /data/file' 'in use|busy'
    is_mounted db /data || fail "the refused detach has unmounted db"
}

replica_nodes() { on node1 'ashlar replica list db' | grep -o 'node[123]' | sort -u; }

has_three_paths() {
    on "$HOST" 'cd /sys/block/$(basename $(readlink /dev/ashlar/db))/device && [ $(grep -x live */state | wc -l) = 3 ]'
}

writes_continue_on_a_new_path_and_after_a_failover() {
    local new writer='while dd if=/dev/zero of=busy bs=4k count=4 oflag=sync status=none; do sleep 1; done; exit 1'
    new=$(printf '%s\n' "${SERVERS[@]}" | grep -vxF "$(replica_nodes)")
    run "$HOST" "systemd-run --unit writer --property After=data.mount --working-directory /data sh -c '$writer'"
    run node1 'ashlar volume set db --replicas 3'
    run node1 'ashlar volume wait db --timeout 5m'
    wait_until "the host has a path to $new" has_three_paths
    run node1 "ashlar volume move db $new"
    ip link set "$new" nomaster
    run "$HOST" 'echo failover > /data/new && sync -f /data'
    ip link set "$new" master switch
    wait_until "the cluster is healthy" is_healthy
    expect "$HOST" 'systemctl is-active writer' '^active'
}

# The servers restart too, and must keep their addresses. The host cannot reach the API while it boots.
mounts_survive_a_reboot() {
    local server
    for server in "${SERVERS[@]}"; do
        filter "$server" "ip saddr $HOST_ADDRESS tcp dport 4421 drop; $(documented_rules)"
        run "$server" 'systemctl restart ashlard'
    done
    reboot_host
    wait_until "db is mounted" is_mounted db /data
    wait_until "copy is mounted" is_mounted copy /copy
    has_content /data/name original
    has_content /copy/name clone
    has_content /data/new failover
    verify_data /data
    ! grep -E 'I/O error|EXT4-fs error|recovering journal' "$work/$HOST.log" || fail "the shutdown was not clean"
    run "$HOST" "! dmesg | grep 'EXT4-fs.*recovery'"
    for server in "${SERVERS[@]}"; do
        filter "$server" "$(documented_rules)"
    done
    wait_until "the host has all paths" has_three_paths
}

deleted_volume_comes_back() {
    run "$HOST" 'ashlar volume detach copy'
    run "$HOST" '! findmnt /copy && [ ! -e /dev/ashlar/copy ]'
    run node2 'ashlar volume delete copy --yes'
    run node3 'ashlar volume undelete copy'
    run "$HOST" 'ashlar volume attach copy --mount /copy --api web1.json'
    has_content /copy/name clone
    verify_data /copy
    wait_until "the cluster is healthy" is_healthy
    run node1 'ashlar status'
}

# The commands are those of docs/how-to/console.md.
console_runs_as_a_service() {
    local page
    run node1 'ashlar credential create console console.json --role console'
    run node1 'install -m 600 console.json /etc/ashlar/console.json && systemctl enable --now ashlar-console'
    run node1 'ashlar credential create alice alice.json --role viewer'
    wait_until "the console listens" ip netns exec node1 curl --insecure --noproxy '*' https://127.0.0.1:4480/healthz
    run node1 'ashlar console login https://node1:4480 --api alice.json | grep -o "https://.*token=.*"'
    page=$(ip netns exec node1 "$(dirname "$0")/console_login" "$(tail -n 1 <<< "$output")")
    [[ $page == *db\</a\>* ]] || fail "the console does not list db: $page"
}

for step in install_the_package follow_the_first_guide console_runs_as_a_service volume_is_mounted \
    clone_is_attached_and_not_formatted volume_in_use_is_neither_deleted_nor_detached \
    writes_continue_on_a_new_path_and_after_a_failover mounts_survive_a_reboot deleted_volume_comes_back; do
    log "== $step"
    "$step"
done
log passed
