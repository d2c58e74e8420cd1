# Common tasks. Run `make` to list them.

# rustup's default location, in case the shell has not been restarted since Rust was installed.
export PATH := $(PATH):$(HOME)/.cargo/bin
# Lets the allocator of rustc use transparent huge pages, which makes it about a tenth faster.
export MALLOC_CONF ?= thp:always,metadata_thp:always
CARGO ?= cargo
# Run time of each fuzz target, and the targets to run instead of all.
FUZZ_SECONDS ?= 60
FUZZ ?=
# Number of simulator seeds per scenario, the first seed, and additional options.
SEEDS ?= 1000
SEED ?= 1
SIM ?=
# Blank devices that `make bench` may overwrite, and the number of data cores to use with them.
DEVICES =
CORES =
# Output directory of `make dist`, instead of target/dist/VERSION.
DIST =

.PHONY: help setup toolchain build csi deb image dist
.PHONY: check test test-long lint advisories clippy demo demo-full bench sim fuzz clean
# Prerequisites install packages and share one target directory.
.NOTPARALLEL:

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-10s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo: ## start three nodes, kill the primary of a volume under load, restore a snapshot and a backup, and verify
	@ops/scripts/demo cluster

demo-full: ## also attach a Linux guest in QEMU, and corrupt, remove and replace devices
	@ops/scripts/setup test
	@ops/scripts/demo node mirror cluster

build: toolchain ## build the optimized ashlard and ashlar in target/release
	$(CARGO) build --locked --release -p ashlar-node -p ashlar-cli --bins

csi: toolchain ## build those, and ashlar-csi for Kubernetes
	$(CARGO) build --locked --release -p ashlar-node -p ashlar-cli -p ashlar-csi --bins

deb: build ## build the Debian packages
	@ops/scripts/setup deb
	@ops/deb/build
	@ops/proxmox/build

image: csi ## build the container image with buildah, podman or docker, and name it IMAGE
	@ops/scripts/setup dist
	@ops/container/build

dist: csi ## build the release files: binaries, packages, image for REGISTRY, chart, SBOM and checksums
	@ops/scripts/setup dist
	@ops/scripts/dist $(DIST)

check: clippy ## before each commit: format, clippy, unit tests and a few simulator seeds
	@ops/scripts/setup check
	PROPTEST_RNG_SEED=1 PROPTEST_CASES=48 $(CARGO) nextest run --locked --profile check \
		--workspace --exclude ashlar-fuzz --lib --bin ashlar --bin ashlar-csi --test simulation

lint: clippy ## check formatting, clippy, new scripts, Protobuf style, licenses and workflows
	@ops/scripts/setup lint
	ops/scripts/check-scripts
	ops/scripts/conda-program buf lint proto
	ops/scripts/conda-program cargo-deny --locked check --config ops/deny.toml licenses
	ops/scripts/conda-program actionlint .github/workflows/*.yml

advisories: ## check the dependencies against the RustSec database; needs the internet
	@ops/scripts/setup lint
	ops/scripts/conda-program cargo-deny --locked check --config ops/deny.toml advisories

test: toolchain ## run the test suite, including Linux hosts in QEMU
	@ops/scripts/setup test
	@ops/scripts/run-tests --with-bugs
	@ASHLAR_ROTATE_CORES=1 ops/scripts/run-tests --profile rotating

test-long: toolchain ## run the slow tests: a second kernel, packaging, Kubernetes and long fault injection
	@ops/scripts/setup test long
	$(CARGO) test --locked --workspace --doc --quiet
	@ops/scripts/run-tests --profile long --run-ignored only
	@ASHLAR_ROTATE_CORES=1 ops/scripts/run-tests --profile rotating-long --run-ignored all

bench: toolchain ## run the benchmarks of docs/performance.md, or its three reports on blank DEVICES="..."
	@ops/scripts/setup bench
	@ops/scripts/bench $(if $(DEVICES),--devices $(abspath $(DEVICES)) $(if $(CORES),--cores $(CORES)))

sim: ## run SEEDS seeds of each simulator scenario, starting at SEED
	@ops/scripts/setup build
	$(CARGO) run --locked --profile checked -p ashlar-cluster-sim -- --seeds $(SEEDS) --seed $(SEED) $(SIM)

fuzz: ## run each fuzz target for FUZZ_SECONDS
	@ops/scripts/setup build fuzz
	@FUZZ_SECONDS=$(FUZZ_SECONDS) ops/scripts/fuzz $(FUZZ)

setup: toolchain ## install the dependencies of all targets (each target also installs its own)
	@ops/scripts/setup

clean: ## remove build output; downloads and RocksDB stay in the cache
	$(CARGO) clean

toolchain:
	@ops/scripts/setup build
	@ops/scripts/rocksdb

clippy: toolchain
	$(CARGO) fmt --all --check
	$(CARGO) clippy --locked --workspace --all-targets -- -D warnings
