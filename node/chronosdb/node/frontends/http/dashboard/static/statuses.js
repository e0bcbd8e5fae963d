// The statuses of jobs, in the order in which they need attention. See wire/statuses.py.

import { badge } from "./widgets.js";

/** The tone of each status, and what an event's page says about it. */
export const STATUSES = {
  failed: ["bad", "Its job failed, and is not tried again."],
  lost: ["bad", "Its worker has gone without reporting an end. It does not run again by itself."],
  terminated: ["warn", "Its worker has killed it on request."],
  retrying: ["warn"],
  purged: ["plain", "Its job failed, and its dead letter was discarded."],
  retried: ["plain", "Its job was sent again, as a new event."],
  expired: ["warn", "It expired before the group handled it."],
  running: ["info"],
  waiting: ["info"],
  cancelled: ["plain", "It was revoked or cancelled."],
  succeeded: ["good", "The group has handled it."],
  ignored: ["plain", "Its worker has dropped it without a verdict."],
  unknown: ["plain", "The group has finished with it, but nothing says how its job has ended."],
  skipped: ["plain", "The group started, or was reset, after it fired."],
};

export const statusBadge = (status) => badge(status, STATUSES[status]?.[0]);
export const hasFailed = ({ status }) => ["failed", "lost", "terminated"].includes(status);
