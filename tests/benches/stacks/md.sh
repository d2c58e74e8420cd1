# Runs the same fio jobs over NVMe/TCP on three mirrors of null_blk devices, and prints "iops STACK WORKLOAD IOPS" for
# each. Requires guest.sh.
VOLUME_MIB=128

# run_job DEVICE OPTIONS...
run_job() {
    job_device=$1
    shift
    run_fio --name=job --filename="$job_device" --ioengine=io_uring "$@"
}

# fill DEVICE: writes every block.
fill() {
    run_job "$1" --rw=write --bs=128k --iodepth=4
}

# workload NAME MILLISECONDS OPTIONS...: measures $DISKS, which belongs to $stack.
workload() {
    workload_name=$1
    workload_ms=$2
    shift 2
    run_job "$DISKS" --time_based --runtime="$workload_ms"ms "$@"
    echo "iops $stack $workload_name $(fio_iops)"
}

# measure STACK: runs all workloads on the subsystem $NQN.
measure() {
    stack=$1
    connect 1 1
    equal "block size of $stack" "$(blockdev --getss "$DISKS")" 4096
    equal "size of $stack" "$(blockdev --getsize64 "$DISKS")" $((VOLUME_MIB << 20))
    fill "$DISKS"
    run_job "$DISKS" --rw=randwrite --iodepth=128 --time_based --runtime=100ms

    # On one CPU, the target preempts fio after each submission. A queue only builds up if fio submits in batches.
    batches="--iodepth=128 --iodepth_batch_submit=32 --iodepth_batch_complete_min=32 --iodepth_batch_complete_max=128"
    workload write 300 --rw=randwrite --iodepth=1
    # Long enough for dm-integrity to cycle through its journal several times.
    workload write-batches 1000 --rw=randwrite $batches
    workload read 100 --rw=randread --iodepth=1
    workload read-batches 100 --rw=randread $batches
    workload write-sequential 200 --rw=write --bs=128k --iodepth=8
}

# measure_ashlar DEVICE DEVICE
measure_ashlar() {
    # Polling would take the only CPU from the host.
    start_node "$(printf '[cores]\ncount = 1\nspin_us = 0')"
    quietly ashlar device add "$@"
    create_volume --size ${VOLUME_MIB}m --replicas 2 --failure-domain device
    measure ashlar
    check_volume
    tear_down
}

# measure_md STACK DEVICE DEVICE
measure_md() {
    create_array $VOLUME_MIB "$2" "$3"
    export_with_nvmet "$ARRAY"
    measure "$1"
    check_array
    check "$ARRAY has a bitmap" grep bitmap: /proc/mdstat
    tear_down
}

# add_integrity NAME: creates /dev/mapper/NAME on /dev/NAME, with a journal and CRC-32C, as integritysetup would.
add_integrity() {
    sectors=$(((MD_METADATA_MIB + VOLUME_MIB) * 2048))
    check "adds dm-integrity to $1" dmsetup create "$1" \
        --table "0 $sectors integrity /dev/$1 0 4 J 3 block_size:4096 internal_hash:crc32c fix_padding"
    # A block has no valid checksum until it is written.
    fill "/dev/mapper/$1"
}

# Older kernels have the CPU's CRC-32C instruction in a module, which udev would load. Without it, they use a table.
modprobe --quiet crc32c-intel || true
modprobe dm-integrity
# Each stack gets two new devices.
create_devices 6 2
measure_ashlar /dev/nullb0 /dev/nullb1
measure_md md-bitmap /dev/nullb2 /dev/nullb3
add_integrity nullb4
add_integrity nullb5
measure_md md-integrity /dev/mapper/nullb4 /dev/mapper/nullb5
