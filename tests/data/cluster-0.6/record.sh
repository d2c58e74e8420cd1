#!/usr/bin/env bash
# Runs a cluster of three nodes and a Linux host, cuts their power, and archives what is left. See README.md.
#
# Usage: tests/data/cluster-0.6/record.sh DIRECTORY ARCHIVE
#
# DIRECTORY has `ashlar` and `ashlard`. Needs root for its loop devices, and what `make test` installs.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
scripts=$here/../../../ops/scripts
# shellcheck source=/dev/null
. "$scripts/help.bash"

if [ $$ != 1 ]; then
    kernel=$("$scripts/guest-kernel" 6.12)
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    unshare --net --mount --uts --pid --fork --kill-child --mount-proc \
        "$0" "$(realpath "$1")" "$(realpath "$2")" "$kernel" "$work"
    exit
fi
PATH=$1:$PATH:/usr/sbin:/sbin
archive=$2
kernel=$3
work=$4

web=nqn.2026-01.com.example:web
keyed=nqn.2026-01.com.example:keyed
declare -A address=([a]=192.0.2.1 [b]=192.0.2.2 [c]=192.0.2.3) pid
export ASHLAR_API=/run/sample/a/state/api.sock

eventually() {
    for _ in {1..300}; do
        if "$@" > /dev/null 2>&1; then return; fi
        sleep 0.2
    done
    "$@"
}

# put VOLUME OFFSET BYTES LETTER
put() {
    head -c "$3" /dev/zero | tr '\0' "$4" | ashlar io write --yes --fua --volume "$1" --offset "$2" --host-nqn $web
}

create() {
    ashlar volume create "$@" --size 8M
    ashlar volume wait "$1"
}

# volume_is VOLUME JQ-CONDITION
volume_is() {
    ashlar volume show "$1" -o json | jq --exit-status ".volumes[0] | $2"
}

degraded_replicas_are() {
    ashlar replica list --degraded -o json | jq --exit-status ".replicas | length == $1"
}

start() {
    sync "$1" "$1/ashlard.toml" "$1/keyring"
    ashlard --config "$1/ashlard.toml" 2>> "$work/$1.log" &
    pid[$1]=$!
}

# Gives each machine an address, and each node a file system of its own.
prepare_machines() {
    hostname sample
    ip link set lo up
    # The first address is the source of all connections, so that no host seems to run on a node.
    for last in 9 1 2 3; do ip address add "192.0.2.$last/24" dev lo; done
    mount -t tmpfs none /run
    mkdir /run/sample
    cd /run/sample
    mkdir a b c admin backups listings web
    key=$(ashlar key generate admin/keyring)
    for node in a b c; do
        truncate --size 4G "$work/$node.ext4"
        mkfs.ext4 -q "$work/$node.ext4"
        mount -o loop "$work/$node.ext4" $node
        cp admin/keyring $node
        cat > $node/ashlard.toml << END
state.directory = "/run/sample/$node/state"
encryption.keyring = "/run/sample/$node/keyring"
cores = { count = 1, pin = false, spin_us = 0 }
buffers = { blocks = 256, capsules = 64, slices = 32 }
metrics.enabled = false
portal = [{ listen = "${address[$node]}:4420" }]
cluster = { name = "$node", listen = "${address[$node]}:4421", topology.zone = "$node", slow_threshold_ms = 60000 }
END
    done
    rm admin/keyring
}

form_cluster() {
    for node in a b c; do start $node; done
    ashlar cluster init
    ashlar rebalance pause
    for node in b c; do ashlar cluster join "$(ashlar cluster token)" --api $node/state/api.sock; done
    for node in a b c; do fallocate --length 1G $node/added.img; done
    ashlar device add "a:$PWD/a/added.img" "c:$PWD/c/added.img"
    ashlar device add "b:$PWD/b/added.img" --non-atomic-writes
    eventually ashlar key activate "$key"
    ashlar trash set --retention 3d
    ashlar rebalance set --locality-delay 30m
    ashlar project create shop --quota 1G
}

