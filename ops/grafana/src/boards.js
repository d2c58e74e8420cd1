// All dashboards.

import cluster from './cluster.js';
import control from './control.js';
import csi from './csi.js';
import device from './device.js';
import hosts from './hosts.js';
import node from './node.js';
import volume from './volume.js';

export const BOARDS = [cluster, node, volume, device, hosts, control, csi];

// Path and contents of a generated dashboard file.
export const file = ({ uid }) => new URL(`../dashboards/${uid}.json`, import.meta.url);
export const text = (board) => `${JSON.stringify(board, null, 2)}\n`;
