// Takes screenshots of the console of an example cluster. ops/scripts/screenshots describes the options.

import { once } from 'node:events';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import { parseArgs } from 'node:util';

import { DESKTOP, PHONE, launch, logIn, newPage } from './browser.js';
import { ExampleCluster } from './example-cluster.js';

const README_IMAGE = fileURLToPath(new URL('../../../docs/images/console.png', import.meta.url));
// Disk scans and latency measurements reach a page only with a later poll.
const SETTLE_MS = 3000;

const VARIANTS = {
  light: { ...DESKTOP, colorScheme: 'light' },
  dark: { ...DESKTOP, colorScheme: 'dark' },
  phone: { ...PHONE, colorScheme: 'light' },
};

async function pages(cluster) {
  const volume = (await cluster.json('volume show orders-db')).volumes[0].uid;
  const node = (await cluster.json('node list')).nodes[0].uid;
  return {
    overview: '/',
    volumes: '/volumes',
    volume: `/volumes/${volume}`,
    trash: '/trash',
    nodes: '/nodes',
    node: `/nodes/${node}`,
    backups: '/backups',
    activity: '/activity',
    'create-volume': '/actions/create-volume',
    'delete-volume': `/actions/delete-volume?volume=${volume}`,
    'drain-node': `/actions/drain-node?node=${node}`,
  };
}

async function capture(page, url, options) {
  const response = await page.goto(url);
  if (!response.ok()) throw new Error(`${url} answered with status ${response.status()}`);
  await sleep(SETTLE_MS);
  await page.screenshot(options);
  console.log(options.path);
}

async function captureAll(cluster, link, { pages: directory, warmup }) {
  const browser = await launch();
  try {
    const first = await logIn(browser, link, VARIANTS.light);
    console.error('creating volumes, snapshots and backups');
    await cluster.populate();
    cluster.runLoad();
    console.error(`running load for ${warmup} s to fill the charts`);
    await sleep(warmup * 1000, undefined, { signal: cluster.signal });
    await capture(first, '/', { path: README_IMAGE });
    if (!directory) return;
    const session = { baseURL: new URL(link).origin, storageState: await first.context().storageState() };
    for (const [variant, options] of Object.entries(VARIANTS)) {
      const page = await newPage(browser, { ...session, ...options });
      for (const [name, url] of Object.entries(await pages(cluster))) {
        await capture(page, url, { path: join(directory, `${name}-${variant}.png`), fullPage: true });
      }
      await page.close();
    }
  } finally {
    await browser.close();
  }
}

const { values: options } = parseArgs({
  options: { pages: { type: 'string' }, warmup: { type: 'string', default: '300' }, keep: { type: 'boolean' } },
});
if (!/^\d+$/.test(options.warmup)) throw new Error(`invalid --warmup ${options.warmup}: expected seconds`);

const cluster = new ExampleCluster();
for (const signal of ['SIGINT', 'SIGTERM']) process.once(signal, () => cluster.stop().then(() => process.exit()));
try {
  await captureAll(cluster, await cluster.start(), options);
  if (options.keep && !cluster.signal.aborted) {
    console.error(`the cluster runs until Ctrl-C; open it with: ashlar console --api ${cluster.socket}`);
    await once(cluster.signal, 'abort');
  }
} finally {
  await cluster.stop();
}
