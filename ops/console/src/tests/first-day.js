// A new administrator goes from an empty cluster with disks to a volume that has a host, a backup policy and a
// notification. The browser only uses what is visible; the CLI only checks the result.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';

import { ashlar, createDirectory, query, run, startWebhook, until } from './harness.js';

const HOST_NQN = 'nqn.2014-08.org.example:web1';
const WEBHOOK_TOKEN = 'Zq7-hush-Lm2';

async function follow(page, role, name) {
  const loaded = page.waitForEvent('load');
  await page.getByRole(role, { name, exact: true }).first().click();
  await loaded;
}

async function fill(page, fields) {
  for (const [label, value] of Object.entries(fields)) await page.getByLabel(label, { exact: true }).fill(value);
}

async function submit(page, button, confirmation) {
  await follow(page, 'button', button);
  assert.match((await page.locator('#done').allInnerTexts()).join(), confirmation);
}

async function download(page, role, name) {
  const started = page.waitForEvent('download');
  await page.getByRole(role, { name }).click();
  const file = await started;
  return { name: file.suggestedFilename(), contents: readFileSync(await file.path(), 'utf8') };
}

// Waits until the command reflects the input, so that all requests for its preview have been made.
function shown(page, command) {
  return page.locator('#action-command').getByText(command).waitFor();
}

async function createVolume(page) {
  await follow(page, 'link', 'Create volume');
  await fill(page, { Name: 'db', Size: '16M' });
  await submit(page, 'Create volume', /Volume db was created/);
}

async function addHost(page) {
  await follow(page, 'link', 'Give a host access');
  await fill(page, { 'Host name': 'web1', 'Host NQN': HOST_NQN });
  await submit(page, 'Create credential', /Credential web1 was created/);
  await page.getByText('ashlar volume attach db --mount /data --mkfs --api web1.json').waitFor();
  const file = await download(page, 'button', 'Download web1.json');
  assert.equal(file.name, 'web1.json');
  await page.getByText('has been downloaded').waitFor();
  await follow(page, 'link', 'Done');
  await page.getByRole('row', { name: /web1 May attach/ }).waitFor();
  return JSON.parse(file.contents).key;
}

async function addTarget(page) {
  await follow(page, 'link', 'Backups');
  await follow(page, 'link', 'Add target');
  await follow(page, 'link', 'Directory');
  const key = (await download(page, 'link', 'Download a new key')).contents.trim();
  await fill(page, { 'Encryption key': key, Path: createDirectory('a', 'backups'), Name: 'offsite' });
  await shown(page, 'ashlar backup target add offsite');
  await submit(page, 'Add target', /Target offsite was added/);
  return key;
}

async function addPolicy(page) {
  await follow(page, 'link', 'Volumes');
  await follow(page, 'link', 'db');
  await follow(page, 'link', 'Add policy');
  await submit(page, 'Add policy', /Policy db@nightly was added/);
  await page.getByText('A policy backs up every writable volume').waitFor();
}

async function addWebhook(page, origin) {
  await follow(page, 'link', 'Notifications');
  await follow(page, 'link', 'Add receiver');
  await follow(page, 'link', 'Webhook');
  await fill(page, { URL: `${origin}/${WEBHOOK_TOKEN}`, Name: 'chat' });
  await shown(page, 'ashlar notification add chat --webhook-file');
  await submit(page, 'Send a test and add', /Receiver chat was added/);
  await page.getByRole('row', { name: /chat.*Ok/ }).waitFor();
}

await run(async (page) => {
  const webhook = await startWebhook();
  const requests = [];
  page.on('request', (request) => requests.push({ url: request.url(), body: request.postData() ?? '' }));
  await createVolume(page);
  const privateKey = await addHost(page);
  const backupKey = await addTarget(page);
  await addPolicy(page);
  await addWebhook(page, webhook.origin);

  assert.match(privateKey, /PRIVATE KEY/);
  for (const secret of [backupKey, WEBHOOK_TOKEN]) {
    assert.ok(requests.every(({ url }) => !url.includes(secret)));
    assert.equal(requests.filter(({ body }) => body.includes(secret)).length, 1, 'only the submission has a secret');
  }
  const host = (await query('credential list')).credentials.find(({ display_name }) => display_name === 'web1');
  assert.deepEqual([host.host_nqn, host.volumes[0].display_name], [HOST_NQN, 'db']);
  assert.ok((await query('backup target list')).targets[0].key_id);
  assert.equal((await query('policy list db')).policies[0].target, 'backupTargets/offsite');
  await until('the volume can be backed up', () => ashlar('backup create db@first'));
  assert.equal(webhook.paths[0], `/${WEBHOOK_TOKEN}`);
});
