# Discovery through the discovery port and an I/O portal, filtered by host NQN.
discover() {
    nvme discover -t tcp -a $ADDRESS -s "$1" --hostnqn="$2" --hostid=$HOST_ID
}
for discover_port in "$DISCOVERY_PORT" "$PORT_A"; do
    check "discovery on $discover_port names the subsystem" \
        output_matches "subnqn: +$NQN\$" discover "$discover_port" $HOST_NQN
    check "discovery on $discover_port names portal A" file_matches /tmp/output "trsvcid: +$PORT_A\$"
    check "discovery on $discover_port names portal B" file_matches /tmp/output "trsvcid: +$PORT_B\$"
    refused "discovery on $discover_port hides the forbidden subsystem" file_matches /tmp/output "$HIDDEN_NQN"
done
check "discovery accepts an unknown host" \
    output_matches 'Discovery Log' discover "$DISCOVERY_PORT" nqn.2014-08.org.nvmexpress:stranger
refused "discovery hides the subsystem from an unknown host" file_matches /tmp/output "subnqn: +$NQN\$"

# Access: denied unless the volume lists the host.
refused "an unknown host cannot connect" nvme connect -t tcp -a $ADDRESS -s "$PORT_A" -n "$NQN" \
    --hostnqn=nqn.2014-08.org.nvmexpress:stranger --hostid=$HOST_ID
refused "this host cannot connect to the forbidden subsystem" nvme connect -t tcp -a $ADDRESS -s "$PORT_A" \
    -n "$HIDDEN_NQN" --hostnqn=$HOST_NQN --hostid=$HOST_ID
