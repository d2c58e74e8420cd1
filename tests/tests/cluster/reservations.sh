# One of two hosts that share a volume. Its reservation key is KEY. The test chooses the steps that it runs.
HOST_ID=a5b1a1d0-0000-4000-8000-00000000000$KEY
HOST_NQN=nqn.2014-08.org.nvmexpress:uuid:$HOST_ID
for port in $PORTS; do
    check "connects to port $port" attach "$port" --reconnect-delay=1 --ctrl-loss-tmo=600
done
eventually "the volume appears" disk 1
device=$(disk 1)
head -c 4096 /dev/urandom > /tmp/block

write_block() {
    dd if=/tmp/block of="$device" bs=4096 count=1 oflag=direct
}

# Prints the start of a Reservation Report in hexadecimal: GEN, RTYPE, REGCTL and PTPLS.
status_header() {
    nvme resv-report "$device" --eds --numd=255 -b | od -An -tx1 -N10 | tr -d ' '
}

# Linux does not retry passthrough commands, so wait until the path to the primary works.
wait_for_path() {
    eventually "reports the reservation" nvme resv-report "$device" --eds
}

register() {
    wait_for_path
    check "registers" nvme resv-register "$device" --rrega=0 --nrkey="$KEY" --cptpl=3
}

acquire() {
    register
    check "acquires" nvme resv-acquire "$device" --racqa=0 --rtype=1 --crkey="$KEY"
    equal "reports a persistent write exclusive reservation" "$(status_header)" 01000000010100000001
    check "the holder writes" write_block
}

is_fenced() {
    wait_for_path
    refused "a fenced host cannot write" write_block
    equal "the status is Reservation Conflict" "$(nvme flush "$device" 2>&1 | grep -c 'Reservation Conflict')" 1
    check "a fenced host reads" dd if="$device" of=/dev/null bs=4096 count=1 iflag=direct
}

is_unfenced() {
    eventually "writes after the operator has cleared the reservation" write_block
}

# Overwrites the first megabyte until a write fails.
start_writer() {
    wait_for_path
    check "the holder writes" write_block
    while dd if=/dev/urandom of="$device" bs=64k count=16 oflag=direct; do :; done > /dev/null 2>&1 &
    writer=$!
}

contents() {
    dd if="$device" bs=1M count=1 iflag=direct 2> /dev/null | md5sum
}

# preempt KEY ACTION
preempt() {
    register
    check "preempts" nvme resv-acquire "$device" --racqa="$2" --rtype=1 --crkey="$KEY" --prkey="$1"
    at_preempt=$(contents)
}

was_preempted() {
    wait "$writer"
    is_fenced
    # Only the controller on the primary has a notification.
    types=$(for controller in /dev/nvme?; do
        nvme get-log "$controller" --log-id=0x80 --log-len=64 -b | od -An -tu1 -j8 -N1
    done | sort | tr -d ' \n')
    equal "one path logs Registration Preempted" "$types" 001
}

holds() {
    wait_for_path
    equal "no write of the preempted host has landed" "$(contents)" "$at_preempt"
    check "the holder writes" write_block
}

release_and_acquire() {
    check "releases" nvme resv-release "$device" --rrela=0 --rtype=1 --crkey="$KEY"
    check "acquires exclusive access" nvme resv-acquire "$device" --racqa=0 --rtype=2 --crkey="$KEY"
}

while next=$(request next) && [ "$next" != finish ]; do
    $next
done
check "disconnects" detach
