# Checks that tests/benches/stacks/devices.sh refuses devices with data, cleans up after signals, and prints its table.
# The guest has no udev.
export MDADM_NO_UDEV=1
export TMPDIR=/tmp/work
mkdir $TMPDIR
modprobe loop
for number in 0 1; do
    truncate -s 64G /tmp/disk$number
    losetup --sector-size 4096 /dev/loop$number /tmp/disk$number
done
# With its path, because BusyBox would run its own shell, which prefers its applets to the real tools.
BENCH="/bin/sh /bench/devices.sh --devices /dev/loop0 /dev/loop1 --cores 1 --span 6"

# Prints whatever the benchmark has left running, configured or written.
leftovers() {
    grep -x -e ashlard -e fio /proc/[0-9]*/comm 2> /dev/null
    grep -s active /proc/mdstat
    ls -d /sys/class/nvme/* /sys/kernel/config/nvmet/ports/* \
        /sys/kernel/config/nvmet/subsystems/* $TMPDIR/* 2> /dev/null
    stat -c '%n has %b blocks' /tmp/disk0 /tmp/disk1 | grep -v 'has 0 blocks'
    true
}

# is_refused REASON: the benchmark refuses /dev/loop1, and modifies neither device.
is_refused() {
    before=$(stat -c '%b %y' /tmp/disk0 /tmp/disk1)
    status=0
    $BENCH --seconds 1 > /tmp/bench.out 2>&1 || status=$?
    equal "exit status if a device is $1" $status 1
    check "names the device that is $1" grep 'refusing to overwrite /dev/loop1' /tmp/bench.out
    equal "devices after one was $1" "$(stat -c '%b %y' /tmp/disk0 /tmp/disk1)" "$before"
}

# is_writing_through PATTERN: fio has started on a controller whose subsystem NQN matches.
is_writing_through() {
    grep -qs "$1" /sys/class/nvme/*/subsysnqn && grep -qsF '[aio]' /proc/[0-9]*/maps
}

has_exited() {
    ! kill -0 "$1" 2> /dev/null
}

# interrupt SIGNAL TARGET PATTERN STATUS: signals the benchmark or its process group while fio is writing.
interrupt() {
    (
        until [ -s /tmp/pid ] && { is_writing_through "$3" || has_exited "$(cat /tmp/pid)"; }; do
            sleep 0.5
        done
        case $2 in
            process) kill -s "$1" "$(cat /tmp/pid)" ;;
            group) kill -s "$1" -- "-$(cat /tmp/pid)" ;;
        esac
    ) &
    signaler=$!
    status=0
    # In the foreground, because a background job ignores SIGINT.
    setsid /bin/sh -c "echo \$\$ > /tmp/pid; exec $BENCH --seconds 5" > /tmp/bench.out 2>&1 || status=$?
    wait $signaler || true
    rm /tmp/pid
    cat /tmp/bench.out
    equal "exit status after SIG$1" $status "$4"
    equal "SIG$1 leaves nothing behind" "$(leftovers)" ""
}

# Data without a signature, far from both ends.
echo data | dd of=/dev/loop1 bs=1M seek=32768 conv=fsync 2> /dev/null
is_refused "not blank"
blkdiscard --force /dev/loop1
dmsetup create holder --noudevsync --table '0 2048 linear /dev/loop1 0'
is_refused "in use"
dmsetup remove --noudevsync holder

interrupt TERM process io.ashlar:bench 143
interrupt INT group io.ashlar:volume 130

status=0
$BENCH --seconds 1 > /tmp/bench.out 2>&1 || status=$?
cat /tmp/bench.out
equal "exit status of the complete run" $status 0
equal "rows with three rates" "$(grep -cE '^\| (mirror|scaling):[^|]*(\| [1-9][0-9]* ){3}\|$' /tmp/bench.out)" 3
check "prints the starvation row" grep -E '^\| starvation:[^|]*(\| [01]\.[0-9]{3} ){3}\|$' /tmp/bench.out
equal "the complete run leaves nothing behind" "$(leftovers)" ""
