# Prepares a guest whose clock counts instructions. Requires lib.sh.
# The guest has no udev.
export MDADM_NO_UDEV=1 DM_DISABLE_UDEV=1
ulimit -l unlimited
ulimit -n 65536

# create_devices COUNT GB [PARAMETERS...]: creates /dev/nullb0 and so on. They keep data in memory, and have no volatile
# cache, like drives with power-loss protection.
create_devices() {
    parameters="nr_devices=$1 gb=$2 bs=4096 memory_backed=1 irqmode=1 hw_queue_depth=1024 max_sectors=2048"
    shift 2
    modprobe null_blk $parameters "$@"
    for queue in /sys/block/nullb*/queue; do
        echo none > "$queue"/scheduler
        equal "cache of $queue" "$(cat "$queue"/write_cache)" "write through"
    done
}

# The daemon must run as many data threads as THREADS says.
check_threads() {
    equal "data threads" "$(cat /proc/"$node"/task/*/comm | grep -c '^data-')" "$THREADS"
}
