# Builds the storage stacks that the benchmarks compare, Ashlar and md raid1 behind nvmet, and connects this machine's
# kernel to them over loopback. For POSIX shells with `set -eu`, as root, in a guest or on real hardware.
#
# A function registers its undo step before it changes anything, so `tear_down` also works after an interrupt.
ADDRESS=127.0.0.1
# Not the default ports, which an installed node would be using.
PORT=14420
CLUSTER_PORT=14421
HOST_ID=a5b1a1d0-0000-4000-8000-0000000000be
NVMET=/sys/kernel/config/nvmet
# Room for md's superblock and bitmap at the start of each member.
MD_METADATA_MIB=4
# Of the starvation report.
READERS=6
# About a minute.
RETRIES_MAX=300
WORK=$(mktemp -d)
export ASHLAR_API="$WORK/state/api.sock"
unset ASHLAR_CONTEXT ASHLAR_PROJECT
undo_steps=

# nvme-tcp can send from the submitting process, without MSG_NOSIGNAL, to a target that has just closed the connection.
trap '' PIPE

die() {
    echo "bench: $*" >&2
    exit 1
}

# quietly COMMAND...: shows the output only if the command fails.
quietly() {
    "$@" > "$WORK/output" 2>&1 && return
    echo "bench: '$*' failed:" >&2
    cat "$WORK/output" >&2
    return 1
}

# retry COMMAND...
retry() {
    retries=0
    while [ $retries -lt $RETRIES_MAX ]; do
        "$@" > /dev/null 2>&1 && return
        retries=$((retries + 1))
        sleep 0.2
    done
    quietly "$@"
}

# defer WORDS...: registers a command for `tear_down`.
defer() {
    undo_steps="$* || undo_status=1; $undo_steps"
}

# Removes the current stack, from the top down. Continues after a step that fails, and then fails.
tear_down() {
    undo_status=0
    eval "$undo_steps"
    undo_steps=
    return $undo_status
}

# start_node TABLES: starts a one-node cluster without devices. TABLES is part of its configuration.
start_node() {
    rm -rf "$WORK/state"
    cat > "$WORK/ashlard.toml" << END
$1
[state]
directory = "$WORK/state"
[metrics]
enabled = false
[[portal]]
listen = "$ADDRESS:$PORT"
[cluster]
name = "bench"
listen = "$ADDRESS:$CLUSTER_PORT"
END
    node=
    defer stop_node
    # In a session of its own, so that Ctrl-C does not stop it while the host still has I/O in flight.
    setsid ashlard --config "$WORK/ashlard.toml" > "$WORK/ashlard.log" 2>&1 & node=$!
    retry has_started
    kill -0 "$node" 2> /dev/null || die "ashlard failed to start"
    quietly ashlar cluster init
}

has_started() {
    grep -q 'ready portals=' "$WORK/ashlard.log" || ! kill -0 "$node"
}

stop_node() {
    [ -n "$node" ] || return 0
    stopped_node=$node
    node=
    kill "$stopped_node" 2> /dev/null || true
    wait "$stopped_node" && return
    echo "bench: ashlard exited with an error:" >&2
    tail -n 20 "$WORK/ashlard.log" >&2
    return 1
}

# create_volume OPTIONS...: sets NQN.
create_volume() {
    quietly ashlar volume create db --block-size 4096 --allow-any-host "$@"
    quietly ashlar volume wait db
    NQN=$(ashlar volume show db -o json | sed -n 's/^ *"subsystem_nqn": "\(.*\)".*/\1/p')
}

# A degraded mirror would be faster.
check_volume() {
    ashlar volume show db -o json | grep -q VOLUME_HEALTH_HEALTHY ||
        die "the volume became degraded: $(tail -n 20 "$WORK/ashlard.log")"
}

# create_array MIB DEVICE DEVICE: creates a raid1 with a write-intent bitmap, and sets ARRAY.
create_array() {
    modprobe raid1
    array_number=100
    while [ -e /sys/block/md$array_number ]; do
        array_number=$((array_number + 1))
    done
    ARRAY=/dev/md$array_number
    defer stop_array
    quietly mdadm --create $ARRAY --run --level=1 --raid-devices=2 --metadata=1.2 --bitmap=internal --assume-clean \
        --data-offset=${MD_METADATA_MIB}M --size="$1"M "$2" "$3"
}

stop_array() {
    # udev may still have it open.
    [ ! -e "/sys/block/${ARRAY##*/}" ] || retry mdadm --stop "$ARRAY"
}

