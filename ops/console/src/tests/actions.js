// Reaches the actions on volumes, disks and nodes through links, and checks their effects with the CLI.

import assert from 'node:assert/strict';

import {
  addBackupTarget, ashlar, createBlankDisk, createFile, findNode, findVolume, query, run, until,
} from './harness.js';

const BLOCK_BYTES = 4096;
// More than any page has before its form.
const TAB_STOPS_MAX = 40;

// Follows the link to an action whose URL contains `detail`.
async function open(page, path, action, detail = '') {
  await page.goto(path);
  const narrowed = detail && `[href*="${detail}"]`;
  await page.locator(`main a[href^="/actions/${action}"]${narrowed}`).first().click();
  await page.locator('form.action').waitFor();
}

async function submit(page, fields) {
  for (const [name, value] of Object.entries(fields)) await page.locator(`#field-${name}`).fill(value);
  const loaded = page.waitForEvent('load');
  await page.locator('form.action button[type=submit]').first().click();
  await loaded;
}

async function succeed(page, fields, confirmation) {
  await submit(page, fields);
  assert.match((await page.locator('#done').allInnerTexts()).join(), confirmation);
}

async function fail(page, fields, problem) {
  await submit(page, fields);
  assert.match((await page.locator('#problem').allInnerTexts()).join(), problem);
  for (const [name, value] of Object.entries(fields)) {
    assert.equal(await page.locator(`#field-${name}`).inputValue(), value);
  }
}

// Runs `io` with a volume that this machine can reach only meanwhile, because a revert requires that.
async function withAccess(volume, io) {
  const host = 'nqn.2014-08.org.example:browser';
  await until(`volume ${volume} admits a host`, () => ashlar(`volume grant ${volume} ${host}`));
  await ashlar(`volume wait ${volume}`);
  const output = await io(`--volume ${volume} --host-nqn ${host}`);
  await ashlar(`volume revoke ${volume} ${host}`);
  return output;
}

function write(volume, text) {
  const path = createFile('a', 'block', text.padEnd(BLOCK_BYTES));
  return withAccess(volume, (target) => ashlar(`io write --yes --from ${path} ${target}`));
}

async function read(volume) {
  return (await withAccess(volume, (target) => ashlar(`io read --length ${BLOCK_BYTES} ${target}`))).trim();
}

async function tabTo(page, selector) {
  for (let stop = 0; stop < TAB_STOPS_MAX; stop++) {
    await page.keyboard.press('Tab');
    if (await page.evaluate((wanted) => document.activeElement.matches(wanted), selector)) return;
  }
  assert.fail(`the Tab key does not reach ${selector}`);
}

async function createByKeyboard(page) {
  await tabTo(page, 'nav a[href="/volumes"]');
  await page.keyboard.press('Enter');
  await page.waitForURL('/volumes');
  await tabTo(page, 'a[href="/actions/create-volume"]');
  await page.keyboard.press('Enter');
  await page.locator('#field-name:focus').waitFor();
  await page.keyboard.type('db');
  await page.keyboard.press('Tab');
  await page.keyboard.type('16 MiB');
  await page.locator('#action-command').getByText("ashlar volume create db --size '16 MiB' --replicas 2").waitFor();
  await page.keyboard.press('Enter');
  await page.locator('#done').waitFor();
  const volume = await findVolume('db');
  assert.equal(Number(volume.size_bytes), 16 << 20);
  assert.equal(new URL(page.url()).pathname, `/volumes/${volume.uid}`);
  return `/volumes/${volume.uid}`;
}

async function resize(page, db) {
  await open(page, db, 'resize-volume');
  await fail(page, { size: '8M' }, /cannot shrink/);
  await fail(page, { size: '1T' }, /The request failed/);
  await succeed(page, { size: '32M' }, /resized to 32 MiB/);
  assert.equal(Number((await findVolume('db')).size_bytes), 32 << 20);
}

