// What the browser tests share. tests/tests/console/browser.rs starts each with three nodes and a console.

import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { once } from 'node:events';
import { mkdirSync, truncateSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';

import { launch, logIn } from '../browser.js';

// Generous, to allow for heavily loaded machines.
const TIMEOUT_MS = 240_000;
const POLL_INTERVAL_MS = 50;
const DISK_BYTES = 2 ** 30;

// `directories` has the directory of each node by its name. The console uses the socket of node `a`.
const { program, link, directories } = JSON.parse(process.argv[2]);
const input = createInterface({ input: process.stdin });
const replies = input[Symbol.asyncIterator]();

// Has the Rust side, which owns the processes, do `crash NODE`, `restart NODE` or `stop console`.
export async function control(request) {
  console.log(request);
  assert.equal((await replies.next()).value, 'done');
}

// Runs a command whose arguments contain no spaces, and returns its output.
export async function ashlar(line, node = 'a') {
  const api = join(directories[node], 'state/api.sock');
  const words = [...line.split(' '), '--api', api, '--timeout', `${TIMEOUT_MS}ms`];
  return (await promisify(execFile)(program, words)).stdout;
}

export async function query(line, node = 'a') {
  return JSON.parse(await ashlar(`${line} -o json`, node));
}

export async function findVolume(name) {
  return (await query('volume list')).volumes?.find((volume) => volume.display_name === name);
}

export async function findNode(name, through = 'a') {
  return (await query('node list', through)).nodes.find((node) => node.display_name === name);
}

// Polls until `condition` returns a truthy value, and returns that. An exception counts as "not yet".
export async function until(description, condition) {
  const deadline = Date.now() + TIMEOUT_MS;
  let lastError;
  while (Date.now() < deadline) {
    try {
      const value = await condition();
      if (value) return value;
    } catch (error) {
      lastError = error;
    }
    await sleep(POLL_INTERVAL_MS);
  }
  throw new Error(`timed out waiting until ${description}`, { cause: lastError });
}

// Returns the path of a new file in the directory of a node.
export function createFile(node, name, contents) {
  const path = join(directories[node], name);
  writeFileSync(path, contents);
  return path;
}

export function createBlankDisk(node, name) {
  const path = createFile(node, name, '');
  truncateSync(path, DISK_BYTES);
  return path;
}

export function createDirectory(node, name) {
  const path = join(directories[node], name);
  mkdirSync(path);
  return path;
}

export async function addBackupTarget(name) {
  await ashlar(`backup target add ${name} ${createDirectory('a', name)}`);
}

// Starts a server that accepts every request. Returns its origin, and a list that collects the paths of the requests.
export async function startWebhook() {
  const paths = [];
  const server = createServer((request, response) => {
    paths.push(request.url);
    request.resume().on('end', () => response.setHeader('connection', 'close').end());
  });
  await once(server.listen(0, '127.0.0.1').unref(), 'listening');
  return { origin: `http://127.0.0.1:${server.address().port}`, paths };
}

// Returns a list that collects script errors, violations of the content security policy, and foreign requests.
async function watch(page) {
  const { origin } = new URL(link);
  const faults = [];
  page.on('pageerror', (error) => faults.push(`script error on ${page.url()}: ${error.stack}`));
  page.on('request', (request) => {
    if (new URL(request.url()).origin !== origin) faults.push(`request to ${request.url()}`);
  });
  await page.exposeFunction('reportViolation', (text) => faults.push(`policy violation: ${text}`));
  await page.addInitScript(() =>
    document.addEventListener('securitypolicyviolation', ({ documentURI, violatedDirective, blockedURI }) =>
      window.reportViolation(`${violatedDirective} blocked ${blockedURI} on ${documentURI}`),
    ),
  );
  return faults;
}

// Logs in, and runs `test` with the page.
export async function run(test) {
  const browser = await launch();
  let page;
  try {
    page = await logIn(browser, link);
    const faults = await watch(page);
    await page.reload();
    await test(page);
    assert.deepEqual(faults, []);
  } catch (error) {
    if (page) console.error(`${page.url()} shows:\n${await page.locator('body').innerText()}`);
    throw error;
  } finally {
    await browser.close();
    input.close();
  }
}
