# Starts tlshd, and replaces nvme-cli with a version that supports TLS. PORT_B is a portal that requires TLS.
tool() {
    tool_name=$1
    shift
    /opt/tls/ld-linux-x86-64.so.2 --library-path /opt/tls /opt/tls/"$tool_name" "$@"
}
nvme() { tool nvme "$@"; }
modprobe tls
printf '[debug]\nloglevel=0\n[authenticate]\nkeyrings=.nvme\n' > /etc/tlshd.conf
tool tlshd -s -c /etc/tlshd.conf 2> /tmp/tlshd.log &
trap '[ $failures = 0 ] || tail -n 20 /tmp/tlshd.log' EXIT

is_state() {
    [ "$(cat /sys/class/nvme/nvme0/state)" = "$1" ]
}

# verify NAME: the controller uses TLS, and returns the data that was written.
verify() {
    eventually "namespace appears $1" disk 1
    check "data verifies $1" fio_verify "$(disk 1)" 2M --verify_pattern='"confidential"'
    check "controller has a TLS key $1" grep -q '[1-9a-f]' /sys/class/nvme/nvme0/tls_key
}
