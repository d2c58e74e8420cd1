# Third boot, after a power cut during writes. Requires systemd.sh.
eventually "service starts" inside systemctl is-active ashlard
eventually "volume is mounted at boot" is_mounted
check "the file system was interrupted" prints 'recovering journal' journalctl --boot
check "data survives the power cut" verify
eventually "cluster is healthy" inside ashlar cluster check
power_off
