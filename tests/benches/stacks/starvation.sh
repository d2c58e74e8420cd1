# The starvation report: runs its job on nvmet and on Ashlar, and prints "fairness STACK SLOWEST÷FASTEST" and
# "iops STACK starvation IOPS" for each. Requires guest.sh, and the daemon's configuration of cores in FIXED_THREADS.
#
# The device is a loop device, whose only worker passes requests in order to a null_blk device that serves one per
# millisecond. A cgroup's throttle would not do: it admits I/O in bursts, within which the readers race for the CPU.
READER_MIB=64
SECONDS_PER_STACK=10

# measure STACK: each reader gets a controller, and so a queue, of its own.
measure() {
    connect $READERS $READERS
    [ "$1" = nvmet ] || run_fio --name=fill --filename="${DISKS%% *}" --ioengine=libaio --rw=write --bs=128k \
        --iodepth=8 --size=$((READERS * READER_MIB))m
    starvation_job $SECONDS_PER_STACK $READER_MIB $DISKS
    echo "fairness $1 $(fio_fairness)"
    echo "iops $1 starvation $(fio_iops)"
}

create_devices 1 960 irqmode=2 completion_nsec=1000000 hw_queue_depth=1
modprobe loop hw_queue_depth=1024
losetup --direct-io=on --sector-size 4096 /dev/loop0 /dev/nullb0
echo none > /sys/block/loop0/queue/scheduler
# Merged requests would take as long as single ones.
echo 2 > /sys/block/loop0/queue/nomerges
echo 2 > /sys/block/nullb0/queue/nomerges

export_with_nvmet /dev/loop0
measure nvmet
tear_down

start_node "$FIXED_THREADS"
check_threads
quietly ashlar device add /dev/loop0
create_volume --size 32g --replicas 1
measure ashlar
check_volume
tear_down
