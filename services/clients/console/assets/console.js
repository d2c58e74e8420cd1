// Keeps a page up to date, and adds conveniences. Every page also works without this script.
//
// The page's own URL is polled, and each element with `data-live` and an ID is patched from the response. While no
// recent poll has succeeded, the root element has the class `outdated`, with which nothing looks healthy.
"use strict";

const POLL_INTERVAL_MS = 1000;
// A request that hangs is abandoned, so that the next one can use a new connection.
const REQUEST_TIMEOUT_MS = 8000;
// The age at which the page no longer counts as current.
const AGE_MAX_MS = 4000;
// A single failed poll is not reported: leaving the page causes one.
const FAILURES_TOLERATED = 1;
// Time that a tab which returns to view has for its first poll, before the banner appears.
const RETURN_GRACE_MS = 2000;
const TYPING_PAUSE_MS = 150;
const COPY_FEEDBACK_MS = 1500;

// State that belongs to the user, and that the server does not know.
const LOCAL_ATTRIBUTES = new Set(["open", "data-copied", "aria-busy"]);

const root = document.documentElement;

// Patching. Nodes that remain are updated in place, which preserves focus, selection, scrolling and form input.

function keyOf(node) {
  if (node.nodeType !== Node.ELEMENT_NODE) return node.nodeName;
  const name = node.getAttribute("id") ?? node.getAttribute("data-key") ?? node.getAttribute("name");
  return `${node.nodeName} ${name ?? node.classList[0] ?? ""}`;
}

function patchAttributes(current, wanted) {
  for (const name of current.getAttributeNames()) {
    if (!wanted.hasAttribute(name) && !LOCAL_ATTRIBUTES.has(name)) current.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (current.getAttribute(name) !== value && !LOCAL_ATTRIBUTES.has(name)) current.setAttribute(name, value);
  }
}

function patchChildren(current, wanted) {
  const unused = Map.groupBy(current.childNodes, keyOf);
  const children = Array.from(wanted.childNodes).map((child) => {
    const match = unused.get(keyOf(child))?.shift();
    if (match) patch(match, child);
    return match ?? child;
  });
  // Removing first means that no node has to move unless the order has changed.
  for (const nodes of unused.values()) nodes.forEach((node) => node.remove());
  let next = current.firstChild;
  for (const child of children) {
    if (child === next) next = next.nextSibling;
    else current.insertBefore(child, next);
  }
}

function patch(current, wanted) {
  if (current.isEqualNode(wanted)) return;
  if (current.nodeType !== Node.ELEMENT_NODE) {
    current.nodeValue = wanted.nodeValue;
    return;
  }
  // Changing the options would close the list from which the user is choosing.
  if (current === document.activeElement && current instanceof HTMLSelectElement) return;
  patchAttributes(current, wanted);
  patchChildren(current, wanted);
}

function patchAll(selector, page) {
  const focused = document.activeElement;
  for (const current of document.querySelectorAll(`${selector}[id]`)) {
    const wanted = page.getElementById(current.getAttribute("id"));
    if (wanted) patch(current, wanted);
  }
  if (focused?.isConnected && focused !== document.activeElement) focused.focus({ preventScroll: true });
}

// Polling.

function currentUrl() {
  return location.origin + location.pathname + location.search;
}

async function fetchPage(url, options = {}) {
  const signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
  const response = await fetch(url, { ...options, cache: "no-store", signal });
  // The login has ended, and the server explains how to get a new one. A reload could repeat a POST.
  if (response.status === 401) location.replace(currentUrl());
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  if (!page.getElementById("banner")) throw new Error(`failed to load ${url}: status ${response.status}`);
  return page;
}

// These are wall-clock times, because the monotonic clock may stop while the computer sleeps.
let confirmedAt = Date.now();
let returnedAt = 0;
let failures = 0;
let latestPoll = 0;
let pollTimer;

function showConnection() {
  const isFailing = failures > FAILURES_TOLERATED;
  const isOutdated = isFailing || Date.now() - confirmedAt > AGE_MAX_MS;
  const hasJustReturned = document.hidden || Date.now() - returnedAt < RETURN_GRACE_MS;
  root.classList.toggle("outdated", isOutdated);
  document.getElementById("offline-banner").hidden = !isFailing && (!isOutdated || hasJustReturned);
}

