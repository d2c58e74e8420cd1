// The liveness probe must fail if the plugin is unresponsive, but not if the Ashlar cluster is unreachable.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { test } from 'node:test';

import { objects, render } from './chart.js';

// Status and body from the livenessprobe sidecar, and whether the probe should pass.
const RESPONSES = [
  [200, 'ok', true],
  [500, 'driver responded but is not ready', true],
  [500, 'rpc error: code = DeadlineExceeded desc = context deadline exceeded', false],
];

test('liveness probe passes whenever the plugin responds', async () => {
  let response;
  const sidecar = createServer((_, reply) => reply.writeHead(response[0]).end(response[1]));
  await once(sidecar.listen(0, '127.0.0.1'), 'listening');
  const all = objects(render('--set', `image=x,node.healthPort=${sidecar.address().port}`));
  const { livenessProbe } = all.find(({ kind }) => kind === 'DaemonSet').spec.template.spec.containers[0];
  const [program, ...args] = livenessProbe.exec.command;
  const isAlive = async () => (await once(spawn(program, args, { stdio: 'ignore' }), 'exit'))[0] === 0;

  for (response of RESPONSES) assert.equal(await isAlive(), response[2], response[1]);
  sidecar.close();
  await once(sidecar, 'close');
  assert.equal(await isAlive(), false, 'probe should fail when the sidecar is down');
});
