// Shows a state: the tiles, tables and graphs below the verdict.

import { drawGraph, drawTimeline, latencyScale, rateScale } from "./charts.js";
import { byId, count, duration, element, fill, nameOf, number, size, time } from "./text.js";
import { newestBackup } from "./verdict.js";

/** @import { Event, Member, Row, Second, State } from "./state.js" */

/** Causes that an operator has asked for. */
const INTENDED = ["start", "transfer", "shutdown", "membership", "priority"];

/** @type {(title: string, value: string, note: string, tone?: string) => HTMLElement} */
const tile = (title, value, note, tone = "") =>
  element("div", "card", element("h2", "", title), element("div", `value ${tone}`, value), element("small", "", note));

/** @type {(...titles: string[]) => HTMLElement} */
const head = (...titles) => element("tr", "", ...titles.map((title) => element("th", "", title)));

/** @type {(...content: (Node | string)[]) => HTMLElement} */
const cell = (...content) => element("td", "", ...content);

/** @param {State} state */
function backupTile(state) {
  const [title, backup] = ["Last backup", newestBackup(state)];
  if (!backup) {
    const names = state.members.filter((member) => member.no_report === null).map((member) => member.name);
    if (names.length === state.members.length) return tile(title, "not scheduled", "no member has --backup-dir");
    return tile(title, "none known", names.length ? `no --backup-dir on ${names.join(", ")}` : "no member reports");
  }
  const schedule = `every ${duration(backup.interval_s)}, on ${backup.name}`;
  if (backup.age_s === null) return tile(title, "none yet", schedule, "warn");
  return tile(title, `${duration(backup.age_s)} ago`, schedule, backup.isOverdue ? "warn" : "");
}

/**
 * None if no voter has a zone.
 * @param {State} state
 */
function zoneTiles(state) {
  const zones = state.quorum.zones ?? [];
  /** @type {(outcome: boolean | null) => string[]} */
  const names = (outcome) => zones.filter((zone) => zone.is_loss_survived === outcome).map((zone) => zone.name);
  const [survived, fatal, open] = [names(true), names(false), names(null)];
  const notes = [
    fatal.length ? `stops without ${fatal.join(" or ")}` : "",
    open.length ? `unknown for ${open.join(" and ")}, because the zone of a voter is not known` : "",
    survived.length ? `survives the loss of ${survived.join(" or ")}` : "",
  ];
  const value = survived.length === zones.length ? "any one" : survived.length ? survived.join(" or ") : open.length ? "unknown" : "none";
  const tone = survived.length === zones.length ? "" : "warn";
  return zones.length ? [tile("Zones that may fail", value, notes.filter(Boolean).join("; "), tone)] : [];
}

/** @param {Member} member */
function placeOf({ address, zone, leader_priority: priority }) {
  return [address, zone ? `zone ${zone}` : "", (priority ?? 1) === 1 ? "" : `leader priority ${priority}`].filter(Boolean).join(", ");
}

/**
 * @param {State} state
 * @param {number} now
 */
function tiles(state, now) {
  const { voters, answering, needed, may_fail: mayFail } = state.quorum;
  const { total, has_sizes: hasSizes } = state.usage;
  const elected = state.events.find((event) => event.kind === "election" && event.term === state.term);
  const term = `term ${state.term}${elected && state.leader ? `, elected ${duration((now - elected.end_ms) / 1000)} ago` : ""}`;
  const quorum = `${answering} of ${count(voters, "voter")} up, ${needed} needed`;
  const stored = hasSizes ? `${count(total.keys, "key")}, ${size(total.stored_bytes)}, ` : "";
  return [
    state.leader === null ? tile("Leader", "none", term, "bad") : tile("Leader", nameOf(state, state.leader), term),
    mayFail === null
      ? tile("Members that may fail", "no majority", quorum, "bad")
      : tile("Members that may fail", String(mayFail), quorum, mayFail === 0 ? "warn" : ""),
    ...zoneTiles(state),
    tile("Load", `${number(total.reads + total.writes)} requests/s`, stored + count(total.watchers, "watcher")),
    backupTile(state),
  ];
}

