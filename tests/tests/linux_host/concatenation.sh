# Secure channel concatenation. The test sets KEY, NEW_KEY and CONTROLLER_KEY, and `request keys` selects them by name.
equal "sets a key" "$(request keys KEY)" done
eventually "connects where TLS is optional" attach "$PORT_A" --concat --dhchap-secret="$KEY"
verify "where TLS is optional"
check "disconnects" detach

refused "authentication alone is refused where TLS is required" attach "$PORT_B" --dhchap-secret="$KEY"
refused "wrong key is refused" attach "$PORT_B" --concat --dhchap-secret="$NEW_KEY"
check "connects bidirectionally" attach "$PORT_B" --concat --dhchap-secret="$KEY" \
    --dhchap-ctrl-secret="$CONTROLLER_KEY" --reconnect-delay=1
verify "bidirectionally"
equal "restarts the node" "$(request restart)" done
verify "after reconnecting"

equal "adds a second key" "$(request keys NEW_KEY KEY)" done
echo "$NEW_KEY" > /sys/class/nvme/nvme0/dhchap_secret
verify "during the rotation"
equal "removes the first key" "$(request keys NEW_KEY)" done
verify "after the rotation"
check "disconnects" detach
equal "no handshake failed" "$(request count tls_handshake)" 0
refused "removed key is refused" attach "$PORT_B" --concat --dhchap-secret="$KEY"
check "script is complete" true
