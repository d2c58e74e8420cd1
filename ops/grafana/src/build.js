// Generates the dashboard JSON files.

import { writeFileSync } from 'node:fs';

import { BOARDS, file, text } from './boards.js';

for (const board of BOARDS) writeFileSync(file(board), text(board));
