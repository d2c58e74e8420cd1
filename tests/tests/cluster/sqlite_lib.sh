# Connects to volumes of the test's cluster, and commits to SQLite.

perform() {
    equal "test: $*" "$(request "$@")" done
}

# connect VOLUME: connects to all paths of a volume.
connect() {
    connect_export=$(request export "$1")
    NQN=${connect_export%% *}
    for port in ${connect_export#* }; do
        eventually "connects to $1 on port $port" attach "$port" --reconnect-delay=1 --ctrl-loss-tmo=600
    done
    eventually "$1 appears" disk 1
}

disconnect() {
    check "disconnects" detach
    eventually "the disk disappears" no_disk 1
}

sql() {
    sqlite3 -bail /mnt/db "$@"
}

# Prints one line after each commit. The index of random keys makes each commit overwrite older pages.
write_rows() {
    {
        echo 'PRAGMA synchronous = EXTRA;'
        # Only the signal reliably ends busybox's yes.
        trap - PIPE
        yes 'INSERT INTO rows (key) VALUES (randomblob(100)); SELECT last_insert_rowid();'
    } | sqlite3 -bail /mnt/db > /tmp/commits &
}

committed() {
    wc -l < /tmp/commits
}

has_committed() {
    [ "$(committed)" -ge "$1" ]
}
