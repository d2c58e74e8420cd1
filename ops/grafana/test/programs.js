// Child processes, temporary directories and polling for tests, with automatic cleanup.

import assert from 'node:assert/strict';
import { spawn, spawnSync } from 'node:child_process';
import { mkdtempSync, rmSync } from 'node:fs';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

// Generous, to allow for heavily loaded machines.
const TIMEOUT_MS = 240_000;
const POLL_MS = 200;

const cleanups = [];
after(async () => {
  for (const cleanup of cleanups.reverse()) await cleanup();
});

// Registers a function to run after the tests, in reverse order of registration.
export const onCleanup = (cleanup) => cleanups.push(cleanup);

// Creates a temporary directory that is removed after the tests.
export function tempDir() {
  const path = mkdtempSync(join(tmpdir(), 'ashlar-'));
  onCleanup(() => rmSync(path, { recursive: true }));
  return path;
}

// Starts a background process that is killed after the tests.
export function start(program, ...args) {
  const child = spawn(program, args, { stdio: ['ignore', 'ignore', 'pipe'] });
  const ended = new Promise((resolve) => child.once('exit', resolve));
  let log = '';
  child.stderr.on('data', (text) => (log = (log + text).slice(-10_000)));
  child.on('error', (error) => (log += error));
  onCleanup(() => (child.kill(), ended));
  return { log: () => log };
}

// Runs a command, asserts that it succeeds and returns its standard output.
export function run(program, ...args) {
  const { status, stdout, stderr, error } = spawnSync(program, args, { encoding: 'utf8', timeout: TIMEOUT_MS });
  assert.equal(status, 0, `${program} ${args.join(' ')}: ${error ?? ''}${stdout}${stderr}`);
  return stdout;
}

// Returns a base port for which the port at each offset in `steps` is free.
export async function freePort(steps = [0]) {
  const isFree = (port) =>
    new Promise((resolve) => {
      const server = createServer().once('error', () => resolve(false));
      server.listen(port, '127.0.0.1', () => server.close(() => resolve(true)));
    });
  // Derive the start from the PID so that concurrent tests use different ranges.
  for (let first = 20_000 + (process.pid % 100) * 100; ; first += 100) {
    const free = await Promise.all(steps.map((step) => isFree(first + step)));
    if (free.every(Boolean)) return first;
  }
}

export async function getJson(url, options) {
  const response = await fetch(url, options);
  const text = await response.text();
  assert.ok(response.ok, `${url}: ${text}`);
  return text && JSON.parse(text);
}

// Polls `check` until it returns a truthy value, and returns that value.
export async function eventually(description, check) {
  let last;
  for (const until = Date.now() + TIMEOUT_MS; Date.now() < until; await sleep(POLL_MS)) {
    try {
      const found = await check();
      if (found) return found;
    } catch (error) {
      last = error;
    }
  }
  assert.fail(`${description}: timed out after ${TIMEOUT_MS} ms${last ? `; last error: ${last}` : ''}`);
}
