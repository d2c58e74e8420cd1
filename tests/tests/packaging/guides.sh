#!/usr/bin/env bash
# Builds the cluster and the host of docs/getting-started.md, runs the commands of the how-to guides there, and checks
# their effects. After each guide, the cluster must be healthy, and the host must still have its data.
#
# Usage: guides.sh DIRECTORY [STEP...]     as root, in new mount, network and PID namespaces
#
# DIRECTORY/debian holds the output of ops/deb/debian, with jq, python3 and qemu-utils. The binaries are taken from
# $ASHLAR_BIN_DIR. Steps are the names in $STEPS; `policies` and `recovery` need `backups`.
set -euo pipefail
repository=$(cd "$(dirname "$0")/../../.." && pwd)
work=$1
guides=$repository/docs/how-to
PATH=$PATH:/usr/sbin:/sbin
source "$(dirname "$0")/machines.sh"
source "$(dirname "$0")/commands.sh"
source "$(dirname "$0")/first_guide.sh"
source "$(dirname "$0")/fake_services.sh"

# The last three are not undone: they encrypt db, replace web1 and destroy the cluster.
STEPS=(linux_hosts secure_hosts volumes snapshots images projects api_access monitoring backups policies disks nodes
    performance encryption host_access recovery)

# delete_volumes VOLUME...
delete_volumes() {
    local volume
    for volume in "$@"; do
        run node1 "ashlar volume delete $volume --yes --purge"
    done
}

# on_servers COMMAND
on_servers() {
    local server
    for server in "${SERVERS[@]}"; do
        run "$server" "$1"
    done
}

# reinstall SERVER     Empties its state directory, and gives it the keyring and the service's settings of node1.
reinstall() {
    run "$1" 'systemctl stop ashlard && find /var/lib/ashlar -mindepth 1 -delete'
    if [ "$1" != node1 ]; then
        tar --create --directory "$work/node1/etc" --ignore-failed-read ashlar systemd/system/ashlard.service.d |
            tar --extract --numeric-owner --directory "$work/$1/etc"
    fi
    run "$1" 'systemctl daemon-reload && systemctl start ashlard'
}

set_up() {
    mkdir "$work/shared"
    shared_directory=/srv/backups
    install_the_package
    add_server node4 4
    follow_the_first_guide
    run "$HOST" 'echo original > /data/name && sync -f /data'
}

cluster_is_intact() {
    wait_until "the cluster is healthy" is_healthy
    is_mounted db /data || fail "db is not mounted"
    has_content /data/name original
    run "$HOST" 'dd if=/dev/zero of=/data/probe bs=4k count=1 oflag=sync status=none'
}

linux_hosts() {
    guide=$guides/linux-hosts.md
    follow 'Attach a volume'
    is_mounted cache /cache || fail "cache is not mounted"
    follow 'See what is attached'
    printed '/dev/ashlar/cache'
    follow 'Detach a volume'
    run "$HOST" '! findmnt /cache && [ ! -e /dev/ashlar/cache ]'
    delete_volumes cache
}

secure_hosts() {
    local nqn=s/HOST_NQN/nqn.2026-01.com.example:archiver/ old_key
    guide=$guides/secure-hosts.md
    follow 'Require authentication'
    expect node1 'ashlar volume show db' 'requires authentication'
    follow 'Authenticate a host' "$nqn"
    printed '--dhchap-secret=([^ ]+)'
    old_key=${BASH_REMATCH[1]}
    follow "Encrypt a volume's connections" "$nqn"
    printed 'nvme connect .*--tls'
    follow 'Rotate keys' "$nqn"
    expect node1 'ashlar host keys nqn.2026-01.com.example:archiver' DHHC-1
    [[ $output != *"$old_key"* ]] || fail "the host still has its old key"
    follow 'Revoke keys' "$nqn"
    refused node1 'ashlar volume connect archive --host nqn.2026-01.com.example:archiver' key
    delete_volumes archive
    run node1 'ashlar volume set db --require none'
}

volumes() {
    guide=$guides/volumes.md
    follow 'Add a volume'
    printed '3 of 3'
    run "$HOST" 'echo kept > /logs/file'
    follow 'Grow a volume'
    expect "$HOST" 'df --human-readable --output=size /logs' '2\.0G'
    follow 'Use thin volumes'
    follow 'See what still fits'
    follow 'Delete a volume'
    refused node1 'ashlar volume show logs' logs
    follow 'Undelete a volume'
    has_content /logs/file kept
    follow 'Protect a volume'
    run "$HOST" 'ashlar volume detach logs'
    refused node1 'ashlar volume delete logs --yes' protected
    run node1 'ashlar volume set logs --unprotect && ashlar volume delete logs --yes'
    follow 'When a volume is purged'
    refused node1 'ashlar volume undelete logs' logs
}

