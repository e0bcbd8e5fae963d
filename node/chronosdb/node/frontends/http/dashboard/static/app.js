// Shows the view that the URL names and keeps it fresh. Also handles login, theme and shortcuts.
//
// A view is an async function from the URL's parameters to elements.

import { ApiError, abortReads, setToken, whoami } from "./api.js";
import { cluster } from "./cluster.js";
import { h, patch } from "./dom.js";
import { event, events } from "./events.js";
import { failures } from "./failures.js";
import { group, groups } from "./groups.js";
import { jobs } from "./jobs.js";
import { deadLetter, deadLetters } from "./letters.js";
import { schedule, schedules } from "./schedules.js";
import { setTicks, tickedIn } from "./selection.js";
import { timeline } from "./timeline.js";
import { topic } from "./topics.js";
import { webhook, webhooks } from "./webhooks.js";
import {
  empty,
  failure,
  field,
  go,
  heading,
  href,
  link,
  notice,
  submitted,
  tick,
} from "./widgets.js";

const VIEWS = new Map(
  Object.entries({
    timeline: { title: "Timeline", load: timeline, everyMs: 2000 },
    topic: { title: "Topic", load: topic, parent: "timeline" },
    jobs: { title: "Jobs", load: jobs, everyMs: 10_000 },
    failures: { title: "Failures", load: failures, parent: "jobs" },
    events: { title: "Events", load: events },
    event: { title: "Event", load: event, everyMs: 2000, parent: "events" },
    groups: { title: "Groups", load: groups, everyMs: 5000 },
    group: { title: "Group", load: group, everyMs: 2000, parent: "groups" },
    "dead-letters": { title: "Dead letters", load: deadLetters },
    "dead-letter": { title: "Dead letter", load: deadLetter, parent: "dead-letters" },
    schedules: { title: "Schedules", load: schedules, everyMs: 5000 },
    schedule: { title: "Schedule", load: schedule, everyMs: 5000, parent: "schedules" },
    cluster: { title: "Cluster", load: cluster, everyMs: 5000 },
    webhooks: { title: "Webhooks", load: webhooks, everyMs: 5000 },
    webhook: { title: "Webhook", load: webhook, everyMs: 2000, parent: "webhooks" },
  }),
);
const MISSING = {
  title: "Not found",
  load: () => empty("There is no such page", link("Go to the timeline", "timeline")),
};
const TABS = [...VIEWS].filter(([, view]) => !view.parent);
const NUMBERED = TABS.filter(([name]) => name !== "jobs");
const THEME = "chronos.theme";

const [main, nav, search, offline, logout, theme, zone] = [
  "main",
  "nav",
  "#search",
  "#offline",
  "#logout",
  "#theme",
  "#zone",
].map((selector) => document.querySelector(selector));

let identity = null;
let view, params, timer;
/** Whether the page shows data for the current URL. */
let isLoaded = false;
/** Numbers the loads, so that a slow one cannot overwrite a newer one. */
let latest = 0;

