# Differential test against nvmet: both targets must return the same status and DNR bit. Where nvmet is
# known to deviate from the specification, the expected status is given explicitly.
modprobe null_blk nr_devices=1 memory_backed=1 gb=1 bs=4096
modprobe -a nvmet nvmet-tcp
mount -t configfs none /sys/kernel/config
kernel=/sys/kernel/config/nvmet
mkdir -p $kernel/subsystems/nqn.kernel/namespaces/1 $kernel/ports/1
echo 1 > $kernel/subsystems/nqn.kernel/attr_allow_any_host
echo /dev/nullb0 > $kernel/subsystems/nqn.kernel/namespaces/1/device_path
echo 1 > $kernel/subsystems/nqn.kernel/namespaces/1/enable
echo tcp > $kernel/ports/1/addr_trtype
echo ipv4 > $kernel/ports/1/addr_adrfam
echo 127.0.0.1 > $kernel/ports/1/addr_traddr
echo 4420 > $kernel/ports/1/addr_trsvcid
ln -s $kernel/subsystems/nqn.kernel $kernel/ports/1/subsystems/
check "connects to the kernel" nvme connect -t tcp -a 127.0.0.1 -s 4420 -n nqn.kernel --hostnqn=$HOST_NQN \
    --hostid=$HOST_ID
check "connects to Ashlar" attach "$PORT_A"
# controller_of NQN: looks a controller up by NQN, because instance numbers can differ.
controller_of() {
    controller_entry=$(dirname "$(grep -l "^$1\$" /sys/class/nvme/*/subsysnqn | grep -m 1 .)")
    echo /dev/"${controller_entry##*/}"
}
eventually "the kernel's namespace appears" disk_of nqn.kernel
eventually "Ashlar's namespace appears" disk_of "$NQN"
kernel_admin=$(controller_of nqn.kernel)
kernel_io=$(disk_of nqn.kernel)
product_admin=$(controller_of "$NQN")
product_io=$(disk_of "$NQN")

# status COMMAND...: prints the NVMe status, including DNR but not More. Retries transport failures, which have no
# status and can occur on a loaded machine.
status() {
    status_tries=0
    while [ $status_tries -lt 300 ]; do
        status_tries=$((status_tries + 1))
        "$@" > /tmp/status.out 2>&1 && echo success && return
        status_code=$(sed -n 's/.*(0x\([0-9a-f]*\)).*/\1/p' /tmp/status.out | head -n 1)
        if [ -n "$status_code" ]; then
            printf '%x\n' $((0x$status_code & 0xdfff))
            return
        fi
        sleep 0.2
    done
}
# same NAME admin|io ARGUMENTS...: sends a command to both targets and compares the statuses.
same() {
    same_name=$1
    same_kind=$2
    shift 2
    case $same_kind in
        admin) same_devices="$kernel_admin $product_admin" ;;
        io) same_devices="$kernel_io $product_io" ;;
    esac
    same_kernel=$(status nvme "$same_kind-passthru" "${same_devices% *}" "$@")
    same_product=$(status nvme "$same_kind-passthru" "${same_devices#* }" "$@")
    [ -n "$same_kernel" ] || same_kernel="no status"
    equal "same status: $same_name" "$same_product" "$same_kernel"
}
# expect_status STATUS NAME admin|io ARGUMENTS...: checks Ashlar's status against the specification.
expect_status() {
    expect_status=$1
    expect_name=$2
    expect_kind=$3
    shift 3
    case $expect_kind in
        admin) expect_device=$product_admin ;;
        io) expect_device=$product_io ;;
    esac
    equal "status: $expect_name" "$(status nvme "$expect_kind-passthru" "$expect_device" "$@")" "$expect_status"
}
BLOCK="--namespace-id=1 --data-len=4096 --cdw12=0"
ZEROES="--write --input-file=/dev/zero"
same "unknown admin opcode" admin --opcode=0x7e
same "unknown vendor admin opcode" admin --opcode=0xc5
same "identify with an unknown CNS" admin --opcode=6 --cdw10=0xff --data-len=4096 --read
same "get an unknown feature" admin --opcode=0x0a --cdw10=0xbf
same "set an unknown feature" admin --opcode=9 --cdw10=0xbf
same "abort an unknown command" admin --opcode=8 --cdw10=0xfff00001
same "keep alive" admin --opcode=0x18
same "create an I/O queue as PCI does" admin --opcode=1
same "unknown I/O opcode" io --opcode=0x7e --namespace-id=1
same "read" io --opcode=2 --cdw10=0 $BLOCK --read
same "write" io --opcode=1 --cdw10=0 $BLOCK $ZEROES
same "flush" io --opcode=0 --namespace-id=1

expect_status 400b "active list from the last NSID" admin --opcode=6 --cdw10=2 --namespace-id=0xffffffff \
    --data-len=4096 --read
expect_status 4109 "unknown log page" admin --opcode=2 --cdw10=0x7f00df --data-len=512 --read
expect_status 400c "set the host identifier" admin --opcode=9 --cdw10=0x81 --cdw11=1 --data-len=16 $ZEROES
expect_status 4080 "read at the end" io --opcode=2 --cdw10=0x7fffffff $BLOCK --read
expect_status 4080 "read at a huge LBA" io --opcode=2 --cdw10=0 --cdw11=0xffffffff $BLOCK --read
expect_status 4080 "write at the end" io --opcode=1 --cdw10=0x7fffffff $BLOCK $ZEROES
expect_status 4080 "write zeroes at the end" io --opcode=8 --namespace-id=1 --cdw10=0x7fffffff --cdw12=0
check "disconnects from Ashlar" detach
check "disconnects from the kernel" nvme disconnect -n nqn.kernel
