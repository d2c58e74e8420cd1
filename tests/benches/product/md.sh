# Runs the same fio jobs over NVMe/TCP on three mirrors of null_blk devices, and prints "iops STACK WORKLOAD IOPS" for
# each. Requires tests/linux_host/lib.sh.
ADDRESS=127.0.0.1
PORT=4420
VOLUME_MIB=128
# Room for md's superblock and bitmap at the start of each member.
MD_METADATA_MIB=4
NVMET=/sys/kernel/config/nvmet
export ASHLAR_API=/tmp/state/api.sock
# The guest has no udev.
export MDADM_NO_UDEV=1 DM_DISABLE_UDEV=1

# run_fio NAME DEVICE OPTIONS...: aborts the script on any I/O error. The report is in /tmp/fio.out.
run_fio() {
    fio_name=$1
    fio_device=$2
    shift 2
    check "$fio_name" fio --name=job --filename="$fio_device" --bs=4k --direct=1 --ioengine=io_uring --thread \
        --norandommap --gtod_reduce=1 --clocksource=clock_gettime --disk_util=0 --eta=never \
        --output-format=terse --terse-version=3 --output=/tmp/fio.out "$@"
    [ $failures = 0 ]
}

# fill DEVICE: writes every block.
fill() {
    run_fio "fills $1" "$1" --rw=write --bs=128k --iodepth=4
}

# workload NAME MILLISECONDS OPTIONS...: measures $volume, which belongs to $stack.
workload() {
    workload_name=$1
    workload_ms=$2
    shift 2
    run_fio "$stack $workload_name" "$volume" --time_based --runtime="$workload_ms"ms "$@"
    # These fields are the IOPS of reads and of writes.
    echo "iops $stack $workload_name $(awk -F ';' '$1 == 3 { print $8 + $49 }' /tmp/fio.out)"
}

# measure STACK: runs all workloads on the subsystem $NQN.
measure() {
    stack=$1
    check "connects to $stack" attach $PORT
    eventually "$stack appears" disk 1
    volume=$(disk 1)
    equal "block size of $stack" "$(blockdev --getss "$volume")" 4096
    equal "size of $stack" "$(bytes_of "$volume")" $((VOLUME_MIB << 20))
    fill "$volume"
    run_fio "warms up $stack" "$volume" --rw=randwrite --iodepth=128 --time_based --runtime=100ms

    # On one CPU, the target preempts fio after each submission. A queue only builds up if fio submits in batches.
    batches="--iodepth=128 --iodepth_batch_submit=32 --iodepth_batch_complete_min=32 --iodepth_batch_complete_max=128"
    workload write 300 --rw=randwrite --iodepth=1
    # Long enough for dm-integrity to cycle through its journal several times.
    workload write-batches 1000 --rw=randwrite $batches
    workload read 100 --rw=randread --iodepth=1
    workload read-batches 100 --rw=randread $batches
    workload write-sequential 200 --rw=write --bs=128k --iodepth=8

    check "disconnects from $stack" detach
    eventually "$stack disappears" no_disk 1
}

# measure_ashlar DEVICE DEVICE
measure_ashlar() {
    # Polling would take the only CPU from the host.
    printf '[state]\ndirectory = "/tmp/state"\n[cores]\ncount = 1\nspin_us = 0\n[cluster]\nname = "bench"\n' \
        > /tmp/ashlard.toml
    # Copy the daemon's log into the guest's log.
    touch /tmp/ashlard.log
    tail -f /tmp/ashlard.log &
    log_reader=$!
    ashlard --config /tmp/ashlard.toml >> /tmp/ashlard.log 2>&1 &
    node=$!
    eventually "the node is ready" grep -q 'ready portals=' /tmp/ashlard.log
    check "creates the cluster" ashlar cluster init
    check "adds the devices" ashlar device add "$@"
    check "creates the volume" ashlar volume create db --size ${VOLUME_MIB}m --block-size 4096 --replicas 2 \
        --failure-domain device --allow-any-host
    check "the volume is healthy" ashlar volume wait db
    NQN=$(ashlar volume show db -o json | sed -n 's/^ *"subsystem_nqn": "\(.*\)".*/\1/p')
    measure ashlar
    check "the volume is still healthy" output_matches VOLUME_HEALTH_HEALTHY ashlar volume show db -o json
    kill $node $log_reader
    check "the node exits cleanly" wait $node
}

# measure_md STACK ARRAY DEVICE DEVICE
measure_md() {
    check "creates $2" mdadm --create "/dev/$2" --run --level=1 --raid-devices=2 --metadata=1.2 --bitmap=internal \
        --assume-clean --data-offset=${MD_METADATA_MIB}M --size=${VOLUME_MIB}M "$3" "$4"
    NQN=nqn.2014-08.io.ashlar:$1
    subsystem=$NVMET/subsystems/$NQN
    mkdir "$subsystem" "$subsystem"/namespaces/1
    echo 1 > "$subsystem"/attr_allow_any_host
    echo "/dev/$2" > "$subsystem"/namespaces/1/device_path
    echo 1 > "$subsystem"/namespaces/1/enable
    ln -s "$subsystem" $NVMET/ports/1/subsystems/
    measure "$1"
    equal "failed members of $2" "$(cat /sys/block/"$2"/md/degraded)" 0
    check "$2 has a bitmap" file_matches /proc/mdstat 'bitmap:'
    rm $NVMET/ports/1/subsystems/"$NQN"
    echo 0 > "$subsystem"/namespaces/1/enable
    check "stops $2" mdadm --stop "/dev/$2"
}

# add_integrity NAME: creates /dev/mapper/NAME on /dev/NAME, with a journal and CRC-32C, as integritysetup would.
add_integrity() {
    sectors=$(((MD_METADATA_MIB + VOLUME_MIB) * 2048))
    check "adds dm-integrity to $1" dmsetup create "$1" \
        --table "0 $sectors integrity /dev/$1 0 4 J 3 block_size:4096 internal_hash:crc32c fix_padding"
    # A block has no valid checksum until it is written.
    fill "/dev/mapper/$1"
}

ulimit -l unlimited
ulimit -n 65536
modprobe -a nvmet-tcp raid1 dm-integrity
mount -t configfs none /sys/kernel/config
# Each stack gets two new devices. They have no volatile cache, like drives with power-loss protection.
modprobe null_blk nr_devices=6 gb=2 bs=4096 memory_backed=1 irqmode=1 hw_queue_depth=1024 max_sectors=2048
for queue in /sys/block/nullb*/queue; do
    echo none > "$queue"/scheduler
    equal "cache of $queue" "$(cat "$queue"/write_cache)" "write through"
done

measure_ashlar /dev/nullb0 /dev/nullb1

mkdir $NVMET/ports/1
echo tcp > $NVMET/ports/1/addr_trtype
echo ipv4 > $NVMET/ports/1/addr_adrfam
echo $ADDRESS > $NVMET/ports/1/addr_traddr
echo $PORT > $NVMET/ports/1/addr_trsvcid
measure_md md-bitmap md0 /dev/nullb2 /dev/nullb3

add_integrity nullb4
add_integrity nullb5
measure_md md-integrity md1 /dev/mapper/nullb4 /dev/mapper/nullb5