async function snapshotCloneAndRevert(page, db) {
  await write('db', 'first');
  await open(page, db, 'create-snapshot');
  await succeed(page, { name: 'one' }, /db@one/);
  await write('db', 'second');

  await open(page, db, 'clone-volume', 'snapshot=');
  await succeed(page, { name: 'earlier' }, /Clone earlier/);
  assert.equal(await read('earlier'), 'first');
  await open(page, db, 'clone-volume', 'snapshot=');
  await page.getByLabel('Source').selectOption('');
  await succeed(page, { name: 'current' }, /Clone current/);
  assert.equal(await read('current'), 'second');

  await open(page, db, 'revert-volume');
  await fail(page, { confirm: 'one' }, /Type the name of the volume/);
  await succeed(page, { confirm: 'db' }, /revert of volume db/);
  assert.equal(await read('db'), 'first');
}

async function backUpAndRestore(page, db) {
  await open(page, db, 'back-up');
  await succeed(page, { name: 'nightly' }, /db@nightly/);
  await open(page, '/backups', 'restore-backup');
  await fail(page, { name: 'db' }, /The request failed/);
  await succeed(page, { name: 'restored' }, /restore to volume restored/);
  assert.equal(await read('restored'), 'first');
}

async function deleteAndUndelete(page) {
  const { uid } = await findVolume('restored');
  await open(page, `/volumes/${uid}`, 'delete-volume');
  await succeed(page, { confirm: 'restored' }, /moved to the trash/);
  assert.equal(await findVolume('restored'), undefined);
  await open(page, '/trash', 'undelete-volume');
  await succeed(page, { name: 'rescued' }, /undeleted/);
  assert.equal((await findVolume('rescued')).uid, uid);
  assert.equal(await read('rescued'), 'first');
}

async function addAndReplaceDisk(page) {
  const node = `/nodes/${(await findNode('b')).uid}`;
  const findDevice = async (path) => (await query('device list')).devices.find((device) => device.path === path);
  const first = createBlankDisk('b', 'first');
  await open(page, node, 'add-disk');
  await fail(page, { path: first, pool: 'fast', confirm: 'a' }, /Type the name of the node/);
  await succeed(page, { confirm: 'b' }, /added to pool fast of node b/);
  const old = await until('the disk is listed', () => findDevice(first));

  const second = createBlankDisk('b', 'second');
  await open(page, node, 'replace-disk', old.uid);
  await succeed(page, { path: second, confirm: 'b' }, /removal of device/);
  await until('the old device is gone', async () => !(await findDevice(first)));
  assert.equal((await findDevice(second)).pool, 'fast');
}

async function maintainAndDrain(page) {
  const node = `/nodes/${(await findNode('c')).uid}`;
  await open(page, node, 'start-maintenance');
  await until('the node can be stopped', async () => {
    await submit(page, { reason: 'new kernel' });
    return page.locator('#done').getByText('can be stopped').isVisible();
  });
  assert.equal((await findNode('c')).maintenance_reason, 'new kernel');

  await open(page, `/nodes/${(await findNode('b')).uid}`, 'start-maintenance');
  await page.locator('#action-status').getByText('must not be stopped').waitFor();
  await fail(page, { reason: 'the same' }, /Do not stop the node yet.*node c/is);

  await open(page, node, 'end-maintenance');
  await succeed(page, {}, /has ended/);
  assert.ok(!(await findNode('c')).maintenance_reason);

  await open(page, node, 'drain-node');
  await succeed(page, { confirm: 'c' }, /drain of node c/);
  await until('the node is drained', async () => (await findNode('c')).drain.done);
  await open(page, node, 'uncordon-node');
  await succeed(page, {}, /uncordoned/);
  assert.ok(!(await findNode('c')).cordoned);
}

await addBackupTarget('offsite');
await run(async (page) => {
  const db = await createByKeyboard(page);
  await resize(page, db);
  await snapshotCloneAndRevert(page, db);
  await backUpAndRestore(page, db);
  await deleteAndUndelete(page);
  await addAndReplaceDisk(page);
  await maintainAndDrain(page);
});
