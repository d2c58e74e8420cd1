# Boots the Debian image on the first disk in new namespaces, and runs the ashlard service on the second disk.
modprobe -a nvme ext4
mkdir /debian
mount /dev/nvme0n1 /debian
mount --rbind /dev /debian/dev
mount -t sysfs sys /debian/sys
mount -t cgroup2 cgroup /debian/sys/fs/cgroup
mount -t tmpfs run /debian/run
# Set the permissions that udev would set.
chgrp 6 /dev/nvme1n1
chmod 660 /dev/nvme1n1
cat > /debian/boot.sh << 'END'
mount -t proc proc /proc
exec env -i container=test PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --log-target=console
END
unshare --mount --pid --fork chroot /debian sh /boot.sh > /systemd.log 2>&1 &

# inside COMMAND...: runs a command in the booted system.
inside() {
    systemd=$(pidof systemd | tr ' ' '\n' | tail -n 1)
    TERM=dumb PATH=/usr/sbin:/usr/bin:/sbin:/bin nsenter -t "$systemd" -m -p -r "$@"
}
tries=0
until inside systemctl is-system-running | grep -E 'running|degraded'; do
    tries=$((tries + 1))
    [ $tries -lt 120 ] || { cat /systemd.log; exit 1; }
    sleep 1
done
inside ashlar device format /dev/nvme1n1
cat > /debian/etc/ashlar/ashlard.toml << 'END'
[[portal]]
listen = "127.0.0.1:4420"
[[pool]]
name = "main"
[[device]]
path = "/dev/nvme1n1"
pool = "main"
[cluster]
listen = "127.0.0.1"
name = "guest"
END
# verify PHASE: an emulated core can stall for long enough to close its connections (PROTOCOL R9). The initiator then
# reconnects, except during its first connect, which fails with status 6.
verify() {
    for _ in 1 2 3 4 5; do
        inside ashlar io verify --volume db --length 16m --state /tmp/state --phase "$1" && return
        [ $? = 6 ] || break
    done
    return 1
}
check "service starts" inside systemctl start ashlard
check "cluster is created" inside ashlar cluster init --timeout 2m
check "volume is created" inside ashlar volume create db --size 512M --replicas 1 --allow-any-host
check "volume is healthy" inside ashlar volume wait db
check "service serves I/O" verify both
pid=$(inside systemctl show --property MainPID --value ashlard)
# Field 19 is the nice value (proc(5)).
nice='^[0-9]* (core-0) \([^ ]* \)\{16\}-10 '
check "data cores run at nice -10" inside sh -c "grep -q '$nice' /proc/$pid/task/*/stat"
check "service reloads" inside systemctl reload ashlard
check "package upgrade succeeds" inside /usr/bin/dpkg --install /package.deb
check "upgrade restarts the service" [ "$(inside systemctl show --property MainPID --value ashlard)" != "$pid" ]
check "volume is healthy again" inside ashlar volume wait db
check "data survives the upgrade" verify check
check "service stops" inside systemctl stop ashlard
check "service is not marked failed" [ "$(inside systemctl is-failed ashlard)" = inactive ]
inside journalctl --no-pager -u ashlard

# The host's units. The image has no nvme-cli, so its unit and the connect script only record that they ran.
mkdir -p /debian/etc/nvme
echo 127.0.0.1 > /debian/etc/nvme/ashlar-portals
cat > /debian/etc/systemd/system/nvmf-connect@.service << 'END'
[Service]
Type=oneshot
Environment="CONNECT_ARGS=%i"
ExecStart=/bin/sh -c 'echo ${CONNECT_ARGS} >> /connects'
END
check "host files are installed" inside /usr/share/ashlar/host/install
printf '#!/bin/sh\nsleep 1\necho ashlar-connect >> /connects\n' > /debian/usr/local/sbin/ashlar-connect
inside systemctl daemon-reload
check "discovery event is handled" inside systemctl start nvmf-connect@event.service
check "paths with keys are connected first" [ "$(head -n 1 /debian/connects)" = ashlar-connect ]
check "other paths get the timeouts" grep -q '^event --keep-alive-tmo=1 ' /debian/connects
