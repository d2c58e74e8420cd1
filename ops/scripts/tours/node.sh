# Tour of ops/scripts/demo: static namespaces, used by the built-in initiator and by a Linux kernel.

NQN=nqn.2014-08.io.ashlar:demo
cat > "$directory/ashlard.toml" << END
[metrics]
enabled = false

[[portal]]
listen = "127.0.0.1:$port"
# The QEMU guest reaches the loopback interface at this address.
advertise = "10.0.2.2:$port"

[[subsystem]]
nqn = "$NQN"
hosts = ["$HOST_NQN"]

[[subsystem.namespace]]
nsid = 1
backend = { kind = "memory", size = "512 MiB" }

[[subsystem.namespace]]
nsid = 2
backend = { kind = "raw", path = "$directory/namespace-2", size = "256 MiB", create = true }
END

heading "Start a node that exports a memory namespace and a file namespace to one host"
indent < "$directory/ashlard.toml"
start_daemon

heading "Discover the subsystem and list its namespaces"
as_host nvme discover
as_host nvme list --subsystem "$NQN"

heading "Write and verify the memory namespace"
as_host io verify --subsystem "$NQN" --nsid 1 --length 128M --order random --header-digest --data-digest

heading "Acknowledged writes to the file namespace survive a crash"
as_host io verify --subsystem "$NQN" --nsid 2 --length 128M --phase write --tag demo
kill_daemon
start_daemon
as_host io verify --subsystem "$NQN" --nsid 2 --length 128M --phase check --tag demo

heading "Run a short load test (use make bench for real measurements)"
as_host perf --subsystem "$NQN" --nsid 1 --rw read --depth 32 --time 3s

heading "Attach the memory namespace from Linux in QEMU (first run: builds the guest runner and downloads a kernel)"
run cargo run --locked --profile demo -p ashlar-tests --example linux -- \
    6.1 ops/scripts/tours/linux.sh PORT="$port" NQN="$NQN"

stop_daemon
