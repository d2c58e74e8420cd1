# Boots Debian machines with systemd on one network. Sourced by the tests of the guides.
#
# Servers are containers, so that ashlard runs at native speed. They cannot write to sysctls or sysfs, and see only
# their own devices and cgroups. The host needs an NVMe driver and must reboot, so it is an emulated guest.
#
# Needs $repository and $work. The caller runs as root in new mount, network and PID namespaces.

# Generous, to tolerate a loaded machine.
TIMEOUT_S=300
SUBNET=10.0.0
# The functions for hosts act on this one. For another, set both variables for `start_host`, and then only the name.
HOST=web1
HOST_ADDRESS=$SUBNET.100
# Each connection to this port of the host runs one command.
SHELL_PORT=23
SERVER_PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
# Kernel options that save time under emulation. With fixed addresses, QEMU translates each program only once.
EMULATION_OPTIONS='mitigations=off no_timer_check norandmaps tsc=reliable init_on_alloc=0 cryptomgr.notests'
# An argument of ops/scripts/guest-kernel.
host_kernel=6.12
# The PID of each server's systemd.
declare -A server_pid
# The address of each host, and the PID of its QEMU.
declare -A host_address host_pid
# More arguments for the QEMU of a host, such as disks.
host_devices=()
# If set, all servers have $work/shared at this path, like an NFS mount.
shared_directory=
cgroup=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)$(sed -n 's/^0:://p' /proc/self/cgroup)
cgroup=$cgroup/ashlar-${work##*/}

log() { printf '%4d s: %s\n' "$SECONDS" "$*"; }
fail() { log "FAILED: $*" >&2; exit 1; }

# wait_until DESCRIPTION COMMAND...
wait_until() {
    local deadline=$((SECONDS + TIMEOUT_S)) output
    until output=$("${@:2}" 2>&1); do
        [ "$SECONDS" -lt "$deadline" ] || fail "timed out waiting until $1: $output"
        sleep 1
    done
}

# on MACHINE COMMAND     Runs a command line as root, and merges its stderr into its stdout.
on() {
    local output
    if [ -z "${host_address[$1]-}" ]; then
        timeout "$TIMEOUT_S" nsenter --target "${server_pid[$1]}" --all --root --wd \
            env -i --chdir /root HOME=/root PATH="$SERVER_PATH" bash -c "$2" 2>&1 < /dev/null
        return
    fi
    output=$(socat -t "$TIMEOUT_S" - "TCP:${host_address[$1]}:$SHELL_PORT,connect-timeout=5" <<< "$2" 2>&1) || true
    printf '%s' "${output%@status *}"
    [[ $output == *'@status 0' ]]
}

create_network() {
    # For `ip netns`.
    mount -t tmpfs run /run
    ip link set lo up
    # A bridge without an address of its own changes it when ports are added.
    ip link add switch address 02:00:00:00:00:fe type bridge
    ip address add "$SUBNET.254/24" dev switch
    ip link set switch up
}

# create_root NAME     Creates the root file system $work/NAME as a copy of $work/debian.
create_root() {
    local root=$work/$1
    mkdir "$root" "$root.upper" "$root.work"
    mount -t overlay -o "lowerdir=$work/debian,upperdir=$root.upper,workdir=$root.work" overlay "$root"
    echo "$1" > "$root/etc/hostname"
    tr -d - < /proc/sys/kernel/random/uuid > "$root/etc/machine-id"
}

# The first process of a server. run_server ROOT
run_server() {
    cd "$1"
    mount -t tmpfs -o mode=755 dev dev
    cp --archive /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr} dev
    # Units with PrivateDevices need these.
    mkdir dev/{pts,shm}
    mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
    ln --symbolic pts/ptmx dev/ptmx
    mount -t proc proc proc
    mount --bind --read-only proc/sys proc/sys
    mount -t sysfs --read-only sys sys
    mount -t cgroup2 cgroup sys/fs/cgroup
    # For `add_disk`.
    mount -t tmpfs -o mode=755 block sys/block
    pivot_root . mnt
    umount --lazy /mnt
    mount --make-rshared /
    exec setpriv --bounding-set -sys_module,-sys_rawio,-sys_time,-syslog env -i container=test /lib/systemd/systemd
}

has_booted() { [[ $(on "$1" 'systemctl is-system-running') =~ running|degraded ]]; }

# plug_disk SERVER NAME FILE     A loop device for the file poses as the disk /dev/NAME.
plug_disk() {
    local disk keeper root=/proc/${server_pid[$1]}/root
    disk=$(losetup --find --show --sector-size 4096 "$3")
    # The kernel postpones the detachment until this shell has exited, however that happens.
    exec {keeper}< "$disk"
    losetup --detach "$disk"
    cp --archive "$disk" "$root/dev/$2"
    on "$1" "chown root:disk /dev/$2 && chmod 660 /dev/$2"
    mkdir -p "$root/sys/block/$2/device"
    cp "/sys/block/${disk##*/}/size" "$root/sys/block/$2"
    echo 'Test drive' > "$root/sys/block/$2/device/model"
}

# add_disk SERVER NAME SIZE     The blank disk is stored in $work/SERVER-NAME.disk.
add_disk() {
    truncate --size "$3" "$work/$1-$2.disk"
    plug_disk "$1" "$2" "$work/$1-$2.disk"
}

