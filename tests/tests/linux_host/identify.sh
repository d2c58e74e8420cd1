# Identify data, log pages, features and properties, read with nvme-cli.
check "connects for identify" attach "$PORT_A"
eventually "namespace appears for identify" disk 1
control=/dev/nvme0
check "id-ctrl" nvme id-ctrl $control
check "controller type is I/O" output_matches '^cntrltype *: 1$' nvme id-ctrl $control
check "subsystem NQN matches" file_matches /tmp/output "^subnqn *: $NQN\$"
check "ANA is supported" file_matches /tmp/output '^anagrpmax *: [1-9]'
check "list-ns" output_matches '0x1$' nvme list-ns $control
check "id-ns" nvme id-ns $control --namespace-id=1
check "ns-descs has a UUID" output_matches 'uuid *: [0-9a-f]' nvme ns-descs $control --namespace-id=1
check "ns-descs has an NGUID" file_matches /tmp/output 'nguid *: [0-9a-f]'
check "cmdset-ind-id-ns" nvme cmdset-ind-id-ns $control --namespace-id=1
refused "id-ns of a namespace beyond NN" nvme id-ns $control --namespace-id=4000000000
check "the namespace's UUID is in sysfs" test -s /sys/block/"$(basename "$(disk 1)")"/uuid

check "supported-log-pages" nvme supported-log-pages $control
check "error-log" nvme error-log $control
check "smart-log" output_matches 'critical_warning' nvme smart-log $control
check "fw-log" nvme fw-log $control
check "changed-ns-list-log" nvme changed-ns-list-log $control
check "effects-log" nvme effects-log $control
check "ana-log" output_matches 'optimized' nvme ana-log $control
refused "an unknown log page" nvme get-log $control --log-id=0xdf --log-len=512
refused "a log offset beyond its end" nvme get-log $control --log-id=2 --log-len=512 --lpo=1048576

check "number of queues" nvme get-feature $control --feature-id=7
check "async event configuration" nvme get-feature $control --feature-id=0x0b
check "volatile write cache" nvme get-feature $control --feature-id=6
check "keep-alive timer" nvme get-feature $control --feature-id=0x0f
check "host identifier" nvme get-feature $control --feature-id=0x81 --data-len=16 --cdw11=1
refused "an unknown feature" nvme get-feature $control --feature-id=0xbf
for register in 0 8 0x14 0x1c; do
    check "property $register" nvme get-property $control --offset=$register
done
check "list-subsys" output_matches 'live' nvme list-subsys
check "nvme list" output_matches "$(disk 1)" nvme list
check "disconnects after identify" detach