snapshots() {
    guide=$guides/snapshots.md
    follow 'Take a snapshot'
    printed 'wal.*tuesday'
    follow 'Take snapshots on a schedule'
    printed hourly
    run "$HOST" 'rm /data/day'
    follow 'Get a file back'
    has_content /data/day monday
    follow 'Clone'
    run "$HOST" 'echo later > /data/day'
    follow 'Revert'
    has_content /data/day monday
    follow 'Manage space'
    follow 'Size a pool'
    follow 'Delete'
    refused node1 'ashlar snapshot show db@tuesday' tuesday
    run node1 'ashlar volume set db --snapshot-provisioning thin && ashlar trash purge --all --yes'
}

images() {
    local sum
    guide=$guides/images.md
    run node1 'truncate --size 64M disk.raw && echo image | dd of=disk.raw conv=notrunc status=none'
    run node1 'qemu-img convert -O qcow2 disk.raw disk.qcow2'
    follow 'Import'
    expect "$HOST" 'head --lines 1 /dev/ashlar/vm' '^image$'
    mkdir "$work/images"
    gzip < "$work/node1/root/disk.qcow2" > "$work/images/disk.qcow2.gz"
    sum=$(sha256sum < "$work/images/disk.qcow2.gz")
    serve_files "$work/images"
    follow 'Sources and formats' "s|https://images.example.com|http://$OUTSIDE|; s/SHA256/${sum%% *}/"
    run node1 'ashlar volume export cloud - | cmp - disk.raw'
    follow 'Export'
    run node1 'zcat vm.raw.gz | cmp - disk.raw'
    expect node1 'qemu-img convert db.qcow2 exported.raw && debugfs -R "cat name" exported.raw' original
    run "$HOST" 'ashlar volume detach vm'
    delete_volumes vm cloud
}

projects() {
    guide=$guides/projects.md
    follow 'Create a project and its administrator'
    refused node1 'ashlar volume show default/db --api shop.json' db
    refused node1 'ashlar volume create large --size 6G --api shop.json' quota
    follow 'Work across projects'
    follow 'Set a quota'
    printed '20 GiB'
    follow 'Move a volume to another project'
    run node1 'ashlar volume show catalog --api shop.json'
    follow 'Delete a project'
    refused node1 'ashlar project show shop' shop
}

api_access() {
    local tools old_ca
    guide=$guides/api-access.md
    follow 'Manage the cluster from another machine'
    printed node3
    tools=$("$repository/ops/scripts/grpc-tools")
    cp "$tools/bin/grpcurl" "$work/node1/usr/local/bin"
    cp --recursive "$tools/python" "$work/node1/opt"
    follow 'On a node'
    run node1 'ashlar volume wait from-grpcurl'
    follow 'From another machine' "s/node2:/$SUBNET.2:/"
    printed '"displayName": "node3".*ashlar.v1.VolumeService'
    follow 'Python' 's|^python3|PYTHONPATH=/opt/python &|'
    printed 'from-grpcurl 67108864 .*from-grpcurl 67108864 '
    follow 'Audit API calls'
    printed 'CreateVolume.*from-grpcurl'
    old_ca=$(on node1 'jq .ca_certificate inventory.json')
    follow 'Rotate the cluster CA'
    follow 'Refresh the clients'
    [ "$(on node1 'jq .ca_certificate inventory.json')" != "$old_ca" ] || fail "the credential has the old CA"
    run node1 'ashlar volume list --api inventory.json'
    delete_volumes from-grpcurl
}

monitoring() {
    local server trust='--ca-file services.pem'
    guide=$guides/monitoring.md
    start_receivers
    cp "$work/services.pem" "$work/node1/root"
    run node1 'echo secret > password.txt'
    follow 'Mail' "s|smtp://mail.example.com:587|smtps://$OUTSIDE $trust|"
    grep 'RCPT TO:<root' "$work/inbox.25"
    grep 'RCPT TO:<ops@example.com>' "$work/inbox.465"
    follow 'Webhooks' "s|chat.example.com/hooks/TOKEN|$OUTSIDE/hooks/secret $trust|"
    ip link set node3 nomaster
    wait_until "the webhook reports the outage" grep 'node3 is down' "$work/inbox.443"
    ip link set node3 master switch
    wait_until "the cluster is healthy" is_healthy
    follow 'When deliveries fail'
    printed 'chat'
    follow 'Metrics'
    for server in "${SERVERS[@]}"; do
        filter "$server" "ip saddr $OUTSIDE tcp dport 9420 accept; $(documented_rules)"
        curl --silent --fail --noproxy '*' "http://$SUBNET.${server#node}:9420/metrics" | grep --count '^ashlar_'
    done
}

