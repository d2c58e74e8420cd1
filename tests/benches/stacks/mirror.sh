# The mirror report: runs its job on md raid1 and on Ashlar, and prints "iops STACK mirror IOPS" for each. Then gives
# each of Ashlar's cores a thread, and prints "busiest INSTRUCTIONS" with the cost per write of the busiest. Requires
# guest.sh, and the daemon's configuration of cores in VARYING_THREADS and FIXED_THREADS.
#
# A controller has one I/O queue per CPU, and the guest has one CPU, so each of fio's jobs gets a controller.
CONTROLLERS=32
VOLUME_MIB=32768

# Prints the ID and the CPU time in ns of each thread of the daemon.
thread_times() {
    awk '{ split(FILENAME, path, "/"); print path[5], $1 }' /proc/"$node"/task/*/schedstat
}

connect_and_warm_up() {
    connect $CONTROLLERS $CONTROLLERS
    mirror_job 1 $DISKS
}

# create_mirror DEVICE DEVICE
create_mirror() {
    quietly ashlar device add "$@"
    create_volume --size ${VOLUME_MIB}m --replicas 2 --failure-domain device
    connect_and_warm_up
}

# As large as a real drive, because the number of lanes depends on the size.
create_devices 6 960

create_array $VOLUME_MIB /dev/nullb0 /dev/nullb1
export_with_nvmet "$ARRAY"
connect_and_warm_up
mirror_job 2 $DISKS
echo "iops md-bitmap mirror $(fio_iops)"
check_array
tear_down

start_node "$VARYING_THREADS"
create_mirror /dev/nullb2 /dev/nullb3
mirror_job 2 $DISKS
echo "iops ashlar mirror $(fio_iops)"
check_volume
tear_down

# The rate of this run means nothing: so many threads on one CPU can stall for long enough that the host reconnects.
# Without multipath, Linux can use up five retries on the closed connection before it begins to reconnect.
echo 255 > /sys/module/nvme_core/parameters/max_retries
start_node "$FIXED_THREADS"
check_threads
create_mirror /dev/nullb4 /dev/nullb5
thread_times > "$WORK/before"
mirror_job 2 $DISKS
thread_times > "$WORK/after"
writes=$(fio_jobs | cut -d ' ' -f 2)
awk -v writes="$writes" '
    NR == FNR { before[$1] = $2; next }
    $2 - before[$1] > most { most = $2 - before[$1] }
    END { print "busiest", most / writes }' "$WORK/before" "$WORK/after"
check_volume
tear_down
