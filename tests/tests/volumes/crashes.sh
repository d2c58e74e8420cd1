# The node is killed twice while fio writes. The host must reconnect without I/O errors or data mismatches.
check "connects" attach "$PORT_A" --reconnect-delay=1 --ctrl-loss-tmo=600
eventually "the volume appears" disk 1
verify_until /tmp/enough "$(disk 1)" 32M > /tmp/fio.out 2>&1 &
writer=$!
equal "the node is killed" "$(request kill)" killed
equal "the node is killed again" "$(request kill)" killed
touch /tmp/enough
check "fio verifies without errors" wait_ok $writer /tmp/fio.out
check "disconnects after the kills" detach
