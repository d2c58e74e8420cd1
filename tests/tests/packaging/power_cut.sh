# Third boot, after a power cut during writes. Then the node meets state of another version. Requires systemd.sh.
eventually "service starts" inside systemctl is-active ashlard
eventually "volume is mounted at boot" is_mounted
check "the file system was interrupted" prints 'recovering journal' journalctl --boot
check "data survives the power cut" verify
eventually "cluster is healthy" inside ashlar cluster check

check "volume is detached" inside ashlar volume detach db
inside rm /var/lib/ashlar/version
check "an upgrade prints why the state is refused" prints 'ashlar backup recover' dpkg --install /package.deb
# A service that systemd is going to restart is "activating".
check "the service is not restarted" prints '^failed' systemctl is-active ashlard
power_off
