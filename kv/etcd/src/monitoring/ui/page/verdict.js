// Judges the state of the cluster: one headline, and one sentence for each problem.

import { count, duration, nameOf, size } from "./text.js";

/** @import { Member, State } from "./state.js" */
/** @typedef {{tone: "good" | "warn" | "bad" | "plain", headline: string, details: string[]}} Verdict */

/**
 * The newest backup of the members that report, or null if none of them has a schedule.
 * @param {State} state
 */
export function newestBackup(state) {
  const schedules = state.members.flatMap(({ name, backups }) => (backups ? [{ name, ...backups }] : []));
  const [newest] = schedules.sort((a, b) => (a.age_s ?? Number.MAX_VALUE) - (b.age_s ?? Number.MAX_VALUE));
  return newest ? { ...newest, isOverdue: (newest.age_s ?? 0) > 2 * newest.interval_s } : null;
}

/**
 * @param {State} state
 * @param {Member} member
 */
function problemsOf(state, member) {
  const { name, no_report: reason } = member;
  const problems = [];
  if (!member.answers) problems.push(reason ? `${name} is down or cut off: ${reason}.` : `${name} runs, but does not answer the leader.`);
  else if (reason) problems.push(`${name} answers the leader, but sent no report to ${nameOf(state, state.member)}: ${reason}.`);
  else if (member.is_behind && member.lag) problems.push(`${name} is ${count(member.lag, "entry", "entries")} behind.`);
  if (member.is_short_of_space) problems.push(`${name} is short of disk space: ${size(member.free_bytes)} free.`);
  if (member.is_damaged) problems.push(`${name} lost entries to disk damage, and cannot lead until it has fetched them again.`);
  if (member.value_damage) problems.push(`${name} ${member.value_damage}.`);
  problems.push(...(member.concerns ?? []).map(({ text }) => `${name} ${text}.`));
  if (member.diverged !== null) problems.push(`${name} found that states differ, first at entry ${member.diverged}.`);
  // Most obstacles have a more detailed line above.
  if (member.unhealthy && problems.length === 0) problems.push(`${name} ${member.unhealthy}.`);
  return problems;
}

/**
 * @param {State} state
 * @returns {Verdict}
 */
export function judge(state) {
  const { voters, answering, needed, may_fail: mayFail } = state.quorum;
  const details = state.members.flatMap((member) => problemsOf(state, member));
  const backup = newestBackup(state);
  if (backup?.isOverdue) details.push(`The last backup is overdue: one is due every ${duration(backup.interval_s)}.`);
  details.push(...(state.source_problems ?? []).map((problem) => `The source: ${problem}.`));
  if (state.has_alarm) details.push("An alarm is raised; `etcdctl alarm disarm` clears it.");
  /** @type {(headline: string) => Verdict} */
  const bad = (headline) => ({ tone: "bad", headline, details });

  if (mayFail === null && voters > 0) {
    details.unshift(`${answering} of ${count(voters, "voter")} can be reached, and ${needed} must be. Until then, writes and linearizable reads fail.`);
    details.push("Start the missing members with their data. If that is lost, stop all members, and run `raftkv recover` with the data directories that are left.");
    return bad(state.leader === null ? "No leader: the majority is lost" : "The leader has lost its majority");
  }
  if (state.leader === null) return bad("No leader: requests wait for an election");
  if (state.members.some((member) => member.diverged !== null)) return bad("The members' states differ");
  if (state.members.some(({ concerns }) => concerns?.some(({ kind }) => kind === "second_cluster"))) return bad("There is a second cluster");
  if (state.has_alarm) return bad("Writes are refused");
  if (state.quorum.has_healthy_majority === false) return bad("Too few members are healthy: writes may fail");
  if (details.length === 0) return { tone: "good", headline: voters === 1 ? "Healthy, with a single voter" : "Healthy", details };
  const lacksVoter = answering < voters || state.members.some((member) => member.unhealthy);
  const headline = mayFail === 0 && lacksVoter ? "Serving, but one more failure stops the cluster" : "Serving, with problems";
  return { tone: "warn", headline, details };
}
