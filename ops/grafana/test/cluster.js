// Starts a local three-node cluster and a Prometheus server.

import { readFileSync, readdirSync, writeFileSync } from 'node:fs';

import { eventually, tempDir, freePort, getJson, run, start } from './programs.js';

export const NODES = [1, 2, 3].map((number) => `node-${number}`);

const home = tempDir();
export const file = (node, name) => `${home}/cluster/${node}/${name}`;

// Directs subsequent CLI commands to `node`.
export const useNode = (node) => (process.env.ASHLAR_API = file(node, 'state/api.sock'));
export const ashlar = (...args) => run('ashlar', ...args);
export const ashlarJson = (...args) => JSON.parse(ashlar(...args, '-o', 'json'));
export const volume = () => ashlarJson('volume', 'show', 'db').volumes[0];
export const isHealthy = () => volume().health === 'VOLUME_HEALTH_HEALTHY';

// Starts the cluster and returns the metrics port of each node.
export async function startCluster() {
  const first = await freePort(NODES.flatMap((_, node) => [node, node + 30, node + 60]));
  start('ashlard', 'dev', '--nodes', String(NODES.length), '--directory', `${home}/cluster`, '--port', String(first));
  useNode(NODES[0]);
  await eventually('all nodes have registered a pool', () => {
    return ashlarJson('node', 'list').nodes.filter(({ pools }) => pools.length > 0).length === NODES.length;
  });
  return NODES.map((_, node) => first + node + 60);
}

export function pidOf(node) {
  const matches = (pid) => {
    try {
      return readFileSync(`/proc/${pid}/cmdline`, 'utf8').split('\0').includes(file(node, 'ashlard.toml'));
    } catch {
      return false; // The process has exited.
    }
  };
  return Number(readdirSync('/proc').find((name) => /^\d+$/.test(name) && matches(name)));
}

export async function startPrometheus(config, data = tempDir()) {
  writeFileSync(`${data}/prometheus.yml`, JSON.stringify(config));
  const address = `127.0.0.1:${await freePort()}`;
  const listen = `--web.listen-address=${address}`;
  start('prometheus', `--config.file=${data}/prometheus.yml`, `--storage.tsdb.path=${data}`, listen);
  await eventually('Prometheus is ready', async () => (await fetch(`http://${address}/-/ready`)).ok);
  const get = async (endpoint, args) => {
    return (await getJson(`http://${address}/api/v1/${endpoint}?${new URLSearchParams(args)}`)).data;
  };
  return {
    query: async (query, time = Date.now() / 1000) => (await get('query', { query, time })).result,
    range: async (query, start, end, step) => (await get('query_range', { query, start, end, step })).result,
    alerts: async () => (await get('alerts')).alerts,
  };
}