/** @param {Member} member */
function memberRow(member) {
  const { role, lag } = member;
  const badge = member.answers
    ? element("span", `badge ${{ leader: "good", candidate: "warn" }[role] ?? "plain"}`, role)
    : element("span", "badge bad", member.no_report ? "down" : "cut off");
  return element(
    "tr",
    "",
    cell(element("b", "", member.name), " ", element("small", "", placeOf(member))),
    cell(badge),
    cell(member.release ?? "–"),
    element("td", member.is_behind ? "warn" : "", lag === null ? "–" : number(lag)),
    cell(size(member.disk_bytes)),
    element("td", member.is_short_of_space ? "bad" : "", size(member.free_bytes)),
  );
}

/** @param {Event[]} events */
function showEvents(events) {
  const list = byId("events");
  const open = new Set([...list.querySelectorAll("details[open]")].map((details) => details.getAttribute("data-key")));
  const rows = events.map((event, index) => {
    const tone = INTENDED.includes(event.cause) ? "plain" : event.kind === "stall" ? "warn" : "bad";
    const cause = element("span", `badge ${tone}`, event.cause.replaceAll("_", " "));
    const began = element("time", "", time(event.end_ms - event.duration_ms));
    const evidence = (event.evidence.length ? event.evidence : ["No further evidence."]).map((line) => element("li", "", line));
    const row = element("details", "", element("summary", "", began, cause, event.summary), element("ul", "", ...evidence));
    // Times differ slightly from one state to the next, so they cannot identify an event.
    const earlier = events.slice(index + 1).filter((other) => other.term === event.term);
    const key = `${event.term}/${earlier.length}`;
    row.setAttribute("data-key", key);
    row.toggleAttribute("open", open.has(key));
    return row;
  });
  fill(list, rows.length ? rows : [element("small", "", "No election is on record.")]);
}

/**
 * @param {string} id
 * @param {Row[]} rows
 * @param {Row} total
 * @param {string[]} titles Of the first column, and of those that `extra` fills.
 * @param {(row: Row) => string[]} extra
 */
function showTop(id, rows, total, [first, ...last], extra) {
  const lines = rows.map((row) => {
    const name = cell(row.name ? element("code", "", row.name) : "all keys", " ", element("small", "", row.kind ?? ""));
    name.title = row.name;
    name.style.setProperty("--share", `${Math.round((100 * (row.reads + row.writes)) / (total.reads + total.writes || 1))}%`);
    const figures = [number(row.writes), number(row.reads), `${size(row.bytes)}/s`, number(row.watchers), ...extra(row)];
    return element("tr", "", name, ...figures.map((figure) => cell(figure)));
  });
  if (lines.length === 0) lines.push(element("tr", "", cell(element("small", "", "No requests"))));
  fill(byId(id), [head(first, "writes/s", "reads/s", "traffic", "watchers", ...last), ...lines]);
}

/** @param {State} state */
export function showState(state) {
  const now = state.now_ms ?? Date.now();
  const { total, prefixes, clients, history, has_sizes: hasSizes } = state.usage;
  fill(byId("tiles"), tiles(state, now));
  fill(byId("members"), [head("member", "role", "release", "entries behind", "disk used", "disk free"), ...state.members.map(memberRow)]);
  drawTimeline(byId("timeline"), state, now);
  showEvents(state.events);

  /** @type {(classes: string, field: keyof Second) => {classes: string, values: (number | null)[]}} */
  const line = (classes, field) => ({ classes, values: history.map((second) => second[field] || (field.endsWith("_us") ? null : 0)) });
  drawGraph(byId("rate"), [line("reads", "reads"), line("writes", "writes")], rateScale, state, now);
  const medians = [line("reads median", "read_p50_us"), line("writes median", "write_p50_us")];
  drawGraph(byId("latency"), [...medians, line("reads", "read_p99_us"), line("writes", "write_p99_us")], latencyScale, state, now);

  showTop("prefixes", prefixes, total, ["prefix", "keys", "stored"], (row) => (hasSizes ? [number(row.keys), size(row.stored_bytes)] : ["–", "–"]));
  showTop("clients", clients, total, ["client"], () => []);
}

/** Removes all that `showState` has shown. */
export function clearState() {
  for (const id of ["tiles", "members", "timeline", "events", "rate", "latency", "prefixes", "clients"]) fill(byId(id), []);
}