function navigate() {
  const [, name, search] = location.hash.match(/^#?\/?([^?]*)(.*)/);
  const previous = view;
  view = VIEWS.get(name || "timeline") ?? MISSING;
  params = Object.fromEntries([...new URLSearchParams(search)].filter(([, value]) => value));
  document.title = `${view.title} · ChronosDB`;
  const links = TABS.map(([tab, one]) =>
    h(
      "a",
      { href: href(tab), "aria-current": (one === view || tab === view.parent) && "page" },
      one.title,
    ),
  );
  patch(nav, h("nav", {}, links));
  document.querySelector("dialog")?.close();
  if (view !== previous) {
    main.replaceChildren(h("div.idle", {}, "Loading…"));
    main.focus();
  }
  scrollTo(0, 0);
  main.ariaBusy = true;
  isLoaded = false;
  load();
}

async function load() {
  const mine = ++latest;
  clearTimeout(timer);
  abortReads();
  try {
    identity ??= await identify();
    const content = await view.load(params);
    if (mine !== latest) return;
    show(content);
    isLoaded = true;
  } catch (error) {
    if (mine !== latest) return;
    if (error.status === 401) return showLogin(error.message);
    showError(error);
    // Repeating a denied request would only fill the audit log.
    if (error.status === 403) return;
  }
  if (view.everyMs) timer = setTimeout(() => document.hidden || load(), view.everyMs);
}

function show(content) {
  const ticked = isLoaded ? tickedIn(main) : new Set();
  patch(main, h("main", {}, content));
  setTicks(main, ticked);
  if (!isLoaded) {
    for (const form of main.querySelectorAll("form")) form.reset();
    for (const one of main.querySelectorAll("details")) one.open = "open" in one.dataset;
    for (const option of main.querySelectorAll("option")) option.selected = option.defaultSelected;
  }
  main.ariaBusy = false;
  offline.hidden = true;
}

function showError(error) {
  if (isLoaded && [0, 429, 502, 503, 504].includes(error.status)) {
    offline.textContent = `${error.message} The data below is out of date.`;
    offline.hidden = false;
  } else {
    isLoaded = false;
    show([heading(view.title), failure(error)]);
  }
}

async function identify() {
  const found = await whoami();
  if (found.login_required && !found.user) throw new ApiError(401, "");
  logout.ariaLabel = logout.title = `Log out ${found.user}`;
  logout.replaceChildren("Log out", h("span", {}, found.user));
  logout.hidden = !found.user;
  return found;
}

function useToken(token) {
  setToken(token.trim());
  identity = null;
  navigate();
}

function showLogin(reason) {
  setToken("");
  identity = null;
  isLoaded = false;
  logout.hidden = true;
  document.querySelector("dialog")?.close();
  show(
    h(
      "form.card.login",
      { onsubmit: submitted(({ token }) => useToken(token)) },
      h("h1", {}, "Log in"),
      h(
        "p.muted",
        {},
        "Paste a user's token, or the one in the node's admin token file. It stays in this tab.",
      ),
      field(
        "Token",
        h("input", {
          name: "token",
          type: "password",
          pattern: "[ -~]+",
          required: true,
          autocomplete: "current-password",
        }),
      ),
      reason && h("div", { role: "alert" }, notice(reason, "bad")),
      h("button.primary", {}, "Log in"),
    ),
  );
  main.querySelector("input").focus();
}

function onKey(press) {
  if (
    press.ctrlKey ||
    press.metaKey ||
    press.altKey ||
    press.target.closest("input:not([type=checkbox]), select") ||
    document.querySelector("dialog")
  )
    return;
  const tab = NUMBERED[press.key - 1];
  if (tab) go(tab[0]);
  else if (press.key === "j") go("jobs");
  else if (press.key === "/") search.elements.q.focus();
  else if (press.key === "r") load();
  else return;
  press.preventDefault();
}

const { style } = document.documentElement;
style.colorScheme = localStorage.getItem(THEME);
theme.onclick = () => {
  const isDark = style.colorScheme
    ? style.colorScheme === "dark"
    : matchMedia("(prefers-color-scheme: dark)").matches;
  style.colorScheme = isDark ? "light" : "dark";
  localStorage.setItem(THEME, style.colorScheme);
};
zone.textContent = `Times are in ${new Intl.DateTimeFormat().resolvedOptions().timeZone}`;
logout.onclick = () => useToken("");
search.onsubmit = submitted(({ q }) => {
  search.reset();
  main.focus();
  go("events", { q });
});
addEventListener("keydown", onKey);
addEventListener("hashchange", navigate);
addEventListener("refresh", load);
document.addEventListener("visibilitychange", () => {
  if (!document.hidden && view.everyMs && !main.querySelector(".login")) load();
});
setInterval(tick, 1000);
navigate();
