// Lint rules for dashboards and PromQL expressions.

import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { dirname, join } from 'node:path';

import units from '@grafana/grafana-foundation-sdk/units';
import { Ajv } from 'ajv';
import { createGenerator } from 'ts-json-schema-generator';

const TYPES = join(dirname(createRequire(import.meta.url).resolve('@grafana/schema')), '../types/raw');
const DOCUMENT = new URL('../../../docs/reference/metrics.md', import.meta.url);

// Compiles a JSON schema validator from Grafana's type definitions.
function schema(file, type) {
  const generated = createGenerator({ path: join(TYPES, file), type, skipTypeCheck: true }).createSchema(type);
  return new Ajv({ strict: false, allErrors: true }).compile(generated);
}

const isDashboard = schema('dashboard/x/types.gen.d.ts', 'Dashboard');
const HAS_OPTIONS = Object.fromEntries(
  ['stat', 'table', 'timeseries'].map((type) => [
    type,
    schema(`composable/${type}/panelcfg/x/types.gen.d.ts`, 'Options'),
  ]),
);

function schemaErrors(validate, value, where) {
  if (validate(value)) return [];
  return validate.errors.map(({ instancePath, message, params }) => {
    return `${where}${instancePath} ${message} ${JSON.stringify(params)}`;
  });
}

// Metric types from docs/reference/metrics.md. An ashlard test keeps that document in sync with the exported metrics.
const METRICS = new Map(
  readFileSync(DOCUMENT, 'utf8')
    .split('\n')
    .filter((line) => line.startsWith('| `ashlar_'))
    .map((line) => line.split(' | '))
    .flatMap(([name, type]) => {
      const metric = name.replace(/[|` ]/g, '');
      const suffixes = type === 'histogram' ? ['_bucket', '_count', '_sum'] : [''];
      return suffixes.map((suffix) => [metric + suffix, type === 'histogram' ? 'counter' : type]);
    }),
);

// Checks that metrics exist and that rate functions are applied to counters, and only to counters. `last_over_time` is
// allowed in order to detect new counter series.
export function lintExpression(expression) {
  const problems = [];
  for (const [, before, metric] of expression.matchAll(/(\w+\()?\b(ashlar_\w+)/g)) {
    const type = METRICS.get(metric);
    const isRate = /^(rate|increase|last_over_time)\($/.test(before ?? '');
    if (!type) problems.push(`unknown metric ${metric}`);
    else if (isRate !== (type === 'counter')) problems.push(`${before ?? ''}${metric}: invalid use of a ${type}`);
  }
  return problems;
}

const BUILT_IN = ['__all', '__field', '__interval', '__range', '__rate_interval'];

// Returns the lint errors of a dashboard. `uids` lists the valid link targets.
export function problems(board, uids) {
  const variables = [...BUILT_IN, ...board.templating.list.map(({ name }) => name)];
  const found = schemaErrors(isDashboard, board, board.uid);
  const panels = board.panels.filter(({ type }) => type !== 'row');
  if (new Set(board.panels.map(({ id }) => id)).size < board.panels.length)
    found.push(`${board.uid}: duplicate panel ID`);
  for (const [, name] of JSON.stringify(board).matchAll(/\$\{?([a-zA-Z_]\w*)/g)) {
    if (!variables.includes(name)) found.push(`${board.uid}: unknown variable ${name}`);
  }
  for (const [, uid] of JSON.stringify(board).matchAll(/"\/d\/([\w-]+)/g)) {
    if (!uids.includes(uid)) found.push(`${board.uid}: unknown dashboard ${uid}`);
  }
  for (const { title, description, type, fieldConfig, options, targets } of panels) {
    const where = `${board.uid}, ${title}`;
    if (!description) found.push(`${where}: missing description`);
    if (!Object.values(units).includes(fieldConfig.defaults.unit)) found.push(`${where}: unknown unit`);
    found.push(...schemaErrors(HAS_OPTIONS[type], options, where));
    if (targets.some(({ range, expr }) => range && /(top|bottom)k\((?!.*@ end\(\))/.test(expr)))
      found.push(`${where}: selects different series at each step`);
    found.push(...targets.flatMap(({ expr }) => lintExpression(expr)).map((problem) => `${where}: ${problem}`));
  }
  return found;
}
