#!/bin/sh
# Runs the fio jobs of the three reports in docs/performance.md on blank devices: directly, behind nvmet, and through
# Ashlar. Overwrites the devices, and erases them at the end, also after an error or an interrupt.
#
# Usage: ops/scripts/bench --devices PATH... [--cores N] [--seconds N] [--span MIB]
#
#   --cores N     Ashlar's data cores [default: one per CPU]
#   --seconds N   duration of each measurement [default: 10]
#   --span MIB    the part of each device that is written for the read jobs, up to 32768 [default: 8192]
set -eu
PATH=$PATH:/usr/sbin:/sbin
. "${0%/*}/lib.sh"

# A segment of a volume, and the size of the mirror.
SEGMENT_MIB=32768
# Also holds the metadata and the pool's reserve.
DEVICE_GIB_MIN=40

devices=
tables=
seconds=10
span_mib=8192
# Empty until all devices have been found blank.
claimed=

erase() {
    # The kernel may hold a device for a moment after its user has gone. A discard need not change what is read.
    retry blkdiscard --force --length 1MiB --zeroout "$1" || return
    blkdiscard --force "$1" > /dev/null 2>&1 && is_erased "$1" && return
    echo "bench: $1 does not erase discarded blocks; writing zeros, which can take long" >&2
    quietly blkdiscard --force --zeroout "$1"
}

# is_erased DEVICE: checks blocks that every job writes, after the first MiB. They may read as zeros or as ones.
is_erased() {
    [ "$(dd if="$1" bs=1M skip=1 count=7 iflag=direct 2> /dev/null | tr -d '\000\377' | wc -c)" = 0 ]
}

clean_up() {
    status=$?
    # Commands inherit this, so a second Ctrl-C cannot leave half a stack behind.
    trap '' HUP INT TERM
    tear_down || status=1
    for device in $claimed; do
        erase "$device" && continue
        echo "bench: failed to erase $device; run 'blkdiscard --force --zeroout $device'" >&2
        status=1
    done
    rm -rf "$WORK"
    exit $status
}

add_device() {
    [ -b "$1" ] || die "$1 is not a block device"
    device=$(readlink -f "$1")
    case " $devices " in
        *" $device "*) die "$1 is listed twice" ;;
    esac
    devices="$devices $device"
}

parse_arguments() {
    while [ $# -gt 0 ]; do
        case $1 in
            --devices) ;;
            --cores | --seconds | --span)
                [ "${2-0}" -gt 0 ] 2> /dev/null || die "$1 takes a number above 0"
                case $1 in
                    --cores) tables=$(printf '[cores]\ncount = %s' "$2") ;;
                    --seconds) seconds=$2 ;;
                    --span) span_mib=$2 ;;
                esac
                shift
                ;;
            -*) die "unknown option $1; see the usage in $0" ;;
            *) add_device "$1" ;;
        esac
        shift
    done
}

check_machine() {
    [ $# -ge 2 ] || die "a mirror needs at least two devices"
    [ "$span_mib" -ge $READERS ] && [ "$span_mib" -le $SEGMENT_MIB ] || die "--span takes $READERS to $SEGMENT_MIB"
    [ "$(id -u)" = 0 ] || die "md and nvmet need root"
    for program in ashlar ashlard blkdiscard fio mdadm nvme; do
        command -v $program > /dev/null || die "$program was not found; install it"
    done
    modprobe -a nvme-tcp nvmet-tcp raid1 || die "the kernel needs the modules nvme-tcp, nvmet-tcp and raid1"
}

# Accepts only the disks that Ashlar itself would offer for storage: local, unused and blank.
claim() {
    start_node "$tables"
    ashlar device scan -o json > "$WORK/blank.json"
    for device; do
        grep -qF "\"kernel_path\": \"$device\"" "$WORK/blank.json" && continue
        ashlar device scan --all >&2
        die "refusing to overwrite $device: it is not a whole, unused and blank disk"
    done
    for device; do
        [ "$(blockdev --getsize64 "$device")" -ge $((DEVICE_GIB_MIN << 30)) ] ||
            die "$device is smaller than $DEVICE_GIB_MIN GiB"
    done
    tear_down
    claimed=$*
}

# finish DEVICE...: removes the stack, so that the next one starts with erased devices.
finish() {
    tear_down
    for device; do
        erase "$device"
    done
}

# mirror DEVICE DEVICE
mirror() {
    mirror_job "$seconds" "$1"
    raw=$(fio_iops)
    finish "$1"

    create_array $SEGMENT_MIB "$1" "$2"
    export_with_nvmet "$ARRAY"
    connect 1 1
    mirror_job "$seconds" "$DISKS"
    kernel=$(fio_iops)
    check_array
    finish "$1" "$2"

    start_node "$tables"
    quietly ashlar device add "$1" "$2"
    create_volume --size ${SEGMENT_MIB}m --replicas 2 --failure-domain device
    connect 1 1
    mirror_job "$seconds" "$DISKS"
    check_volume
    echo "| mirror: writes per second | $raw | $kernel | $(fio_iops) |"
    finish "$1" "$2"
}

# read_jobs STACK RANGE...: a range is DISK:OFFSET_MIB. Saves the result of the scaling job in the file STACK, and with
# one range, that of the starvation job in STACK-starvation.
read_jobs() {
    result=$WORK/$1
    shift
    jobs=
    for range; do
        jobs="$jobs --name=read --filename=${range%:*} --offset=${range#*:}m"
    done
    run_fio --ioengine=libaio --rw=write --bs=128k --iodepth=8 --size="$span_mib"m $jobs
    run_fio --ioengine=libaio --rw=randread --iodepth=64 --numjobs=4 --size="$span_mib"m --time_based \
        --runtime="$seconds" --randrepeat=0 --group_reporting $jobs
    fio_iops > "$result"
    if [ $# = 1 ]; then
        starvation_job "$seconds" $((span_mib / READERS)) "${1%:*}"
        fio_fairness > "$result-starvation"
    fi
}

# from_start DISK...: prints a range for each disk.
from_start() {
    printf '%s:0 ' "$@"
}

# print_row FIGURE SUFFIX
print_row() {
    echo "| $1 | $(cat "$WORK/raw$2") | $(cat "$WORK/nvmet$2") | $(cat "$WORK/ashlar$2") |"
}

# scaling DEVICE...
scaling() {
    read_jobs raw $(from_start "$@")

    export_with_nvmet "$@"
    connect 1 $#
    read_jobs nvmet $(from_start $DISKS)
    finish "$@"

    # A segment for each device, so that all devices get the same number of shards.
    start_node "$tables"
    quietly ashlar device add --pool bench "$@"
    create_volume --size $(($# * SEGMENT_MIB))m --replicas 1
    connect 1 1
    read_jobs ashlar $(seq 0 $SEGMENT_MIB $((($# - 1) * SEGMENT_MIB)) | sed "s|^|$DISKS:|")
    print_row "scaling: reads per second from $# of the devices" ""
    finish "$@"
}

trap clean_up EXIT
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM
parse_arguments "$@"
set -- $devices
check_machine "$@"
# Ashlar locks its buffers, and needs a descriptor for each queue. It warns if the limits stay too low.
ulimit -l unlimited 2> /dev/null || true
ulimit -n 65536 2> /dev/null || true
claim "$@"

echo "| report | directly | nvmet, with md raid1 for the mirror | Ashlar |"
echo "|---|---|---|---|"
mirror "$1" "$2"
used=
for next; do
    used="$used $next"
    scaling $used
done
print_row "starvation: slowest ÷ fastest of $READERS readers" -starvation
