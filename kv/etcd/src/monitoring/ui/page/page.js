// Polls the member that served this page. While that one is gone or knows no leader, also polls the others, and shows the best
// answer. Logs the user in if a member asks for that.

import { byId, duration, element, fill, nameOf, time } from "./text.js";
import { judge } from "./verdict.js";
import { clearState, showState } from "./view.js";

/** @import { Refusal, State } from "./state.js" */
/** @import { Verdict } from "./verdict.js" */

/**
 * An address of a member, and its last answer.
 * @typedef {object} Source
 * @property {string} base
 * @property {boolean} isBusy
 * @property {{at: number, status: number, state?: State, refusal?: Refusal} | null} answer The status is 0 if none came.
 */

const POLL_MS = 1000;
/** After this long without an answer from `home`, the others are asked too. */
const LATE_MS = 2500;
/** An older answer says nothing about the present. During an election, a member may need some seconds. */
const FRESH_MS = 6000;
/** A member that starts without a majority waits 7 s for one before it answers. */
const TIMEOUT_MS = 12000;
const TOKEN = "raftkv-token";

/** @type {Source} */
const home = { base: new URL(".", location.href).href, isBusy: false, answer: null };
/** @type {Source[]} */
let others = [];
/** @type {{state: State, at: number} | null} */
let shown = null;
/** @type {string | null} */
let cluster = null;
/** Where the user is asked to log in. */
let loginAt = home;
/** Answers that were due before this time are not missed: the page was loading, or in the background. */
let watchingSince = performance.now();

/** @param {Source} source */
const fresh = ({ answer }) => (answer && performance.now() - answer.at < FRESH_MS ? answer : null);

