# Follows the migration guide with an md mirror of two RAM disks, and then moves the volume back.

export ASHLAR_API=/etc/admin.json
modprobe raid1
modprobe brd rd_nr=2 rd_size=32768
echo md0 > /sys/module/md_mod/parameters/new_array
(
    cd /sys/block/md0/md
    echo none > metadata_version
    echo raid1 > level
    echo 2 > raid_disks
    for index in 0 1; do
        echo "1:$index" > new_dev
        echo "$index" > "dev-ram$index/slot"
    done
    echo 32768 > component_size
    echo none > resync_start
    echo active > array_state
)
mkdir -p /srv/data /etc/nvme
[ -s /etc/nvme/hostnqn ] || nvme gen-hostnqn > /etc/nvme/hostnqn
check "mkfs" mkfs.ext4 -q /dev/md0
check "mounts the array" mount -t ext4 /dev/md0 /srv/data
head -c 3000000 /dev/urandom | tee /tmp/file > /srv/data/file
equal "a mounted array is refused" "$(ashlar volume import data /dev/md0 2>&1 | grep -c 'in use')" 1

check "follows the guide" sh -e /etc/guide.sh
check "allows the test's host" ashlar volume grant data --allow-any-host
connect data
check "mounts the volume" mount -t ext4 "$(disk 1)" /mnt
check "the volume has the file" cmp /tmp/file /mnt/file
mv /mnt/file /mnt/moved
check "unmounts" umount /mnt
disconnect

check "exports to the array" ashlar volume export data /dev/md0 --force
check "the array has a consistent file system" e2fsck -f -n /dev/md0
check "mounts the array again" mount -t ext4 /dev/md0 /srv/data
check "the array has the changes" cmp /tmp/file /srv/data/moved
