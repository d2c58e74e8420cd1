# The part of `make demo` with a node that serves memory and a file, also to a real Linux kernel. ops/scripts/demo runs it.

cat > "$folder/ashlar.toml" << END
[metrics]
enabled = false

[[portal]]
listen = "127.0.0.1:$port"
# Where hosts are told to connect: the Linux guest knows this machine's 127.0.0.1 by this address.
advertise = "10.0.2.2:$port"

[[subsystem]]
nqn = "$NQN"
hosts = ["$HOST_NQN"]

[[subsystem.namespace]]
nsid = 1
backend = { kind = "memory", size = "512 MiB" }

[[subsystem.namespace]]
nsid = 2
backend = { kind = "raw", path = "$folder/namespace-2", size = "256 MiB", create = true }
END

say "Starting a node: a namespace in memory, a namespace in a file, one host that may use them"
sed 's/^/    /' "$folder/ashlar.toml"
start

say "What does it serve?"
ashlar nvme discover
ashlar nvme list --subsystem "$NQN"

say "Data moves through the namespace in memory: written, read back, every block checked"
ashlar io verify --subsystem "$NQN" --nsid 1 --length 128M --order random --header-digest --data-digest

say "The namespace in a file keeps what it has acknowledged, even if the node is killed"
ashlar io verify --subsystem "$NQN" --nsid 2 --length 128M --phase write --tag demo
crash
start
ashlar io verify --subsystem "$NQN" --nsid 2 --length 128M --phase check --tag demo

say "A glance at its speed (make bench measures properly)"
ashlar perf --subsystem "$NQN" --nsid 1 --rw read --depth 32 --time 3s

if [ "${ASHLAR_DEMO_LINUX:-yes}" = yes ]; then
    say "A real Linux kernel attaches the namespace in memory (QEMU; the first time this fetches a kernel)"
    cargo run --locked --quiet -p ashlar-tests --example linux -- 6.1 ops/scripts/tours/linux.sh PORT="$port" NQN="$NQN"
fi

stop