# start_server NAME NUMBER DISK-SIZE     The server has the address $SUBNET.NUMBER and the blank disk /dev/nvme1n1.
start_server() {
    create_root "$1"
    [ -z "$shared_directory" ] || mount --bind --mkdir "$work/shared" "$work/$1$shared_directory"
    ip netns add "$1"
    ip link add "$1" master switch up type veth peer name eth0 netns "$1"
    ip -netns "$1" address add "$SUBNET.$2/24" dev eth0
    ip -netns "$1" link set eth0 up
    mkdir -p "$cgroup/$1"
    (
        echo 0 > "$cgroup/$1/cgroup.procs"
        exec nsenter --net="/run/netns/$1" unshare --mount --uts --ipc --cgroup --pid --fork \
            bash -euc "$(declare -f run_server); run_server $work/$1"
    ) &> "$work/$1.log" &
    wait_until "$1 has a first process" pgrep --parent $!
    server_pid[$1]=$(pgrep --parent $!)
    wait_until "$1 has booted" has_booted "$1"
    add_disk "$1" nvme1n1 "$3"
}

# Boots the host from the root file system $work/$HOST. Its journal goes to $work/$HOST.log.
start_host() {
    local root=$work/$HOST units=$work/$HOST/etc/systemd/system
    kernel=$("$repository/ops/scripts/guest-kernel" "$host_kernel")
    cp --archive "$kernel/lib/modules" "$root/usr/lib"
    # As Debian's installer writes them. Unlike systemd-networkd, ifupdown takes the link down at shutdown.
    printf 'allow-hotplug eth0\niface eth0 inet static\n address %s/24\n' "$HOST_ADDRESS" \
        >> "$root/etc/network/interfaces"
    echo '/dev/nvme0n1 / ext4 errors=remount-ro 0 0' >> "$root/etc/fstab"
    printf '[Socket]\nListenStream=%s\nAccept=yes\n[Install]\nWantedBy=sockets.target\n' "$SHELL_PORT" \
        > "$units/shell.socket"
    cat > "$units/shell@.service" << 'END'
[Unit]
DefaultDependencies=no
[Service]
ExecStart=bash -c 'bash -c "$$(cat)"; echo "@status $$?"'
StandardInput=socket
WorkingDirectory=/root
Environment=HOME=/root
IgnoreSIGPIPE=no
LogLevelMax=notice
END
    chroot "$root" systemctl --quiet enable shell.socket
    chroot "$root" systemctl --quiet mask getty.target e2scrub_reap.service {apt-daily,apt-daily-upgrade}.timer
    mkfs.ext4 -q -d "$root" "$work/$HOST.disk" 2G > /dev/null
    ip tuntap add "$HOST" mode tap
    ip link set "$HOST" master switch up
    host_address[$HOST]=$HOST_ADDRESS
    power_on_host
}

power_on_host() {
    local mac
    printf -v mac '02:00:00:00:00:%02x' "${host_address[$HOST]##*.}"
    # At a lower priority than the data cores, the guest would miss its keep-alives.
    nice -n -10 qemu-system-x86_64 -nodefaults -display none -machine q35,sata=off,smbus=off -accel tcg \
        -cpu Westmere,-cx16,+rdrand -m 1024 -kernel "$kernel/vmlinuz" \
        -chardev "file,id=log,path=$work/$HOST.log,append=on" -serial chardev:log \
        -append "console=ttyS0 root=/dev/nvme0n1 rootwait rw init=/lib/systemd/systemd $EMULATION_OPTIONS \
            quiet net.ifnames=0 systemd.journald.forward_to_console" \
        -drive "if=none,id=root,file=$work/$HOST.disk,format=raw,cache=unsafe" -device nvme,drive=root,serial=root \
        -netdev "tap,id=net,ifname=$HOST,script=no,downscript=no" \
        -device "virtio-net-pci,netdev=net,mac=$mac,romfile=" "${host_devices[@]}" &> "$work/$HOST-qemu.log" &
    host_pid[$HOST]=$!
}

is_host_off() { [ ! -e "/proc/${host_pid[$HOST]}" ]; }

power_off_host() {
    # The reply may be lost.
    TIMEOUT_S=20 on "$HOST" 'systemctl start --no-block --job-mode replace-irreversibly poweroff.target' || true
    wait_until "the host is off" is_host_off
}

# copy_to_host SERVER FILE     Stands in for scp, between the home directories of root.
copy_to_host() {
    on "$HOST" "umask 077; base64 --decode > $2 <<< $(on "$1" "base64 --wrap 0 $2")"
}

has_another_boot_id() {
    local current
    current=$(on "$HOST" 'cat /proc/sys/kernel/random/boot_id') && [ "$current" != "$1" ]
}

reboot_host() {
    local previous
    previous=$(on "$HOST" 'cat /proc/sys/kernel/random/boot_id')
    # The reply may be lost.
    TIMEOUT_S=20 on "$HOST" 'systemctl start --no-block --job-mode replace-irreversibly reboot.target' || true
    wait_until "the host has rebooted" has_another_boot_id "$previous"
}

# Unlike namespaces, cgroups outlive their processes.
stop_servers() {
    [ -d "$cgroup" ] || return 0
    kill -KILL "${server_pid[@]}"
    wait_until "the servers have stopped" find "$cgroup" -type d -delete
}
