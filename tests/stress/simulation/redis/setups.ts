/** Names the ways in which the simulated Redis servers can be arranged. */

/** The setups. In `managed`, a single address always points to the current primary. */
export const SETUPS = ["managed", "sentinel", "cluster", "quorum"] as const;
/** The name of a setup. */
export type Setup = (typeof SETUPS)[number];

/** The name by which the sentinel knows the primary. */
export const GROUP = "locks";
