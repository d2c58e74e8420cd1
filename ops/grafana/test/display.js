// How Grafana evaluates and draws panels.

import { BOARDS } from '../src/boards.js';

// Substitutes dashboard variables. Variables not in `names` match everything. `$1` is a capture group.
export const substitute = (expression, names) =>
  expression.replaceAll(/\$([a-z_]\w*)/g, (_, name) => names[name] ?? '.+');

// All panels by "dashboard: title".
export const PANELS = Object.fromEntries(
  BOARDS.flatMap(({ uid, panels }) =>
    panels.filter(({ targets }) => targets).map((panel) => [`${uid.replace('ashlar-', '')}: ${panel.title}`, panel]),
  ),
);

// Returns the threshold color of a value. Missing data, passed as `undefined`, has the base color.
export const color = (panel, value) =>
  panel.fieldConfig.defaults.thresholds.steps.findLast((step) => step.value === null || value >= step.value).color;
