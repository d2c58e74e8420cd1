#!/usr/bin/env bash
# Tests two ways to start, each in a minimal Debian 12 root:
#
#   package   installs the Debian package of the binaries in $ASHLAR_BIN_DIR with apt, and serves a volume
#   readme    installs what the README lists, clones HEAD and runs `make demo`; also `make test` if
#             ASHLAR_QUICK_START_TEST is 1
#
# Usage: quick_start.sh DIRECTORY [package|readme]     as root, in new mount and PID namespaces; default: both
set -euo pipefail
repository=$(cd "$(dirname "$0")/../../.." && pwd)
work=$(realpath "$1")
cache=${ASHLAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/ashlar}
cargo_home=${CARGO_HOME:-$HOME/.cargo}

# Outside a namespace, the bind mounts would remain, and deleting DIRECTORY would delete their sources.
[ $$ = 1 ] || { echo "quick_start: run with unshare --mount --pid --fork --mount-proc" >&2; exit 2; }

environment=(HOME=/user PATH=/rust/bin:/node/bin:/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive)
for name in {http,https,no}_proxy {HTTP,HTTPS,NO}_PROXY PIP_INDEX_URL NPM_CONFIG_REGISTRY CARGO_INCREMENTAL \
    CARGO_PROFILE_DEV_DEBUG MALLOC_CONF; do
    [ -z "${!name-}" ] || environment+=("$name=${!name}")
done

# share SOURCE DESTINATION [MOUNT-OPTION...]
share() { mount --mkdir --rbind "${@:3}" "$1" "$root$2"; }

# Creates $root, with this machine's settings for name resolution, apt and local certificate authorities.
create_root() {
    root=$work/$1
    mkdir -p "$root/user"
    "$repository/ops/deb/debian" --minimal "$root"
    chmod 755 "$root"
    mount --bind "$root" "$root"
    for path in /dev /proc /sys; do share "$path" "$path"; done
    for path in /etc/{hosts,resolv.conf,pip.conf} /usr/local/share/ca-certificates; do
        [ ! -e "$path" ] || cp -r --dereference --remove-destination --parents "$path" "$root"
    done
    apt-config dump | sed -nE '/^Acquire::(https?::|Check-)/p' > "$root/etc/apt/apt.conf.d/99host"
    # Installed packages must not start services.
    printf '#!/bin/sh\nexit 101\n' > "$root/usr/sbin/policy-rc.d"
    chmod 755 "$root/usr/sbin/policy-rc.d"
    in_root apt-get update -q
}

# Runs a command in $root. Tests create user namespaces, which chroot would forbid.
in_root() {
    unshare --mount --wd "$root" env -i "${environment[@]}" \
        sh -ec 'pivot_root . mnt; umount --lazy /mnt; cd; exec "$@"' - "$@"
}

# Copies this machine's Node.js and npm to $root, without the other programs of their directory.
install_node() {
    local npm
    npm=$(realpath "$(command -v npm)")
    install -D "$(node --print process.execPath)" "$root/node/bin/node"
    share "${npm%/bin/*}" /node/npm --read-only
    ln --symbolic "../npm/bin/${npm##*/}" "$root/node/bin/npm"
}

serve_volume() {
    export ASHLAR_HOST_NQN=nqn.2026-01.com.example:host
    local as_service=(setpriv --reuid ashlar --regid ashlar --init-groups)
    cd /var/lib/ashlar
    "${as_service[@]}" truncate --size 2G a.img b.img
    # Unquoted, to split the unit's command line.
    "${as_service[@]}" $(sed -n 's/^ExecStart=//p' /lib/systemd/system/ashlard.service) &
    ashlar cluster init
    ashlar device add a.img b.img
    ashlar volume create db --size 64M --host "$ASHLAR_HOST_NQN"
    ashlar volume wait db
    ashlar io verify --volume db
    kill $!
    wait $!
}

test_package() {
    create_root package
    package=$(CARGO_TARGET_DIR=$work "$repository/ops/deb/build" "$ASHLAR_BIN_DIR")
    cp "$package" "$root/ashlar.deb"
    in_root apt-get install -q -y --no-install-recommends /ashlar.deb
    # The default ports may be in use on this machine.
    touch "$root/network"
    unshare --net="$root/network" ip link set lo up
    in_root nsenter --net=/network bash -euc "$(declare -f serve_volume); serve_volume"
}

test_readme() {
    create_root readme
    # Installing Rust takes ca-certificates.
    in_root apt-get install -q -y --no-install-recommends git make ca-certificates
    environment+=({NODE_EXTRA_CA_CERTS,PIP_CERT}=/etc/ssl/certs/ca-certificates.crt)
    share "$(rustc --print sysroot)" /rust --read-only
    share "$cargo_home/registry" /user/.cargo/registry
    git clone --quiet --no-hardlinks "$repository" "$root/user/ashlar"
    # Without the cached RocksDB, the demo links the distribution's.
    in_root make -C ashlar demo
    for library in "$cache"/rocksdb-*/librocksdb.a; do
        [ ! -e "$library" ] || install -D "$library" "$root/user/.cache/ashlar${library#"$cache"}"
    done
    if [ "${ASHLAR_QUICK_START_TEST-}" = 1 ]; then
        install_node
        in_root make -C ashlar test
    fi
}

for part in ${2:-package readme}; do
    "test_$part"
done
