# Everything one does often. `make` alone lists it.

# Where rustup puts cargo, for shells that have not been told yet.
export PATH := $(PATH):$(HOME)/.cargo/bin
CARGO ?= cargo
# The duration of each fuzz target, and of each point of the benchmark table.
FUZZ_SECONDS ?= 60
# How many seeds of each scenario the simulator runs, and the first of them; SIM is for further options.
SEEDS ?= 1000
SEED ?= 1
SIM ?=

.PHONY: help setup build deb test test-long lint demo bench sim fuzz clean

help: ## list these targets
	@awk -F ':.*## ' '/^[a-z-]+: ?[a-z]*.*## / { printf "make %-9s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: ## install what the other targets need (apt on Debian; elsewhere it names the packages)
	@ops/scripts/setup

build: ## build ashlard and ashlar, optimised
	@ops/scripts/setup build
	@ops/scripts/rocksdb
	$(CARGO) build --locked --release --workspace --bins

deb: build ## make a Debian package of them
	@ops/deb/build

test: ## run every test, those with real Linux hosts in QEMU too
	@ops/scripts/setup build test
	@ops/scripts/rocksdb
	@ops/scripts/run-tests

test-long: ## run what takes too long for every change: an upgrade, another kernel, more faults
	@ops/scripts/setup build test long
	@ops/scripts/rocksdb
	@ops/scripts/run-long-tests

lint: ## check formatting and the API's files, and let clippy judge; warnings are errors
	@ops/scripts/setup build lint
	@ops/scripts/buf lint proto
	@ops/scripts/buf breaking proto --against proto/released.binpb
	@ops/scripts/rocksdb
	$(CARGO) fmt --all --check
	$(CARGO) clippy --locked --workspace --all-targets -- -D warnings

demo: ## serve a real Linux, a mirrored volume through kills and damage, and a cluster that loses a node
	@ops/scripts/setup build test
	@ops/scripts/rocksdb
	@ops/scripts/demo

bench: ## measure and print the table of docs/performance.md
	@ops/scripts/setup build bench
	@ops/scripts/rocksdb
	@ops/scripts/bench

sim: ## run the storage engine in a simulated world, SEEDS seeds of each scenario from SEED on
	$(CARGO) run --locked --profile sim -p ashlar-sim -- --seeds $(SEEDS) --seed $(SEED) $(SIM)

fuzz: ## throw broken input at every parser for FUZZ_SECONDS each
	@ops/scripts/setup build fuzz
	@FUZZ_SECONDS=$(FUZZ_SECONDS) ops/scripts/fuzz

clean: ## remove what was built (kernels for the tests stay in the cache)
	$(CARGO) clean