/** @param {Source} source */
async function poll(source) {
  if (source.isBusy) return;
  source.isBusy = true;
  const token = sessionStorage.getItem(TOKEN);
  /** @type {Source["answer"]} */
  let answer = { at: 0, status: 0 };
  try {
    const headers = new Headers(token ? { authorization: token } : {});
    const response = await fetch(`${source.base}ui/state`, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
    const body = await response.json();
    if (source === home) cluster = body.cluster ?? cluster;
    // Seen from this machine, a member's address may lead to another cluster.
    if ("cluster" in body && (source === home || body.cluster === cluster)) {
      answer = { at: 0, status: response.status, ...(response.ok ? { state: body } : { refusal: body }) };
    }
  } catch {
    // A browser does not tell why a request failed.
  }
  source.isBusy = false;
  // The user has logged in or out meanwhile.
  if (token !== sessionStorage.getItem(TOKEN)) return;
  source.answer = { ...answer, at: performance.now() };
  if (answer.state) learnAddresses(answer.state);
  show();
}

/** @param {State} state */
function learnAddresses(state) {
  const bases = state.members.flatMap((member) => member.origins.map((origin) => `${origin}/`));
  others = bases
    .filter((base) => base !== home.base)
    .map((base) => others.find((source) => source.base === base) ?? { base, isBusy: false, answer: null });
}

/** @param {Verdict} verdict */
function showVerdict({ tone, headline, details }) {
  byId("verdict").className = tone;
  fill(byId("verdict"), [element("h1", "", headline), ...details.map((line) => element("p", "", line))]);
  document.title = `${headline} · raftkv`;
}

/** @type {(id: string, text: string) => void} */
const showText = (id, text) => fill(byId(id), [element("bdi", "", text)]);

/**
 * @param {Source} source
 * @param {number} status
 * @param {Refusal} refusal
 */
function showRefusal(source, status, { has_leader: hasLeader, message, unreached }) {
  if (status !== 401 && status !== 403) {
    return showVerdict({ tone: "bad", headline: "This member does not serve yet", details: [message, ...unreached] });
  }
  [loginAt, shown] = [source, null];
  clearState();
  showText("source", "");
  byId("main").hidden = true;
  byId("login").hidden = false;
  if (!hasLeader) return showVerdict({ tone: "bad", headline: "No leader, so nobody can log in", details: unreached });
  const detail = status === 403 ? "This user does not have the role root." : "This page needs a user with the role root.";
  showVerdict({ tone: status === 403 ? "warn" : "plain", headline: "Log in", details: [detail] });
}

/** Keeps the last state on the page, greyed out. */
function showSilence() {
  const details = ["The cluster is down, or this browser cannot reach it. The page keeps trying."];
  if (shown) details.push(`Below is the state of ${duration((performance.now() - shown.at) / 1000)} ago.`);
  showText("source", "");
  showVerdict({ tone: "bad", headline: others.length ? "No member answers" : `${location.host} does not answer`, details });
}

/**
 * @param {State} state
 * @param {Source} source
 */
function showAnswer(state, source) {
  byId("login").hidden = true;
  byId("main").hidden = false;
  if (shown?.state !== state) showState(state);
  shown = { state, at: source.answer?.at ?? 0 };
  showVerdict(judge(state));
  const own = fresh(home);
  const problem = own?.refusal ? "refuses" : own?.state?.leader === null ? "knows no leader" : "does not answer";
  const reason = source === home ? "" : `, because ${location.host} ${problem}`;
  showText("cluster", `cluster ${state.cluster_id ?? state.cluster} · cluster version ${state.cluster_version}`);
  showText("following", state.following ?? "");
  showText("source", `${time(state.now_ms ?? Date.now())}, as seen by ${nameOf(state, state.member)}${reason}`);
  byId("source").className = reason ? "warn" : "";
}

/**
 * How useful a source's answer is: a recent state with a leader, any state, a refusal, or nothing.
 * @param {Source} source
 */
function rank(source) {
  const answer = fresh(source);
  if (answer?.state?.leader && performance.now() - answer.at < LATE_MS) return 3;
  return answer?.state ? 2 : answer?.refusal ? 1 : 0;
}

function show() {
  const best = others.reduce((a, b) => (rank(b) > rank(a) ? b : a), home);
  const answer = fresh(best);
  // The others are asked only after `home` has failed, so give them time.
  const isAsking = others.some((source) => !fresh(source)) && shown && performance.now() - shown.at < FRESH_MS + 2 * POLL_MS;
  byId("logout").hidden = !sessionStorage.getItem(TOKEN);
  if (answer?.state) showAnswer(answer.state, best);
  else if (answer?.refusal) showRefusal(best, answer.status, answer.refusal);
  else if (isAsking || (!answer && performance.now() - watchingSince < FRESH_MS)) return;
  else showSilence();
  byId("main").classList.toggle("stale", !answer?.state);
}

function tick() {
  // A forgotten tab costs the cluster nothing.
  if (document.hidden) {
    watchingSince = performance.now();
    return;
  }
  void poll(home);
  for (const source of others) {
    if (rank(home) < 3) void poll(source);
    else source.answer = null;
  }
  show();
}

/** @param {string | null} token */
function setToken(token) {
  if (token) sessionStorage.setItem(TOKEN, token);
  else sessionStorage.removeItem(TOKEN);
  for (const source of [home, ...others]) source.answer = null;
  watchingSince = performance.now();
  tick();
}

/** The password is sent once and not kept. The token lasts as long as the tab. */
async function logIn() {
  const [user, password] = ["user", "password"].map((id) => /** @type {HTMLInputElement} */ (byId(id)));
  const body = JSON.stringify({ name: user.value, password: password.value });
  password.value = "";
  showText("login-error", "");
  try {
    const response = await fetch(`${loginAt.base}v3/auth/authenticate`, { method: "POST", body, signal: AbortSignal.timeout(TIMEOUT_MS) });
    const answer = await response.json();
    if (response.ok) setToken(answer.token);
    else showText("login-error", answer.message);
  } catch {
    showText("login-error", "The member does not answer.");
  }
}

byId("login").addEventListener("submit", (event) => {
  event.preventDefault();
  void logIn();
});
byId("logout").addEventListener("click", () => setToken(null));
setInterval(tick, POLL_MS);
tick();