backups() {
    local s3="s/=ACCESS_KEY/=tester/; s/=SECRET_KEY/=q7Zr2mXw9LpT4vKd/; s/BUCKET/backups/"
    guide=$guides/backups.md
    follow 'Add a target'
    follow 'Use a directory'
    follow 'Make a backup'
    printed 'db@tuesday completed: incremental'
    follow 'Make backups on a schedule'
    follow 'Find damage'
    follow 'Restore'
    has_content /restored/day tuesday
    expect node1 'debugfs -R "cat name" db.raw' original
    follow 'Keep a standby'
    printed 'spare promoted'
    follow 'Restore into the existing volume'
    has_content /data/day monday
    follow 'Delete'
    refused node1 'ashlar backup show db@monday' monday
    start_s3
    follow 'Use an S3 bucket' "$s3; s|https://s3.example.com|http://$OUTSIDE:9000|"
    follow 'Credentials' "$s3"
    follow 'Slow links'
    run node1 'ashlar backup verify db@first --target offsite && ashlar backup target remove offsite --force'
    run "$HOST" 'ashlar volume detach db-tuesday'
    delete_volumes db-tuesday spare
}

policies() {
    guide=$guides/policies.md
    follow 'Back up every volume'
    follow 'Change a policy'
    printed 'daily at 02:30 \(Europe/Berlin\)'
    follow 'Protect one volume'
    printed 'db@noon'
    follow 'Select volumes'
    follow 'Snapshot volumes together'
    printed 'covers 2 volumes'
    follow 'Delete a policy'
    refused node1 'ashlar policy show nightly' nightly
    delete_volumes db-log
}

disks() {
    local name uuid
    guide=$guides/disks.md
    for name in nvme2n1 nvme3n1 nvme4n1; do
        add_disk node2 "$name" 100G
    done
    # This puts a replica on the disks.
    run node1 'ashlar volume set db --replicas 3 && ashlar volume wait db'
    follow 'Add disks'
    follow 'Replace a disk'
    uuid=$(on node1 'ashlar device list' | awk '/nvme3n1/ { print $1 }')
    run node2 'systemctl stop ashlard && rm -r /dev/nvme3n1 /sys/block/nvme3n1 && systemctl start ashlard'
    wait_until "the disk is missing" on node1 'ashlar cluster check | grep DeviceMissing'
    follow 'Replace a failed disk' "s/DEVICE_UUID/$uuid/"
    follow 'Remove a disk'
    expect node1 'ashlar device list | grep node2' nvme4n1
    [[ $output != *nvme[123]n1* ]] || fail "node2 still has an old disk"
    follow 'Scrub a volume'
    run node1 'ashlar device replace node2:/dev/nvme4n1 /dev/nvme1n1 --force && ashlar volume set db --replicas 2 --yes'
}

nodes() {
    guide=$guides/nodes.md
    # A container cannot reboot.
    follow 'Reboot a node' 's/systemctl reboot/systemctl restart ashlard/'
    printed 'maintenance of node node2 ended'
    follow 'Take a node down for maintenance'
    printed 'node node2 drained'
    reinstall node4
    follow 'Add a node'
    # This puts a replica on the new node.
    run node1 'ashlar volume set db --replicas 3 && ashlar node drain node3 && ashlar node uncordon node3'
    expect node1 'ashlar replica list db' node4
    follow 'Remove a node'
    run node1 '! ashlar node list | grep node4'
    run node1 'ashlar volume set db --replicas 2 --yes'
    follow 'Speed up or slow down a rebuild'
    on_servers 'systemctl stop ashlard'
    on_servers 'systemctl start ashlard'
    follow 'All nodes were down'
}

encryption() {
    local newest_key='s/KEY_ID/$(tail --lines 1 keyring | cut -d : -f 2)/'
    guide=$guides/encrypt-volumes.md
    follow 'Set up a master key' "$newest_key"
    follow 'Create encrypted volumes'
    printed 'vault created: 1 GiB, encrypted'
    run "$HOST" 'echo secret > /vault/file && sync -f /vault'
    follow 'Rotate the master key' "$newest_key"
    printed ' unused'
    has_content /vault/file secret
    run "$HOST" 'ashlar volume detach vault'
    delete_volumes vault
    follow 'Encrypt an existing volume'
    expect node1 'ashlar volume show db' 'encrypted under master key'
}

