# Commits to SQLite on ext4 after another writer has filled the pool by overwriting the extents of a snapshot.
# shellcheck shell=sh
ROWS=64

# After the snapshot, a write to any extent needs unreserved space.
connect db
volume=$(disk 1)
check "writes to every extent" fio --name=touch --filename="$volume" --rw=write:4092k --bs=4k --number_ios=32 --direct=1
check "mkfs" mkfs.ext4 -q -E nodiscard "$volume"
check "mounts" mount -t ext4 -o noinit_itable "$volume" /mnt
check "creates the table" sql 'CREATE TABLE rows (id INTEGER PRIMARY KEY, data BLOB)'
perform snapshot old
perform reserve

# The writeback of this file fills the host's queues, and its fsync would report a dropped page.
dd if=/dev/zero of=/mnt/bulk bs=1M count=64 conv=fsync &
bulk=$!
perform incident
{
    echo 'PRAGMA synchronous = EXTRA;'
    for _ in $(seq $ROWS); do
        echo 'INSERT INTO rows (data) VALUES (randomblob(200000));'
    done
} | sql &
database=$!
check "reads continue" timeout 25 dd if="$volume" of=/dev/null bs=4k count=1 iflag=direct
check "large reads continue" timeout 25 dd if="$volume" of=/dev/null bs=128k count=1 iflag=direct
sleep "$WAIT_S"
perform incident
check "the database waits" kill -0 $database
check "the file waits" kill -0 $bulk

perform ashlar snapshot delete db@old --yes
check "the database sees no error" wait $database
check "the fsync of the file succeeds" wait $bulk
equal "the database has all rows" "$(sql 'SELECT count(*) FROM rows')" $ROWS
equal "the database is intact" "$(sql 'PRAGMA integrity_check')" ok
dmesg > /tmp/dmesg
refused "the kernel saw no error or timeout" grep -E 'I/O [Ee]rror|EXT4-fs error|nvme.*timeout' /tmp/dmesg
check "unmounts" umount /mnt
check "the file system is consistent" e2fsck -f -n "$volume"
