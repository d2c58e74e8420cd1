// Extracts commands from the runbooks.

import { readFileSync, readdirSync } from 'node:fs';

// System tools that may be missing or unusable in the test environment.
const EXTERNAL_COMMANDS = /^(dmesg|fstrim|iostat|ip|journalctl|mount|ping|smartctl|systemctl) /;

// A line of an indented block, or inline code. Unlike the continuation of a list item, a block follows an empty line.
const COMMAND = /(?<=\n\n(?: {4,}.*\n)*) {4,}(\w.+?)(?: +#|$)|`(ashlard? [^`]+)`/gm;

// Returns all commands from code blocks (`isBlock`) and inline code.
export function commands(directory) {
  const found = new Map();
  for (const page of readdirSync(directory)) {
    const text = readFileSync(`${directory}/${page}`, 'utf8');
    for (const [, block, inline] of text.matchAll(COMMAND)) {
      const command = block ?? inline;
      if (!EXTERNAL_COMMANDS.test(command)) found.set(command, found.get(command) || Boolean(block));
    }
  }
  return [...found].map(([command, isBlock]) => ({ command, isBlock }));
}
