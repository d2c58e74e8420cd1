// Synthesizes metric history for 1,000 volumes whose load peaks at different times.

import { appendFileSync } from 'node:fs';

import { tempDir, run } from './programs.js';

export const STEP_S = 60;
const STEPS = 8;
const VOLUMES = 1000;

// The set of busiest volumes changes completely at each step.
const load = (clone, step) => (clone + step * 100) % VOLUMES;

// Returns the counter value of a cloned volume at step `until`, or its histogram bucket count for `bound_s`.
function count(clone, until, bound_s) {
  let sum = 0;
  for (let step = 0; step <= until; step += 1) {
    if (load(clone, step) <= bound_s * VOLUMES) sum += load(clone, step);
  }
  return sum;
}

// Expands one line of a scrape into a line per cloned volume.
function expandLine(line, node, volume, step) {
  const [, metric, labels, value] = /^(\w+)(?:\{(.*?)\})? (\S+)/.exec(line) ?? [];
  if (!metric) return [];
  const all = [`cluster="large",instance="${node}"`, labels].filter(Boolean).join().replace('"healthy"', '"degraded"');
  if (!all.includes('volume="')) return [`${metric}{${all}} ${value}`];
  if (!all.includes(volume)) return [];
  const bound_s = Number(/\ble="([\d.]+)"/.exec(labels)?.[1] ?? Infinity);
  const [before, after] = all.split(volume);
  return Array.from({ length: VOLUMES }, (_, clone) => {
    return `${metric}{${before}${clone}${after}} ${count(clone, step, bound_s)}`;
  });
}

// Builds a Prometheus database from node scrapes, replacing `volume` with its clones. Returns the path and time range.
export function largeHistory(pages, volume) {
  const data = tempDir();
  const last = Math.floor(Date.now() / 1000 / STEP_S) * STEP_S;
  const first = last - (STEPS - 1) * STEP_S;
  for (let step = 0; step < STEPS; step += 1) {
    const lines = pages.flatMap((page, node) =>
      page.split('\n').flatMap((line) => expandLine(line, node, volume, step)),
    );
    appendFileSync(`${data}/metrics`, lines.map((line) => `${line} ${first + step * STEP_S}\n`).join(''));
  }
  appendFileSync(`${data}/metrics`, '# EOF\n');
  run('promtool', 'tsdb', 'create-blocks-from', 'openmetrics', `${data}/metrics`, data);
  return { data, first, last };
}
