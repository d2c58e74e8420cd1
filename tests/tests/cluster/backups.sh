# Commits to SQLite on ext4 during scheduled backups and faults. Then checks each backup in a new cluster.

connect db
check "mkfs" mkfs.ext4 -q "$(disk 1)"
check "mounts" mount -t ext4 "$(disk 1)" /mnt
check "creates the table" sql 'CREATE TABLE rows (id INTEGER PRIMARY KEY, key BLOB UNIQUE)'
: > /tmp/commits
write_rows
writer=$!
eventually "commits start" has_committed 10
perform schedule

for fault in nothing primary minio nothing; do
    perform kill "$fault" during the next backup
    eventually "commits continue" has_committed $(($(committed) + 10))
done
check "the writer saw no error" kill $writer
wait $writer || true
check "unmounts" umount /mnt
disconnect

previous=9
for backup in $(request replace the cluster); do
    perform ashlar backup restore "$backup" copy --allow-any-host
    connect copy
    check "$backup mounts" mount -t ext4 "$(disk 1)" /mnt
    equal "$backup passes the integrity check" "$(sql 'PRAGMA integrity_check')" ok
    rows=$(sql 'SELECT count(*) FROM rows')
    equal "$backup has no gap" "$(sql 'SELECT max(id) FROM rows')" "$rows"
    check "$backup has more rows than the one before" test "$rows" -gt "$previous"
    previous=$rows
    check "$backup unmounts" umount /mnt
    check "$backup has a consistent file system" e2fsck -f -n "$(disk 1)"
    disconnect
    perform ashlar volume delete copy --yes --force --purge
done
