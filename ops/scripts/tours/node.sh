# Tour of ops/scripts/demo: a volume on one node, used by the built-in initiator and by a Linux kernel.

# Separate from the state of the mirror tour.
node=$directory/node
mkdir "$node"
cat > "$directory/ashlard.toml" << END
[metrics]
enabled = false

[state]
directory = "$node/state"

[[portal]]
listen = "127.0.0.1:$port"
# The QEMU guest reaches the loopback interface at this address.
advertise = "10.0.2.2:$port"

[[pool]]
name = "main"
[[device]]
path = "$node/device"
pool = "main"

[cluster]
listen = "127.0.0.1:$(free_port $((port + 1)))"
END

heading "Start a node with one file-backed device, and create a volume for one host"
run ashlar device format --create 2g "$node/device"
indent < "$directory/ashlard.toml"
export ASHLAR_API=$node/state/api.sock
start_daemon
run ashlar cluster init
run ashlar volume create db --size 512M --replicas 1 --host "$HOST_NQN"
run ashlar volume wait db
NQN=$(volume_field subsystem_nqn)

heading "Write and verify the volume"
as_host io verify --subsystem "$NQN" --length 128M --order random --header-digest --data-digest

heading "Discover the subsystem and list its namespace"
as_host nvme discover
as_host nvme list --subsystem "$NQN"

heading "Acknowledged writes survive a crash"
as_host io verify --subsystem "$NQN" --length 128M --phase write --tag demo
kill_daemon
start_daemon
run ashlar volume wait db
as_host io verify --subsystem "$NQN" --length 128M --phase check --tag demo

heading "Run a short load test (use make bench for real measurements)"
as_host perf --subsystem "$NQN" --rw read --depth 32 --time 3s

heading "Attach the volume from Linux in QEMU (first run: builds the guest runner and downloads a kernel)"
run cargo run --locked --profile demo -p ashlar-tests --example linux -- \
    6.1 ops/scripts/tours/linux.sh PORT="$port" NQN="$NQN"

stop_daemon
