// Renders the chart and parses its manifests.

import { fileURLToPath } from 'node:url';

import { parseAllDocuments } from 'yaml';

import { run } from '../../grafana/test/programs.js';

export const repoPath = (path) => fileURLToPath(new URL(`../../../${path}`, import.meta.url));

export const CHART = repoPath('ops/helm/ashlar');

// Renders the chart with the given Helm options for the oldest supported Kubernetes version.
export const render = (...options) =>
  run('helm', 'template', 'ashlar', CHART, '--namespace', 'ashlar', '--kube-version', '1.30', ...options);

export function objects(text) {
  const documents = parseAllDocuments(text);
  for (const { errors } of documents) if (errors.length) throw errors[0];
  return documents.map((document) => document.toJS()).filter(Boolean);
}