create_volumes() {
    create db --replicas 3 --host $web --label tier=gold --iops-limit 5000 --protect
    put db 1M 8192 a
    ashlar snapshot create db@first
    put db 1028K 4096 b
    ashlar volume clone db@first copy --host $web
    put copy 0 4096 c
    create vault --host $web --encrypted
    put vault 0 4096 d
    ashlar policy set vault@daily --snapshots --every 1m --window 0s --keep 1
    create shop/cart --host $web --block-size 512 --provisioning thin
    put shop/cart 512 512 e
    create trashed --host $web --label tier=bronze
    put trashed 4M 4096 f
    ashlar policy set trashed@daily --snapshots --at 03:00 --keep 3
    ashlar volume delete trashed --yes
    create busy --replicas 3 --host $web
    create files
    create disk
    create scratch
    create reserved --host $web --host nqn.2026-01.com.example:holder
    put reserved 0 4096 h

    ashlar node cordon a
    create resyncing --host $web
    ashlar node uncordon a
    put resyncing 0 8M i
}

# Gives each node a second device and restarts it. That also moves the state from the write-ahead logs of its databases
# into their tables, as on a node that has run for long.
add_configured_pools() {
    local -A class=([a]=full [b]=slow [c]=slow)
    for node in a b c; do
        ashlar device format --create 1G $node/configured.img
        cat >> $node/ashlard.toml << END
pool = [{ name = "${class[$node]}", class = "${class[$node]}" }]
device = [{ path = "/run/sample/$node/configured.img", pool = "${class[$node]}" }]
END
        kill "${pid[$node]}"
        wait "${pid[$node]}"
        start $node
        ashlar cluster wait --api $node/state/api.sock
        eventually degraded_replicas_are 0
    done
    eventually create degraded --class slow --host $web
    put degraded 0 8192 g

    # One block in each extent of 4 MiB allocates all of the volume.
    bytes=$(ashlar pool list -o json | jq '.. | objects | select(.class == "full") | .available_bytes')
    ashlar volume create full --class full --replicas 1 --size "$bytes" --host $web
    for ((offset = 0; offset < bytes; offset += 4 << 20)); do put full $offset 4096 j 2> /dev/null; done
}

create_hosts_and_credentials() {
    create secure --host $web
    put secure 0 4096 k
    ashlar volume revoke secure $web
    ashlar host create $keyed --generate host,controller,tls
    ashlar host keys $keyed -o json | jq -r .host_key > admin/previous.key
    ashlar host rotate $keyed --generate host
    for kind in host controller tls; do
        ashlar host keys $keyed -o json | jq -r ".${kind}_key" > admin/$kind.key
    done
    ashlar volume grant secure $keyed
    ashlar volume set secure --require authentication,tls

    ashlar credential create alice admin/alice.json --role admin
    ashlar credential create bob admin/bob.json --role viewer --api admin/alice.json
    ashlar credential create carol admin/carol.json --role admin --project shop --api admin/alice.json
    ashlar credential create web1 "$work/web1.json" --host $web-1 --volume files,disk,scratch --api admin/alice.json
    ashlar credential create deleted admin/deleted.json --role admin
    ashlar credential delete deleted
    ashlar cluster rotate-ca
    ashlar cluster token --api admin/alice.json > admin/token
}

# Serves mail and webhooks, because a receiver is added only if it accepts a test.
create_receivers() {
    (
        cd "$work"
        touch index
        printf '%s\n' '[ca]' default_ca=own '[own]' database=index new_certs_dir=. rand_serial=yes policy=any \
            copy_extensions=copy '[any]' commonName=supplied > ca.conf
        openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout mail.key -out mail.csr \
            -subj /CN=localhost -addext subjectAltName=DNS:localhost
        openssl ca -batch -config ca.conf -selfsign -keyfile mail.key -in mail.csr -md sha256 -notext -out mail.pem \
            -startdate 19700101000000Z -enddate 99991231235959Z
    )
    cp "$work"/mail.{key,pem} admin
    cat > "$work/smtp" << 'END'
if [ "$1" = plain ]; then printf '220 sample\r\n'; fi
while read -r verb _; do
    case $verb in
        EHLO) printf '250-sample\r\n250-STARTTLS\r\n250 AUTH PLAIN\r\n' ;;
        STARTTLS*) printf '220 ready\r\n' && exec socat - TCP:127.0.0.1:465 ;;
        AUTH) printf '235 welcome\r\n' ;;
        DATA*) printf '354 continue\r\n' && sed -n '/^\.\r$/q' && printf '250 queued\r\n' ;;
        *) printf '250 ok\r\n' ;;
    esac
