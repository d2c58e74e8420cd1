// Headless Chromium for the console's tests and screenshots.

import { existsSync } from 'node:fs';
import { delimiter, join } from 'node:path';

import axe from 'axe-core';
import { chromium } from 'playwright-core';

const PROGRAMS = ['chromium', 'chromium-browser', 'google-chrome'];
// Generous, to allow for heavily loaded machines.
const TIMEOUT_MS = 120_000;

export const DESKTOP = { viewport: { width: 1360, height: 900 } };
export const PHONE = { viewport: { width: 390, height: 844 }, isMobile: true, hasTouch: true };

// Starts the Chromium on the PATH. Playwright never downloads a browser of its own.
export function launch() {
  const directories = process.env.PATH.split(delimiter);
  const candidates = PROGRAMS.flatMap((program) => directories.map((directory) => join(directory, program)));
  const executablePath = candidates.find((path) => existsSync(path));
  if (!executablePath) throw new Error('chromium is not on the PATH; run `ops/scripts/setup long`');
  return chromium.launch({ executablePath, timeout: TIMEOUT_MS });
}

// Opens a page that shares no cookies with others. `options` are those of Playwright's `newContext`.
export async function newPage(browser, options = {}) {
  const context = await browser.newContext({ ...DESKTOP, locale: 'en-US', timezoneId: 'UTC', ...options });
  context.setDefaultTimeout(TIMEOUT_MS);
  return context.newPage();
}

// Uses up a login link, and returns a page that shows the overview. Its `goto` accepts paths such as `/volumes`.
export async function logIn(browser, link, options = {}) {
  const { origin } = new URL(link);
  const page = await newPage(browser, { baseURL: origin, ...options });
  await page.goto(link);
  await page.locator('form#login button').click();
  await page.waitForURL(`${origin}/`);
  return page;
}

// Returns a line for each serious or critical accessibility violation that axe-core finds on the page.
export async function seriousViolations(page) {
  // The content security policy would refuse a script element, but does not apply to `evaluate`.
  await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() => window.axe.run({ resultTypes: ['violations'] }));
  return violations
    .filter(({ impact }) => impact === 'serious' || impact === 'critical')
    .map(({ id, help, nodes }) => `${id}: ${help} (${nodes.map(({ target }) => target).join(', ')})`);
}
