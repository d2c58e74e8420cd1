// A development cluster with the volumes, snapshots, backups and load of a small installation.

import { execFile, spawn } from 'node:child_process';
import { mkdirSync, mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';

// Differs from the default of `ashlard dev`, so that both can run.
const PORT = 24420;
// The devices are sparse files, of which the volumes fill about 3 GiB.
const DEVICE_SIZE = '24GiB';
const PROGRAM_TIMEOUT_MS = 300_000;
// Commands of 128 KiB. A higher rate would dwarf the later load in the charts.
const FILL_IOPS = 80;
const BURST_SECONDS = 10;
const WRITE_IOPS = { 'orders-db': 90, 'orders-wal': 50, 'search-index': 20 };
const HOST_NQN = 'nqn.2026-01.com.example:app-1';

const VOLUMES = [
  { name: 'orders-db', size: '4G', written: '384M', replicas: 3, labels: ['app=shop', 'tier=gold'] },
  { name: 'orders-wal', size: '1G', written: '64M', replicas: 3, labels: ['app=shop', 'tier=gold'] },
  { name: 'search-index', size: '3G', written: '256M', replicas: 2, labels: ['app=shop', 'tier=gold'] },
  { name: 'registry', size: '4G', written: '192M', replicas: 2, labels: ['app=ci', 'tier=gold'] },
  { name: 'metrics', size: '2G', written: '128M', replicas: 2, labels: ['app=monitoring'] },
  { name: 'build-cache', size: '2G', written: '64M', replicas: 2, labels: ['app=ci'] },
  { name: 'staging-db', size: '1G', written: '16M', replicas: 2, labels: ['app=shop'] },
];

export class ExampleCluster {
  #directory = mkdtempSync(join(tmpdir(), 'ashlar-'));
  #stopping = new AbortController();
  #exits = new Set();

  socket = join(this.#directory, 'cluster/node-1/state/api.sock');
  #options = {
    env: { ...process.env, ASHLAR_API: this.socket, ASHLAR_HOST_NQN: HOST_NQN },
    signal: this.#stopping.signal,
  };

  // Aborted once `stop` is called.
  get signal() {
    return this.#stopping.signal;
  }

  // Starts three nodes and their console, and returns the login link.
  async start() {
    const options = ['--directory', join(this.#directory, 'cluster'), '--port', PORT, '--device-size', DEVICE_SIZE];
    const { stdout } = this.#spawn('ashlard', ['dev', ...options], 'pipe');
    return new Promise((resolve, reject) => {
      const lines = createInterface({ input: stdout });
      lines.on('line', (line) => {
        const link = line.match(/http:\S+\/login\?token=\S+/);
        if (link) resolve(link[0]);
      });
      lines.on('close', () => reject(new Error('`ashlard dev` exited before it printed a login link')));
      setTimeout(reject, PROGRAM_TIMEOUT_MS, new Error('`ashlard dev` printed no login link')).unref();
    });
  }

  // Runs a command line whose arguments contain no spaces, followed by `rest`.
  async #ashlar(line, ...rest) {
    const options = { ...this.#options, timeout: PROGRAM_TIMEOUT_MS };
    return (await promisify(execFile)('ashlar', [...line.split(' '), ...rest], options)).stdout;
  }

  async json(line) {
    return JSON.parse(await this.#ashlar(`${line} -o json`));
  }

  async populate() {
    const target = join(this.#directory, 'backups');
    mkdirSync(target);
    await this.#ashlar('backup target add offsite', target);
    for (const { name, size, written, replicas, labels } of VOLUMES) {
      const options = `--size ${size} --replicas ${replicas} --label ${labels.join(' --label ')}`;
      await this.#ashlar(`volume create ${name} ${options} --host ${HOST_NQN}`);
      await this.#ashlar(`io verify --volume ${name} --length ${written} --phase write --rate ${FILL_IOPS} --yes`);
    }
    await this.#ashlar('snapshot create orders-db@before-upgrade');
    for (const name of ['orders-db', 'orders-wal', 'staging-db']) await this.#ashlar(`backup create ${name}@initial`);
    await this.#ashlar('snapshot create orders-db@release-2.4');
    await this.#ashlar('volume delete staging-db --yes');
    await this.#ashlar('policy set nightly --label tier=gold --target offsite --at 02:00 --keep-daily 14');
    await this.#ashlar('policy set hourly --label app=shop --snapshots --every 1h --keep 24');
  }

  // Runs steady reads and writes, and bursts of reads, until the cluster stops.
  async runLoad() {
    // Unlike `perf`, `io verify` connects to all paths, as a healthy host does.
    for (const [volume, iops] of Object.entries(WRITE_IOPS)) {
      const line = `io verify --volume ${volume} --length 64M --phase write --size 16k --depth 2 --yes`;
      this.#spawn('ashlar', `${line} --rate ${iops} --time 1d`.split(' '), 'ignore');
    }
    const reads = 'perf --volume search-index --length 64M --size 16k --depth 2 --rate 120 --time 1d';
    this.#spawn('ashlar', reads.split(' '), 'ignore');
    for (let burst = 0; !this.signal.aborted; burst++) {
      const iops = Math.round(420 + 130 * Math.sin(burst / 2.5) + 60 * Math.sin(burst * 2.3));
      const line = `perf --volume orders-db --length 64M --size 16k --depth 2 --warmup 0s --rate ${iops}`;
      // A burst fails if a node is stopped by hand, which `--keep` allows.
      await this.#ashlar(`${line} --time ${BURST_SECONDS}s`).catch(() => sleep(1000));
    }
  }

  #spawn(program, args, stdout) {
    const child = spawn(program, args, { ...this.#options, stdio: ['ignore', stdout, 'inherit'] });
    this.#exits.add(new Promise((resolve) => child.once('close', resolve)));
    child.on('error', (error) => this.signal.aborted || console.error(`${program}: ${error.message}`));
    return child;
  }

  // Stops all programs and deletes the data.
  async stop() {
    this.#stopping.abort();
    await Promise.all(this.#exits);
    rmSync(this.#directory, { recursive: true, force: true });
  }
}