done
END
    cat > "$work/http" << 'END'
sed -n '/^\r$/q'
printf 'HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n'
cat > /dev/null
END
    socat TCP-LISTEN:587,fork,reuseaddr "EXEC:bash $work/smtp plain" &
    socat OPENSSL-LISTEN:465,fork,reuseaddr,cert=admin/mail.pem,key=admin/mail.key,verify=0 \
        "EXEC:bash $work/smtp encrypted" 2> /dev/null &
    socat TCP-LISTEN:8080,fork,reuseaddr "EXEC:bash $work/http" &
    eventually ashlar notification add chat --webhook http://192.0.2.9:8080/hooks/secret-path
    eventually ashlar notification add ops --mail ops@example.com --server smtp://localhost:587 \
        --user ashlar@example.com --password-file <(echo secret-password) --ca-file admin/mail.pem
    ashlar notification add relay --mail oncall@example.com --server smtp://192.0.2.9:587
}

create_backups_and_policies() {
    printf '3c%.0s' {1..32} > "$work/backup.key"
    ashlar backup target add nas "$PWD/backups" --key-file "$work/backup.key"
    ashlar backup create db@full
    ashlar backup create vault@full
    ashlar backup restore db spare --standby --poll 1h --label policies=none
    eventually volume_is spare '.population.applied_time'

    until ashlar snapshot list vault | grep daily-; do sleep 1; done
    ashlar policy set vault@daily --snapshots --at 03:00 --keep 1
    ashlar policy set nightly --default --target nas --at 02:30 --time-zone Europe/Berlin --keep-daily 7 --keep-weekly 4
    ashlar policy set db@weekly --target nas --cron '0 1 * * SUN' --keep 5
    ashlar policy set gold --label tier=gold --group-by tier --snapshots --at 04:00 --keep 2
    ashlar policy set carts --project shop --volume cart --snapshots --at 05:00 --keep 6
}

# Boots a Linux host, which attaches three volumes, detaches one of them, and reserves another with nvme-cli.
start_host() {
    local root=$work/root
    primary=$(ashlar volume show reserved -o json | jq -r '.volumes[0].primary_node')
    subsystem=$(ashlar volume show reserved -o json | jq -r '.volumes[0].subsystem_nqn')
    mkdir -p "$root"/{bin,dev,etc,proc,run,sys,tmp,usr/bin}
    for program in ashlar blkid blockdev busybox chattr e2fsck mkfs.ext4 mount nvme umount unshare wipefs; do
        cp "$(type -P $program)" "$root/usr/bin"
        { ldd "$(type -P $program)" || true; } | { grep -o '/[^ ]*' || true; } | xargs -r cp --parents -t "$root"
    done
    for applet in $(busybox --list); do ln -s /usr/bin/busybox "$root/bin/$applet"; done
    rm "$root/bin/sh"
    cp "$(type -P dash)" "$root/bin/sh"
    modprobe --dirname "$kernel" --set-version "$(cat "$kernel/release")" --show-depends --all \
        virtio_pci virtio_net nvme-tcp ext4 crc32c_generic | awk '$1 == "insmod" && !seen[$2]++ { print $2 }' |
        while read -r module; do cp "$module" "$root" && echo "${module##*/}"; done > "$root/modules"
    cp "$work/web1.json" "$root"
    # The guest has no udev, so this creates the link that an attach checks.
    cat > "$root/bin/udevadm" << 'END'
#!/bin/sh
mkdir -p /dev/ashlar
if [ "$1 $2" = "trigger --settle" ]; then ln -sf "$3" "/dev/ashlar/$VOLUME"; fi
END
    cat > "$root/init" << END
#!/bin/sh -ex
export PATH=/usr/bin:/bin
mount -t devtmpfs dev /dev
mount -t proc proc /proc
mount -t sysfs sys /sys
for module in \$(cat /modules); do insmod /\$module; done
ip address add 10.0.2.15/24 dev eth0
ip link set eth0 up
ip route add default via 10.0.2.2
hostname web1
mkdir /etc/nvme
echo $web-1 > /etc/nvme/hostnqn
echo 5a3b1e0f5a3b1e0f5a3b1e0f5a3b1e0f > /etc/machine-id

nvme connect -t tcp -a ${address[$primary]} -n $subsystem \\
    --hostnqn nqn.2026-01.com.example:holder --hostid 5a3b1e0f-0000-4000-8000-000000000001
until [ -b /dev/nvme0n1 ]; do sleep 1; done
nvme resv-register /dev/nvme0n1 --rrega=0 --nrkey=0xa --cptpl=3
nvme resv-acquire /dev/nvme0n1 --racqa=0 --rtype=1 --crkey=0xa

VOLUME=scratch ashlar volume attach scratch --api /web1.json
ashlar volume detach scratch
VOLUME=disk ashlar volume attach disk --shared --read-only
VOLUME=files ashlar volume attach files --mount /data --mkfs --mount-options noatime,noinit_itable
echo monday > /data/day
fsfreeze --freeze /data
tar -c -C / etc/machine-id etc/nvme etc/systemd etc/udev var/lib/ashlar-attach | base64 > /dev/ttyS1
echo attached
sleep 1d
END
    chmod +x "$root/init" "$root/bin/udevadm"
    (cd "$root" && find . | busybox cpio -o -H newc) > "$work/initramfs"
    qemu-system-x86_64 -nodefaults -display none -no-reboot -machine q35 -accel tcg -cpu max,-cx16 -m 2048 \
        -serial "file:$work/console" -serial "file:$work/host-files" -nic user,model=virtio-net-pci \
        -kernel "$kernel/vmlinuz" -initrd "$work/initramfs" \
        -append 'console=ttyS0 quiet panic=-1 mitigations=off tsc=reliable cryptomgr.notests no_timer_check' &
    host=$!
    until grep -qs ^attached "$work/console"; do
        kill -0 $host || { cat "$work/console" && exit 1; }
        sleep 1
    done
    tr -d '\r' < "$work/host-files" | base64 --decode | tar -x -C web
    ashlar volume export files - | sha256sum | cut -d ' ' -f 1 > admin/files.sha256
}

