# Commits to SQLite on ext4 while the test takes snapshots and kills primaries, then checks a clone of each snapshot.

connect db
check "mkfs" mkfs.ext4 -q "$(disk 1)"
check "mounts" mount -t ext4 "$(disk 1)" /mnt
check "creates the table" sql 'CREATE TABLE rows (id INTEGER PRIMARY KEY, key BLOB UNIQUE)'
: > /tmp/commits
write_rows
writer=$!

for number in $(seq "$SNAPSHOTS"); do
    eventually "commits continue" has_committed $(($(committed) + 10))
    committed > /tmp/before-"$number"
    # Some snapshots are taken while a node is down, and others while it resyncs.
    case $number in
        5 | 13) perform kill during snapshot-"$number" ;;
        8 | 16) perform restart ;;
    esac
    perform snapshot snapshot-"$number"
    committed > /tmp/after-"$number"
done
eventually "commits continue" has_committed $(($(committed) + 10))
check "the writer saw no error" kill $writer
wait $writer || true
equal "the database is intact" "$(sql 'PRAGMA integrity_check')" ok
check "unmounts" umount /mnt
disconnect
perform ashlar volume wait db

perform ashlar volume clone db@snapshot-1 view --read-only --allow-any-host
connect view
equal "a read-only clone is a read-only disk" "$(blockdev --getro "$(disk 1)")" 1
disconnect

for number in $(seq "$SNAPSHOTS"); do
    perform ashlar volume clone db@snapshot-"$number" copy --allow-any-host
    connect copy
    check "snapshot $number mounts" mount -t ext4 "$(disk 1)" /mnt
    equal "snapshot $number passes the integrity check" "$(sql 'PRAGMA integrity_check')" ok
    before=$(cat /tmp/before-"$number")
    equal "snapshot $number has every committed row" "$(sql "SELECT count(*) FROM rows WHERE id <= $before")" "$before"
    # One more commit may have been durable, but not yet reported.
    after=$(($(cat /tmp/after-"$number") + 1))
    equal "snapshot $number has no later row" "$(sql "SELECT count(*) FROM rows WHERE id > $after")" 0
    check "snapshot $number unmounts" umount /mnt
    check "snapshot $number has a consistent file system" e2fsck -f -n "$(disk 1)"
    disconnect
    perform ashlar volume delete copy --yes --purge
done
