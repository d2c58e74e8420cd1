# First boot: sets up a node and mounts a mirror from it, with keys. Then a drive wears out, memory runs short and the
# package is upgraded. Requires systemd.sh.
drive=/dev/disk/by-id/nvme-QEMU_NVMe_Ctrl_disk
eventually "udev has named the drives" inside ls ${drive}1 ${drive}2 ${drive}3
eventually "the package has enabled the service" inside systemctl is-active ashlard
check "cluster is created" inside ashlar cluster init --timeout 2m
check "drives are added" inside ashlar device add ${drive}1 ${drive}2 ${drive}3
check "volume is created" inside ashlar volume create db --size 256M --require authentication
check "volume is healthy" inside ashlar volume wait db
pid=$(main_pid)
# Field 19 is the nice value (proc(5)).
nice='^[0-9]* (data-0) \([^ ]* \)\{16\}-10 '
check "data threads run at nice -10" inside sh -c "grep -q '$nice' /proc/$pid/task/*/stat"
check "the code is locked in memory" prints '^VmLck:.*[0-9]{5} kB' cat "/proc/$pid/status"
refused "the sandbox causes no warning" prints 'failed to (lock|set|raise)' journalctl -u ashlard
check "service reloads" inside systemctl reload ashlard

check "volume is attached" prints 'connected, authenticated' ashlar volume attach db --mount /data --mkfs
check "volume is mounted" is_mounted
check "a file is written" store first 4
start_writer

check "another volume is created" inside ashlar volume create new --size 16M
check "it is attached" prints /dev/ashlar/new ashlar volume attach new
check "it is renamed" inside ashlar volume rename new raw
eventually "its link follows" inside sh -c 'test -b /dev/ashlar/raw && ! test -e /dev/ashlar/new'
check "an open device stays attached" prints 'open in process' sh -c 'exec 3< /dev/ashlar/raw; ashlar volume detach raw'
check "it is detached" inside ashlar volume detach raw
eventually "its link is gone" inside test ! -L /dev/ashlar/raw
check "a busy mount stays attached" prints 'target is busy' ashlar volume detach db

check "SMART data is shown" prints 'QEMU NVMe Ctrl' ashlar device list -o json
request wear-out
eventually "the failing drive is reported" prints DeviceFailing ashlar events -o json
eventually "the failing drive is evacuated" inside sh -c 'ashlar device list -o json > /run/list &&
    ! grep disk1 /run/list && ashlar volume wait db'

# The page cache of the volume must be written back while less memory is free than it needs.
mount -o remount,size=100% /dev/shm
available_kib=$(awk '$1 == "MemAvailable:" { print $2 }' /proc/meminfo)
check "memory is used up" fallocate -l $((available_kib - 24 * 1024))K /dev/shm/ballast
check "a file larger than the free memory is written" store large 48
rm /dev/shm/ballast
equal "the daemon has survived" "$(main_pid)" "$pid"

check "package upgrade succeeds" inside dpkg --install /package.deb
check "upgrade restarts the service" [ "$(main_pid)" != "$pid" ]
check "volume stays mounted" is_mounted
check "a file is written after the upgrade" store upgraded 1
check "data survives the upgrade" verify
check "the writer saw no error" inside systemctl is-active writer
power_off
