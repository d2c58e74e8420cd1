# Builds the cluster and the host of docs/getting-started.md with its commands. Needs machines.sh and commands.sh.

SERVERS=(node1 node2 node3)

show_state() {
    local server
    set +e
    TIMEOUT_S=60
    for server in "${!server_pid[@]}"; do
        on "$server" "journalctl --no-pager --lines 40 --unit 'ashlar*'; ashlar cluster check"
    done
    on node1 'ashlar host connections; ashlar events -n 30'
    on "$HOST" 'systemctl --no-pager list-jobs; systemctl --no-pager --failed; grep nvme /proc/mounts'
    on "$HOST" 'dmesg | grep -E "nvme|EXT4"; grep . /sys/class/nvme/*/{address,state}; ls -l /dev/ashlar'
    tail -n 80 "$work"/*.log
}
trap '[ $? = 0 ] || show_state >&2; stop_servers' EXIT

# Prints an nftables rule for each row of the guide's table of ports.
documented_rules() {
    awk -F '|' -v servers="$SUBNET.1-$SUBNET.9" -v hosts="$SUBNET.100-$SUBNET.109" '$2 ~ /^ [0-9]+ $/ {
        if ($3 ~ /servers/) print "ip saddr " servers " tcp dport" $2 "accept"
        if ($3 ~ /hosts/) print "ip saddr " hosts " tcp dport" $2 "accept"
    }' "$repository/docs/getting-started.md"
}

# filter SERVER RULES     Replaces a server's firewall with one that drops whatever the rules do not accept.
filter() {
    ip netns exec "$1" nft --file - << END
flush ruleset
table inet filter {
    chain input {
        type filter hook input priority 0; policy drop;
        iif lo accept
        ct state established,related accept
        $2
    }
}
END
}

# Boots a host that has the package, as $HOST.
add_host() {
    create_root "$HOST"
    chroot "$work/$HOST" dpkg --install /package.deb
    # The host does not use it, and it takes minutes to start under emulation.
    chroot "$work/$HOST" systemctl disable ashlard
    start_host
}

# add_server NAME NUMBER     Boots a server that has the package, behind the guide's firewall.
add_server() {
    start_server "$1" "$2" 100G
    filter "$1" "$(documented_rules)"
    run "$1" 'dpkg --install /package.deb'
}

install_the_package() {
    local number=0 server
    cp "$(CARGO_TARGET_DIR=$work "$repository/ops/deb/build" "$ASHLAR_BIN_DIR")" "$work/debian/package.deb"
    # The guide does not ask for it.
    chroot "$work/debian" sh -c 'dpkg --purge nvme-cli && rm -rf /etc/nvme'
    create_network
    add_host
    for server in "${SERVERS[@]}"; do
        add_server "$server" $((++number))
    done
    wait_until "the host has booted" has_booted "$HOST"
}

# form_the_cluster [SED-SCRIPT]
form_the_cluster() {
    local guide=$repository/docs/getting-started.md
    follow '1. Form the cluster'
    follow '2. Add the disks' "${1-}"
}

host_nqn() { on "$HOST" 'ashlar host nqn'; }

mount_the_volume() {
    local guide=$repository/docs/getting-started.md
    follow '4. Give the host a credential' "s/web1/$HOST/g; s/HOST_NQN/$(host_nqn)/"
    follow '5. Mount the volume' "s/web1/$HOST/g"
}

follow_the_first_guide() {
    local guide=$repository/docs/getting-started.md
    form_the_cluster
    follow '3. Create a volume'
    mount_the_volume
}

# is_mounted VOLUME DIRECTORY
is_mounted() { on "$HOST" "[ \"\$(findmnt --noheadings --output SOURCE $2)\" -ef /dev/ashlar/$1 ]"; }

is_healthy() { on node1 'ashlar cluster check'; }

# Bypasses the page cache. has_content FILE TEXT
has_content() { expect "$HOST" "dd if=$1 iflag=direct bs=4k status=none" "^$2\$"; }
