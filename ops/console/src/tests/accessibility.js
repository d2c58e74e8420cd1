// axe-core finds no serious violation on any page or form, in either theme or on a phone.

import assert from 'node:assert/strict';

import { DESKTOP, PHONE, seriousViolations } from '../browser.js';
import { addBackupTarget, ashlar, findNode, findVolume, query, run, startWebhook } from './harness.js';

const LOOKS = {
  light: { colorScheme: 'light', viewport: DESKTOP.viewport },
  dark: { colorScheme: 'dark', viewport: DESKTOP.viewport },
  phone: { colorScheme: 'light', viewport: PHONE.viewport },
};

async function check(page, findings, name) {
  for (const [look, { colorScheme, viewport }] of Object.entries(LOOKS)) {
    // Contrast cannot be judged during a transition.
    await page.emulateMedia({ colorScheme, reducedMotion: 'reduce' });
    await page.setViewportSize(viewport);
    const violations = await seriousViolations(page);
    if (await page.evaluate(() => document.documentElement.scrollWidth > window.innerWidth)) {
      violations.push('the page is wider than the screen');
    }
    findings.push(...violations.map((violation) => `${name} (${look}): ${violation}`));
  }
}

// Gives every page something to show, and returns the paths of all pages and forms.
async function populate() {
  await addBackupTarget('offsite');
  await ashlar('volume create db --size 16M --label tier=gold --host nqn.2014-08.org.example:web');
  await ashlar('volume create old --size 16M');
  await ashlar('volume wait db');
  await ashlar('snapshot create db@one');
  await ashlar('backup create db@nightly');
  const volume = (await findVolume('db')).uid;
  const trashed = (await findVolume('old')).uid;
  await ashlar('volume delete old --yes');
  await ashlar(`notification add chat --webhook ${(await startWebhook()).origin}`);
  await ashlar('project create shop');
  await ashlar('node start-maintenance c');
  const node = (await findNode('b')).uid;
  const [snapshot] = (await query('snapshot list db')).snapshots;
  const [backup] = (await query('backup list')).backups;
  const [device] = (await query('device list')).devices;
  const forms = [
    'create-volume',
    ...['resize-volume', 'create-snapshot', 'clone-volume', 'back-up'].map((name) => `${name}?volume=${volume}`),
    `revert-volume?volume=${volume}&snapshot=${snapshot.uid}`,
    ...['edit-volume', 'add-host', 'allow-host', 'grant-host', 'add-policy'].map((name) => `${name}?volume=${volume}`),
    `revoke-host?volume=${volume}&host=nqn.2014-08.org.example:web`,
    `delete-snapshot?volume=${volume}&snapshot=${snapshot.uid}`,
    `delete-backup?backup=${backup.name}`,
    'add-target',
    'add-target?kind=directory',
    'add-policy',
    'add-receiver',
    'add-receiver?kind=webhook',
    'remove-receiver?receiver=chat',
    'start-rebuild',
    `delete-volume?volume=${volume}`,
    `undelete-volume?volume=${trashed}`,
    `restore-backup?backup=${backup.name}`,
    'add-disk',
    `replace-disk?device=${device.uid}`,
    ...['start-maintenance', 'end-maintenance', 'drain-node', 'uncordon-node'].map((name) => `${name}?node=${node}`),
  ];
  const pages = ['/', '/volumes', `/volumes/${volume}`, '/trash', '/nodes', `/nodes/${node}`, '/backups', '/activity'];
  return [...pages, '/notifications', ...forms.map((form) => `/actions/${form}`)];
}

await run(async (page) => {
  const findings = [];
  const lists = ['/', '/volumes', '/trash', '/backups', '/notifications'];
  for (const path of [...lists, '/no-such-page', '/actions/drain-node']) {
    await page.goto(path);
    await check(page, findings, `${path} of an empty cluster`);
  }
  for (const path of await populate()) {
    assert.equal((await page.goto(path)).status(), 200, path);
    // A slow query has its result only in a later poll.
    await page.waitForResponse(page.url());
    await check(page, findings, path);
  }

  await page.goto('/actions/create-volume?name=new&size=big');
  await page.getByRole('button', { name: 'Create volume' }).click();
  await page.locator('#problem').waitFor();
  await check(page, findings, 'a form with an error');
  await page.getByLabel('Size').fill('8M');
  await page.getByLabel('Replicas').selectOption('1');
  await page.getByRole('button', { name: 'Create volume' }).click();
  await page.locator('#done').waitFor();
  await check(page, findings, 'a confirmation');
  await page.getByRole('link', { name: 'Give a host access' }).click();
  await page.getByLabel('Host name').fill('web1');
  await page.getByLabel('Host NQN').fill('nqn.2014-08.org.example:web1');
  await page.getByRole('button', { name: 'Create credential' }).click();
  await page.getByRole('button', { name: 'Download web1.json' }).waitFor();
  await check(page, findings, 'a download');
  await page.goto('/actions/add-receiver?kind=webhook&name=other');
  await page.getByLabel('URL').fill('no URL');
  await page.getByRole('button', { name: 'Send a test and add' }).click();
  await page.getByText('Enter this again').waitFor();
  await check(page, findings, 'a form that needs its secret again');
  await page.getByRole('button', { name: 'Log out' }).click();
  await page.locator('main.standalone').waitFor();
  await check(page, findings, 'the page after logging out');
  await page.goto('/login?token=unused');
  await check(page, findings, 'the login page');
  assert.equal(findings.length, 0, findings.join('\n'));
});
