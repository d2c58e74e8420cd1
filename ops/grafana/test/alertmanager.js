// Runs Alertmanager with the example configuration and records its notifications.

import { readFileSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { text } from 'node:stream/consumers';

import { onCleanup, eventually, tempDir, freePort, getJson, start } from './programs.js';

// Returns the list of received notifications and a function that submits alerts.
export async function startAlertmanager(example) {
  const notifications = [];
  const receiver = createServer(async (request, response) => {
    const { groupLabels, alerts } = JSON.parse(await text(request));
    const names = alerts.map(({ labels }) => `${labels.alertname}${labels.id ? `/${labels.id}` : ''}`).sort();
    notifications.push(`${request.url.slice(1)} ${groupLabels.cluster}: ${names.join(' ')}`);
    response.end();
  });
  await new Promise((resolve) => receiver.listen(0, '127.0.0.1', resolve));
  onCleanup(() => receiver.close());
  const url = `http://127.0.0.1:${receiver.address().port}`;
  const home = tempDir();
  const config = readFileSync(example, 'utf8')
    .replace(/group_wait: .+/, 'group_wait: 3s')
    .replaceAll(/- name: (pager|tickets)/g, `$&\n    webhook_configs: [{ url: "${url}/$1" }]`);
  writeFileSync(`${home}/alertmanager.yml`, config);
  const port = await freePort();
  const listen = [`--web.listen-address=127.0.0.1:${port}`, '--cluster.listen-address='];
  start('alertmanager', `--config.file=${home}/alertmanager.yml`, `--storage.path=${home}`, ...listen);
  const api = `http://127.0.0.1:${port}/api/v2`;
  await eventually('Alertmanager is ready', () => getJson(`${api}/status`));
  const sendAlerts = (alerts) => {
    const body = JSON.stringify(alerts.map(({ labels, annotations }) => ({ labels, annotations })));
    return getJson(`${api}/alerts`, { method: 'POST', headers: { 'content-type': 'application/json' }, body });
  };
  return { notifications, sendAlerts };
}