leave_replicas_behind() {
    ashlar volume move degraded b
    ashlar volume move resyncing b
    ashlar volume move busy a
    ashlar volume set resyncing --resync-limit 4K
    kill -KILL "${pid[c]}"
    wait "${pid[c]}" || true
    mv c/configured.img c/unplugged.img
    put degraded 4096 8192 m
    put resyncing 1M 6M n
    start c
    eventually degraded_replicas_are 2
    eventually volume_is resyncing '.blocks.copied > 0'
    # The standby does not poll again before the power fails.
    put db 2M 4096 l
    ashlar backup create db@incremental
}

cut_power() {
    ashlar cluster backup admin/cluster.backup
    put db 5M 1M o
    for words in {backup,backup-target,credential,device,host,key,node,notification,policy,project,trash}-list \
        snapshot-list-{db,vault} volume-show rebalance-status; do
        IFS=- read -ra command <<< "$words"
        ashlar "${command[@]}" -o json > "listings/$words.json"
    done
    ashlar replica list --degraded
    ashlar status

    ashlar io verify --volume busy --host-nqn $web --state admin/busy.state --phase write --fua --length 32K \
        --size 4K --rate 20 --time 1m --reconnect 1s &
    writer=$!
    # The acknowledged generations follow a header of 4 KiB.
    eventually sh -c 'tail -c +4097 admin/busy.state | tr -d "\0" | grep -a .'
    # The writes of the last moment reach only some replicas.
    kill -STOP "${pid[c]}"
    sleep 0.15
    kill -STOP "${pid[a]}" "${pid[b]}" $host
    for node in a b c; do xfs_io -x -c shutdown $node; done
    kill -KILL "${pid[@]}" $host
    date --utc '+The power failed at %FT%TZ (%s).'
    wait "${pid[@]}" $host $writer || true
    for node in a b c; do
        eventually umount $node
        mount -o loop "$work/$node.ext4" $node
    done
}

prepare_machines
trap '[ $? = 0 ] || tail -n 15 "$work"/*.log' EXIT
form_cluster
create_volumes
create_hosts_and_credentials
create_receivers
create_backups_and_policies
add_configured_pools
start_host
leave_replicas_behind
cut_power
for device in */*.img; do fallocate --dig-holes "$device"; done
tar --create --sparse --exclude '*.sock' --exclude 'LOG*' --exclude ballast --exclude lost+found -- * |
    zstd -19 --long=27 --force -o "$archive"
