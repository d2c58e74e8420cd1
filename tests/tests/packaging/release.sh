#!/usr/bin/env bash
# Builds the release files from $ASHLAR_BIN_DIR into DIRECTORY/dist, verifies their contents and runs the image. Also
# builds DIRECTORY/stub.tar for kubernetes.sh. The base image comes from debootstrap, so no registry is needed.
#
# Usage: release.sh DIRECTORY     as root, in a new mount namespace
set -euo pipefail
repository=$(cd "$(dirname "$0")/../../.." && pwd)
work=$1

fail() { printf 'release: %s\n' "$*" >&2; exit 1; }

# The Kubernetes tests have no network.
"$repository/ops/scripts/kubernetes-tools"
tools=$("$repository/ops/scripts/helm-tools")

# Keep the images out of the machine's storage.
export CONTAINERS_STORAGE_CONF=$work/storage.conf BUILDAH_ISOLATION=chroot
printf '[storage]\ndriver = "overlay"\ngraphroot = "%s"\nrunroot = "%s"\n' "$work/images" "$work/images-run" \
    > "$CONTAINERS_STORAGE_CONF"

container=$(buildah from scratch)
"$repository/ops/deb/debian" "$(buildah mount "$container")"
buildah config --env PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$container"
buildah commit --quiet --rm "$container" localhost/debian
IMAGE=localhost/ashlar:test BASE_IMAGE=localhost/debian CONTAINER_TOOL=buildah CARGO_TARGET_DIR=$work \
    "$repository/ops/scripts/dist" "$work/dist"
cd "$work/dist"
sha256sum --check SHA256SUMS
diff <(ls -I SHA256SUMS) <(awk '{ print $2 }' SHA256SUMS | sort)

container=$(buildah from --quiet "docker-archive:$(echo ashlar-image_*.tar)")
buildah run "$container" -- bash -euc '
    [ "$(id -u)" != 0 ]
    ashlard --print-example-config > /tmp/ashlard.toml
    ashlard --config /tmp/ashlard.toml --check
    ashlar --version
    test -s /etc/ssl/certs/ca-certificates.crt
    ashlar-csi --version
    test -e /etc/selinux/config
    hash blkid dmsetup e2fsck ip losetup mkfs.ext4 mkfs.xfs modprobe mount resize2fs sleep xfs_growfs'
image=$(buildah mount "$container")

unpacked=$work/unpacked
dpkg-deb --extract ashlar_*.deb "$unpacked"
tar -C "$unpacked" --strip-components 1 -xf ashlar_*.tar.gz
for binary in {"$unpacked","$image/usr/local/bin"}/ashlar{,d,-csi} "$unpacked"/usr/bin/ashlar{,d}; do
    "$binary" --version
    sections=$(objdump --section-headers "$binary")
    [[ $sections != *.debug_info* ]] || fail "$binary contains debug information"
done
for notices in {"$unpacked",{"$unpacked","$image"}/usr/share/doc/ashlar}/THIRD-PARTY-NOTICES; do
    for text in 'Tokio Contributors' 'The LevelDB Authors' 'Mozilla Public License'; do
        grep -qF "$text" "$notices" || fail "$notices lacks '$text'"
    done
done
dpkg-deb --extract ashlar-proxmox_*_all.deb "$unpacked"
perl -T -I "$repository/tests/tests/proxmox/stand_in" -c "$unpacked/usr/share/perl5/PVE/Storage/Custom/AshlarPlugin.pm"
[[ $(dpkg-deb --field ashlar-proxmox_*.deb Depends) = "ashlar (= $(dpkg-deb --field ashlar_*.deb Version))"* ]] ||
    fail "the Proxmox VE plugin does not depend on this version of ashlar"
rm -r "$unpacked"

packages=$(jq -r '.packages[].externalRefs[]? | select(.referenceType == "purl").referenceLocator' ashlar_*.spdx.json)
for package in cargo/{ashlar-node,tokio,librocksdb-sys} deb/debian/{libssl3,xfsprogs}; do
    [[ $packages = *pkg:$package@* ]] || fail "the SBOM lacks $package"
done
[[ $packages != *pkg:cargo/proptest@* ]] || fail "the SBOM lists a test dependency"

name=$(tar -xOf ashlar-image_*.tar manifest.json | jq -r '.[0].RepoTags[0]')
[ "$name" = localhost/ashlar:test ] || fail "the image is named $name"
manifests=$("$tools/bin/helm" template ashlar ashlar-*.tgz --set 'storage.devices={/dev/example}')
grep -qE "image: \"?$name\"?$" <<< "$manifests" || fail "the chart does not use $name by default"

# Stands in for the pause image and the CSI sidecars. As the livenessprobe sidecar, it always reports success.
container=$(buildah from scratch)
root=$(buildah mount "$container")
cp "$(command -v busybox)" "$root/busybox"
echo ok > "$root/healthz"
cat > "$root/stub" << 'END'
#!/busybox sh
trap exit TERM
case $* in
    *--http-endpoint=:9808*) /busybox httpd -p 9808 -h / ;;
    *--http-endpoint=127.0.0.1:9822*) /busybox httpd -p 127.0.0.1:9822 -h / ;;
esac
/busybox sleep inf &
wait
END
chmod 755 "$root" "$root/stub"
buildah config --entrypoint '["/stub"]' "$container"
buildah commit --quiet --rm "$container" "docker-archive:$work/stub.tar:localhost/stub:test"