// Starts a poll at once. The result of one that is still running is discarded.
async function poll() {
  clearTimeout(pollTimer);
  const number = ++latestPoll;
  if (document.hidden) return;
  const startedAt = Date.now();
  const page = await fetchPage(currentUrl()).catch(() => null);
  if (number !== latestPoll) return;
  pollTimer = setTimeout(poll, Math.min(POLL_INTERVAL_MS, startedAt + POLL_INTERVAL_MS - Date.now()));
  if (page) {
    patchAll("[data-live]", page);
    document.title = page.title;
    confirmedAt = startedAt;
    failures = 0;
  } else {
    failures += 1;
  }
  showConnection();
}

function startPolling() {
  document.addEventListener("visibilitychange", () => {
    returnedAt = Date.now();
    showConnection();
    poll();
  });
  setInterval(showConnection, POLL_INTERVAL_MS / 4);
  pollTimer = setTimeout(poll, POLL_INTERVAL_MS);
}

// Forms.

function urlOf(form) {
  return new URL(form.getAttribute("action") ?? currentUrl(), location.href);
}

function applyFilter(form) {
  const url = urlOf(form);
  url.search = new URLSearchParams(Array.from(new FormData(form)).filter(([, value]) => value !== ""));
  history.replaceState(null, "", url);
  poll();
}

let latestPreview = 0;

// Updates what depends on the fields of an action, such as its command. No input goes into a URL, which a proxy may
// log, and secrets are not sent at all.
async function refreshPreview(form) {
  const body = new URLSearchParams(new FormData(form));
  for (const { name } of form.querySelectorAll("input[type=password]")) body.delete(name);
  body.set("preview", "command");
  const number = ++latestPreview;
  const page = await fetchPage(urlOf(form), { method: "POST", body }).catch(() => null);
  if (page && number === latestPreview) patchAll("[data-preview-part]", page);
}

let typingTimer;

document.addEventListener("input", ({ target: { form } }) => {
  if (!form) return;
  form.removeAttribute("aria-busy");
  clearTimeout(typingTimer);
  if (form.matches("[data-filter]")) typingTimer = setTimeout(applyFilter, TYPING_PAUSE_MS, form);
  if (form.matches("[data-preview]")) typingTimer = setTimeout(refreshPreview, TYPING_PAUSE_MS, form);
});

document.addEventListener("submit", (event) => {
  const form = event.target;
  if (form.matches("[data-filter]")) {
    event.preventDefault();
    applyFilter(form);
  } else if (form.hasAttribute("aria-busy") || event.submitter?.hasAttribute("aria-disabled")) {
    event.preventDefault();
  } else {
    form.setAttribute("aria-busy", "true");
  }
});

// The back button can restore a page as it was left.
window.addEventListener("pageshow", () => {
  for (const form of document.querySelectorAll("form[aria-busy]")) form.removeAttribute("aria-busy");
});

// Buttons and keys.

async function copy(button) {
  const code = button.parentElement.querySelector("code");
  try {
    await navigator.clipboard.writeText(code.textContent);
  } catch {
    // The browser has denied access to the clipboard, but the user can copy a selection.
    getSelection().selectAllChildren(code);
    return;
  }
  const announcement = document.getElementById("announcement");
  button.toggleAttribute("data-copied", true);
  announcement.textContent = "Copied";
  setTimeout(() => {
    button.removeAttribute("data-copied");
    announcement.textContent = "";
  }, COPY_FEEDBACK_MS);
}

// Browsers can forbid storage. The theme then lasts only as long as the page.
function withStorage(use) {
  try {
    return use(localStorage);
  } catch {
    return null;
  }
}

// A switch to the system's theme ends the override, so that the console follows the system again.
function toggleTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const theme = (root.dataset.theme || system) === "dark" ? "light" : "dark";
  root.dataset.theme = theme === system ? "" : theme;
  withStorage((storage) => storage.setItem("theme", root.dataset.theme));
}

document.addEventListener("click", ({ target }) => {
  const button = target.closest("button");
  if (button?.matches("[data-copy]")) copy(button);
  if (button?.matches("[data-theme-toggle]")) toggleTheme();
});

document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.target.closest("input, select, textarea")) return;
  const search = document.querySelector("input[type=search]");
  if (!search) return;
  event.preventDefault();
  search.focus();
  search.select();
});

root.classList.add("scripted");
root.dataset.theme = withStorage((storage) => storage.getItem("theme")) ?? "";
document.addEventListener("DOMContentLoaded", () => {
  if (document.getElementById("banner")) startPolling();
});
