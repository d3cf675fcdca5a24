// The JSON that `../state.rs` writes. This file has only types, so it is not served.

/**
 * @typedef {object} State
 * @property {string | null} cluster
 * @property {string} [cluster_id] The id as all commands show it. `cluster` is the one in etcd's API.
 * @property {number | null} cluster_version
 * @property {string} [following] Which side takes writes, if the cluster has a source or a standby. Release 0.2.0 sends none.
 * @property {string[]} [source_problems]
 * @property {string} member The id of the member that collected this.
 * @property {number | null} now_ms Its wall clock.
 * @property {string | null} leader
 * @property {number} term
 * @property {boolean} has_alarm
 * @property {{voters: number, answering: number, needed: number, may_fail: number | null, has_healthy_majority?: boolean, zones?: Zone[]}} quorum
 * @property {Member[]} members
 * @property {Event[]} events Newest first.
 * @property {{total: Row, has_sizes: boolean, prefixes: Row[], clients: Row[], history: Second[]}} usage
 */

/**
 * @typedef {object} Member
 * @property {string} id
 * @property {string} name
 * @property {string} address
 * @property {string[]} origins Where a browser may reach it.
 * @property {string} role
 * @property {string | null} [zone] Release 0.2.0 sends neither this nor the priority.
 * @property {number | null} [leader_priority]
 * @property {boolean} answers Whether it answers the leader. Without a leader, whether it sent a report.
 * @property {string | null} [unhealthy] Why it is no spare, to follow its name. Releases before 0.4.0 send none.
 * @property {string | null} no_report Why it sent no report.
 * @property {string | null} release
 * @property {number | null} lag Committed entries that it has not applied.
 * @property {number | null} disk_bytes
 * @property {number | null} free_bytes
 * @property {boolean} [is_behind] Whether it is catching up, and not merely busy. Releases before 0.4.0 do not say.
 * @property {boolean} is_short_of_space
 * @property {boolean} is_damaged
 * @property {string | null} value_damage What is wrong with its values, to follow its name.
 * @property {{kind: string, member: string | null, text: string}[]} [concerns] Each text follows its name. Release 0.2.0 sends none.
 * @property {number | null} diverged
 * @property {{interval_s: number, age_s: number | null} | null} backups
 */

/**
 * @typedef {object} Zone
 * @property {string} name
 * @property {boolean | null} is_loss_survived null if that depends on where the voters without a zone are.
 */

/**
 * @typedef {object} Event
 * @property {"election" | "stall" | "no_leader"} kind
 * @property {number} end_ms
 * @property {number} duration_ms
 * @property {number} term
 * @property {string | null} leader
 * @property {string | null} previous
 * @property {string} cause
 * @property {string} summary
 * @property {string[]} evidence
 */

/**
 * A prefix or a client. Reads, writes and bytes are per second.
 * @typedef {object} Row
 * @property {string} name
 * @property {string} [kind]
 * @property {number} reads
 * @property {number} writes
 * @property {number} bytes
 * @property {number} watchers
 * @property {number} keys
 * @property {number} stored_bytes
 */

/** @typedef {Record<"reads" | "writes" | `${"read" | "write"}_p${50 | 99}_us`, number>} Second */

/**
 * What a member answers instead of the state.
 * @typedef {{cluster: string | null, message: string, has_leader: boolean, unreached: string[]}} Refusal
 */

export {};
