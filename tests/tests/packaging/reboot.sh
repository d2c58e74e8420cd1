# Second boot: restarts the node while one of its drives is unplugged, and ends with a power cut. Requires systemd.sh.
eventually "service starts" inside systemctl is-active ashlard
eventually "volume is mounted at boot" is_mounted
refused "the file system was unmounted cleanly" prints 'recovering journal' journalctl --boot
check "data survives the reboot" verify
eventually "volume is healthy" inside ashlar volume wait db
start_writer

echo 1 > "$(readlink -f "/sys/block/$(disk 2)/device/device")/remove"
eventually "the drive is reported as missing" prints DEVICE_HEALTH_MISSING ashlar device list -o json
# The search for the missing drive must not read the volume, which waits for the daemon.
check "service restarts without the drive" inside timeout 120 systemctl restart ashlard
check "a file is written without the drive" store degraded 2
echo 1 > /sys/bus/pci/rescan
eventually "volume is healthy again" prints VOLUME_HEALTH_HEALTHY ashlar volume show db -o json
check "the writer saw no error" inside systemctl is-active writer
check "a file is written before the power cut" store last 2
inside journalctl --no-pager --boot -u ashlard -u ashlar-attach
[ $failures = 0 ]
request cut-power