check_array() {
    [ "$(cat "/sys/block/${ARRAY##*/}/md/degraded")" = 0 ] || die "$ARRAY became degraded"
}

# export_with_nvmet DEVICE...: creates a subsystem with a namespace for each device, and sets NQN.
export_with_nvmet() {
    modprobe nvmet-tcp
    [ -d $NVMET ] || mount -t configfs none /sys/kernel/config
    NQN=nqn.2026-01.io.ashlar:bench-$$
    subsystem=$NVMET/subsystems/$NQN
    port_number=1
    while [ -e $NVMET/ports/$port_number ]; do
        port_number=$((port_number + 1))
    done
    port=$NVMET/ports/$port_number
    defer remove_export
    mkdir "$subsystem" $port
    echo 1 > "$subsystem"/attr_allow_any_host
    nsid=0
    for exported; do
        nsid=$((nsid + 1))
        mkdir "$subsystem"/namespaces/$nsid
        printf %s "$exported" > "$subsystem"/namespaces/$nsid/device_path
        echo 1 > "$subsystem"/namespaces/$nsid/enable
    done
    echo tcp > $port/addr_trtype
    echo ipv4 > $port/addr_adrfam
    echo $ADDRESS > $port/addr_traddr
    echo $PORT > $port/addr_trsvcid
    ln -s "$subsystem" $port/subsystems/
}

remove_export() {
    rm -f "$port/subsystems/$NQN"
    for directory in "$port" "$subsystem"/namespaces/* "$subsystem"; do
        [ ! -d "$directory" ] || rmdir "$directory" || return
    done
}

# connect CONTROLLERS DISKS: connects to the subsystem NQN, waits for that many block devices, and sets DISKS to them.
connect() {
    modprobe nvme-tcp
    defer quietly nvme disconnect -n "$NQN"
    # If the target fails, I/O must fail too, or fio could not be stopped.
    options=transport=tcp,traddr=$ADDRESS,trsvcid=$PORT,nqn=$NQN,ctrl_loss_tmo=10,duplicate_connect
    for _ in $(seq "$1"); do
        # nvme-cli refuses a second controller.
        echo "$options,hostnqn=nqn.2014-08.org.nvmexpress:uuid:$HOST_ID,hostid=$HOST_ID" > /dev/nvme-fabrics ||
            die "failed to connect to $NQN; see dmesg"
    done
    retry find_disks "$2"
}

# find_disks COUNT
find_disks() {
    DISKS=
    disk_count=0
    for entry in /sys/block/nvme*; do
        # With multipath, the paths are listed too, but have no device file.
        if [ -b "/dev/${entry##*/}" ] && grep -qxF "$NQN" "$entry"/device/subsysnqn; then
            DISKS="${DISKS:+$DISKS }/dev/${entry##*/}"
            disk_count=$((disk_count + 1))
        fi
    done
    [ $disk_count = "$1" ]
}

# run_fio OPTIONS...: fails on any I/O error.
run_fio() {
    defer stop_fio
    # In the background, because the shell handles a signal only after a foreground command has ended.
    fio --bs=4k --direct=1 --thread --norandommap --gtod_reduce=1 --clocksource=clock_gettime --disk_util=0 \
        --eta=never --output-format=terse --terse-version=3 --output="$WORK/fio.out" "$@" > "$WORK/fio.log" 2>&1 &
    fio=$!
    wait $fio || die "fio failed: $(cat "$WORK/fio.log" "$WORK/fio.out")"
    fio=
}

stop_fio() {
    [ -n "${fio-}" ] || return 0
    kill "$fio" 2> /dev/null || true
    wait "$fio" || true
    fio=
}

# Prints the IOPS of each job of the last run, and its number of 4 KiB blocks.
fio_jobs() {
    # These fields are the IOPS and the KiB of reads and of writes.
    awk -F ';' '$1 == 3 { printf "%.0f %.0f\n", $8 + $49, ($6 + $47) / 4 }' "$WORK/fio.out"
}

# Prints the total IOPS of the last run.
fio_iops() {
    fio_jobs | awk '{ sum += $1 } END { printf "%.0f\n", sum }'
}

# Prints the rate of the slowest reader of the last run, divided by that of the fastest.
fio_fairness() {
    # This field is the bandwidth of reads.
    awk -F ';' '$1 == 3 { print $7 }' "$WORK/fio.out" | sort -n |
        awk 'NR == 1 { slowest = $1 } { fastest = $1 } END { printf "%.3f\n", slowest / fastest }'
}

# mirror_job SECONDS DISK...: the job of the mirror report. Its 32 threads are divided among the disks.
mirror_job() {
    mirror_seconds=$1
    shift
    mirror_jobs=
    for disk; do
        mirror_jobs="$mirror_jobs --name=mirror --filename=$disk --numjobs=$((32 / $#))"
    done
    run_fio --ioengine=libaio --rw=randwrite --iodepth=128 --size=32g --time_based --runtime="$mirror_seconds" \
        --randrepeat=0 --group_reporting $mirror_jobs
}

# starvation_job SECONDS MIB DISK...: the job of the starvation report. Its readers are divided among the disks, which
# are the same namespace. Each has a range of MIB and, if there are enough, a CPU of its own.
starvation_job() {
    starvation_seconds=$1
    reader_mib=$2
    shift 2
    readers=
    for reader in $(seq 0 $((READERS - 1))); do
        readers="$readers --name=reader --filename=$1 --offset=$((reader * reader_mib))m"
        readers="$readers --cpus_allowed=$((reader % $(nproc)))"
        [ $# = 1 ] || shift
    done
    run_fio --ioengine=libaio --rw=read --bs=128k --iodepth=16 --size="$reader_mib"m --time_based \
        --runtime="$starvation_seconds" $readers
}
