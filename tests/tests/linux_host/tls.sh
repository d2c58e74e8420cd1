# TLS with configured keys. The test sets KEY and NEW_KEY, and `request keys` selects them by name.

# insert KEY SUBSYSTEM IDENTITY_VERSION: adds a key to the kernel's keyring and prints its serial number.
insert() {
    nvme check-tls-key --insert --keydata="$1" --subsysnqn="$2" --identity="$3" --hostnqn=$HOST_NQN |
        sed 's/^Inserted TLS key /0x/'
}

refused "portal that requires TLS refuses plaintext" attach "$PORT_B"
equal "sets a key" "$(request keys KEY)" done
refused "host with a key cannot use plaintext" attach "$PORT_A"
equal "plaintext is counted" "$(request count tls_required)" 2

serial=$(insert "$KEY" "$NQN" 1)
eventually "connects with identity version 1" attach "$PORT_A" --tls --tls-key="$serial"
verify "with identity version 1"
equal "adds a second key" "$(request keys NEW_KEY KEY)" done
check "data verifies during the rotation" fio_verify "$(disk 1)" 1M
equal "removes the first key" "$(request keys NEW_KEY)" done
eventually "controller with the removed key is disconnected" is_state connecting
check "disconnects" detach
refused "removed key is refused" attach "$PORT_A" --tls --tls-key="$serial"
check "failed handshake is counted" [ "$(request count tls_handshake)" -gt 0 ]

check "connects with the key on the command line" attach "$PORT_B" --tls --tls-key="$NEW_KEY" --reconnect-delay=1 \
    --hdr-digest --data-digest
verify "with digests"
equal "restarts the node" "$(request restart)" done
verify "after reconnecting"
check "disconnects" detach

check "connects with identity version 0" attach "$PORT_A" --tls --tls-key="$(insert "$NEW_KEY" "$NQN" 0)"
verify "with identity version 0"
check "disconnects" detach

serial=$(insert "$NEW_KEY" nqn.2014-08.org.nvmexpress.discovery 1)
check "discovery works over TLS and advertises it" output_matches 'sectype: +tls13' \
    nvme discover -t tcp -a $ADDRESS -s "$PORT_B" --hostnqn=$HOST_NQN --hostid=$HOST_ID --tls --tls-key="$serial"

equal "all records were valid" "$(request count tls_record)" 0
check "script is complete" true
