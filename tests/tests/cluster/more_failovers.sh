# Continues failover.sh with the other faults.
inject kill replica
inject stop primary
inject suspend primary

# Repeat on a file system, while a new node replaces the primary.
check "xfs: mkfs" mkfs.xfs -q -f "$(disk 1)"
check "xfs mounts" mount -t xfs "$(disk 1)" /mnt
verified=/mnt/verified
steady=/mnt/steady
steady_from=0
inject replace primary
check "connects to the new node" attach "$NEW_PORT" --reconnect-delay=1 --ctrl-loss-tmo=600 --keep-alive-tmo=1
inject move
inject restart all
check "xfs unmounts" umount /mnt
check "xfs: repair finds nothing" xfs_repair -n "$(disk 1)"
