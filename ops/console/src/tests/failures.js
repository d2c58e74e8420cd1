// An open page follows the loss of a node, of the quorum and of the console, without a reload.

import assert from 'node:assert/strict';

import { seriousViolations } from '../browser.js';
import { ashlar, control, findNode, findVolume, run, until } from './harness.js';

// How many polls a page may lag behind the API: one in flight, one for the cache, and three to find another node.
const POLLS_BEHIND_MAX = 5;

const HEALTHY = '.badge.good';

function nodeState(page, node, state) {
  return page.locator(`#node-${node.uid} .badge`).getByText(state, { exact: true });
}

// Returns a function that fails if the page has been loaded again.
async function markDocument(page) {
  await page.evaluate(() => (window.isOriginal = true));
  return async () => assert.ok(await page.evaluate(() => window.isOriginal), 'the page was reloaded');
}

async function waitUntilHealthy(page) {
  await page.locator(`#cluster-health ${HEALTHY}`).waitFor();
  await until('the banner is gone', async () => (await page.locator('#banner').innerText()) === '');
}

async function killNode(page, name, survivor) {
  const node = await findNode(name);
  await page.goto('/nodes');
  await waitUntilHealthy(page);
  await nodeState(page, node, 'Ready').waitFor();
  const assertNotReloaded = await markDocument(page);
  let polls = 0;
  const countPoll = () => (polls += 1);
  page.on('response', countPoll);

  const killedAt = performance.now();
  await control(`crash ${name}`);
  const moment = () => ({ polls, seconds: ((performance.now() - killedAt) / 1000).toFixed(1) });
  const [changed, shown, known] = await Promise.all([
    page.locator(`#cluster-health ${HEALTHY}`).waitFor({ state: 'detached' }).then(moment),
    nodeState(page, node, 'Unreachable').waitFor().then(moment),
    until('the API reports the node', async () => (await findNode(name, survivor)).unreachable).then(moment),
  ]);
  page.off('response', countPoll);
  console.error(
    `node ${name} killed: the page stops showing health after ${changed.seconds} s, ` +
      `and names the node after ${shown.seconds} s; the API does after ${known.seconds} s`,
  );
  assert.ok(shown.polls - known.polls <= POLLS_BEHIND_MAX, `${shown.polls - known.polls} polls behind the API`);

  await control(`restart ${name}`);
  await nodeState(page, node, /^(Ready|Probation)$/).waitFor();
  await assertNotReloaded();
}

async function loseQuorum(page) {
  const volume = await findVolume('db');
  const node = await findNode('a');
  await page.goto('/');
  await waitUntilHealthy(page);
  const assertNotReloaded = await markDocument(page);
  await control('crash b');
  await control('crash c');
  await page.locator('#banner').getByText('no quorum').first().waitFor();
  await page.locator(HEALTHY).first().waitFor({ state: 'detached' });
  await assertNotReloaded();

  const lists = ['/', '/volumes', '/trash', '/nodes', '/backups', '/activity'];
  for (const path of [...lists, `/volumes/${volume.uid}`, `/nodes/${node.uid}`]) {
    assert.equal((await page.goto(path)).status(), 200, path);
    assert.match(await page.locator('#banner').innerText(), /quorum/, path);
    assert.deepEqual(await page.locator(HEALTHY).allInnerTexts(), [], path);
    assert.equal(await page.locator('a[href^="/actions/"]').count(), 0, path);
  }

  await page.goto('/actions/create-volume?name=late&size=8M');
  const assertNotSubmitted = await markDocument(page);
  await page.getByRole('button', { name: 'Create volume', disabled: true }).waitFor();
  await page.getByLabel('Name').press('Enter');
  assert.deepEqual(await seriousViolations(page), []);

  await control('restart b');
  await control('restart c');
  await waitUntilHealthy(page);
  await page.getByRole('button', { name: 'Create volume', disabled: false }).waitFor();
  await assertNotSubmitted();
  await page.goto('/volumes');
  await page.locator(`main ${HEALTHY}`).first().waitFor();
}

async function stopConsole(page) {
  const badge = page.locator(`#cluster-health ${HEALTHY}`);
  const color = () => badge.evaluate((element) => getComputedStyle(element).color);
  await page.locator('#offline-banner').waitFor({ state: 'hidden' });
  const healthyColor = await color();
  await control('stop console');
  await page.getByText('The console is not responding').waitFor();
  assert.notEqual(await color(), healthyColor);
}

await ashlar('volume create db --size 16M --replicas 3');
await ashlar('volume wait db');
await until('the console can reach the other nodes', async () =>
  (await ashlar('credential list')).includes('temporary-console-'),
);
await run(async (page) => {
  await killNode(page, 'c', 'b');
  await killNode(page, 'a', 'b');
  await loseQuorum(page);
  await stopConsole(page);
});