performance() {
    guide=$guides/performance.md
    follow 'Find out why a volume is slow'
    follow "Limit a volume's I/O" '/limit 0/ i ashlar volume show db'
    printed 'db: I/O limit 5000 IOPS'
    run node1 "! ashlar volume show db | grep 'I/O limit'"
    follow 'Measure performance'
    printed 'IOPS'
    follow 'Change the delay'
    follow 'Turn it off for a volume'
    follow 'Databases that replicate themselves'
    expect node1 'ashlar replica list pg-2' node3
    follow 'Change the write cache mode'
    expect node1 'ashlar volume show pg-0' 'write cache write-through'
    delete_volumes pg-0 pg-1 pg-2
}

host_access() {
    guide=$guides/host-access.md
    kill -KILL "${host_pid[web1]}"
    HOST=web2
    HOST_ADDRESS=$SUBNET.101
    add_host
    wait_until "web2 has booted" has_booted web2
    follow 'Add a host' "s/HOST_NQN/$(host_nqn)/"
    follow "Change a host's volumes"
    refused web2 'ashlar volume attach db --api web2.json' web1
    follow 'Take a volume from a dead host'
    follow 'Move a volume to another host'
    follow 'Retire or distrust a host'
    refused node1 'ashlar volume show db --api web1.json' 'credential|certificate'
}

recovery() {
    local procedure
    guide=$guides/recovery.md
    run node1 'ashlar volume set db --replicas 3 && ashlar volume wait db && ashlar backup create db@last'
    for procedure in salvage recover_from_devices move_devices recover_the_quorum recover_from_backups; do
        log "== $procedure"
        "$procedure"
        cluster_is_intact
    done
}

lose_all_state_directories() {
    local server
    on_servers 'systemctl stop ashlard'
    for server in "${SERVERS[@]}"; do
        reinstall "$server"
    done
}

salvage() {
    run node1 'rm -f db.raw && systemctl stop ashlard'
    # The node cannot know that it has missed no write since it stopped, so the command fails.
    follow 'Salvage a volume from its devices' \
        's/ashlar device salvage/! &/; /volume import/ i systemctl start ashlard && ashlar cluster wait'
    printed 'may have missed writes.* 0 B missing'
    expect node1 'debugfs -R "cat name" db.raw' original
}

recover_from_devices() {
    local interrupt='until grep -w ready restore.log; do sleep 1; done; kill -INT $(pgrep --parent $!); wait $!'
    lose_all_state_directories
    follow 'Recover a cluster from its devices' "/--restore-from/ s/\$/ \&> restore.log \& $interrupt/"
    follow 'After the recovery' "s/web1/$HOST/g; s/HOST_NQN/$(host_nqn)/"
    run node1 'ashlar backup target add nas /srv/backups --key-file backup.key'
    run node1 'ashlar backup recover --yes --old-cluster-gone'
    delete_volumes db2
}

# join_anew SERVER
join_anew() {
    reinstall "$1"
    run "$1" "ashlar cluster join $(on node1 'ashlar cluster token')"
}

move_devices() {
    join_anew node4
    run node3 'systemctl stop ashlard'
    plug_disk node4 nvme2n1 "$work/node3-nvme1n1.disk"
    follow 'Move devices to another node'
    expect node1 'ashlar replica list db' node4
}

# node4 has taken the place of node3.
recover_the_quorum() {
    run node2 'systemctl stop ashlard'
    run node4 'systemctl stop ashlard'
    follow 'Recover a lost quorum' 's/node3/node4/'
    join_anew node2
    run node1 'ashlar device add node2:/dev/nvme1n1 --force && ashlar volume set db --replicas 2 --yes'
}

recover_from_backups() {
    lose_all_state_directories
    form_the_cluster 's/device add/& --force/'
    run node1 '[ ! -e keyring ] || ashlar key activate "$(tail --lines 1 keyring | cut -d : -f 2)"'
    follow 'Steps' 's/backup recover/& --yes --old-cluster-gone/'
    run "$HOST" 'ashlar volume detach db --force'
    run node1 "rm $HOST.json"
    mount_the_volume
}

[ $# = 1 ] || STEPS=("${@:2}")
for step in set_up "${STEPS[@]}"; do
    log "== $step"
    "$step"
    cluster_is_intact
done
log passed
