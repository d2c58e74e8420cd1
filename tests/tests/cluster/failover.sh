# Verifies I/O on a three-replica volume, with one path per node, while the test injects node faults.

for port in $PORTS; do
    check "connects to port $port" attach "$port" --reconnect-delay=1 --ctrl-loss-tmo=600 --keep-alive-tmo=1
done
eventually "the volume appears" disk 1
equal "three paths are one disk" "$(disks 1 | wc -l)" 1

# longest_write OUTPUT_FILE: prints the maximum write latency in fio's JSON output, in milliseconds.
longest_write() {
    sed -n 's/^.*"max" : \([0-9]*\),*$/\1/p' "$1" | sort -n | tail -n 1 | sed 's/......$//'
}

# Targets of the verifying job and the steady writer, and the latter's offset.
verified=$(disk 1)
steady=$(disk 1)
steady_from=32M

# inject FAULT...: requests a fault while one job verifies data and another measures write latency.
inject() {
    rm -f /tmp/enough
    verify_until /tmp/enough "$verified" 4M > /tmp/fio.out 2>&1 &
    inject_writer=$!
    fio --name=steady --filename="$steady" --offset=$steady_from --size=8M --rw=randwrite --bs=4k --direct=1 \
        --ioengine=libaio --iodepth=1 --thinktime=5ms --time_based --runtime=600 --output-format=json \
        --thread --output=/tmp/steady.json > /dev/null 2>&1 &
    inject_steady=$!
    eventually "the steady writer has started: $*" fio_started $inject_steady
    equal "test: $*" "$(request "$@")" done
    touch /tmp/enough
    check "fio verifies without errors: $*" wait_ok $inject_writer /tmp/fio.out
    # fio exits non-zero on SIGINT, so check its report instead of its status.
    kill -INT $inject_steady
    wait $inject_steady || true
    equal "steady writes see no error: $*" "$(grep -o '"error" : [0-9]*' /tmp/steady.json)" '"error" : 0'
    request pause "$@" "$(longest_write /tmp/steady.json)" > /dev/null
}

inject kill primary
