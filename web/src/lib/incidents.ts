// Groups failures as the report does; see gpu/capacity/report/incidents.go.
import type { Client } from "./api";
import { type Period, loadFailures } from "./failures";
import { DAY, HOUR, MINUTE, makeWindow } from "./time";

/** How soon after the first failure of an incident the others begin. */
const INCIDENT_WINDOW = 2 * MINUTE;

/** Returns the other failures of a failure's incident, the earliest first. */
export async function loadRestOfIncident(api: Client, record: Period, now: number) {
  const { cluster = "", cause = "", failure } = record.labels;
  // Earlier failures decide where the incident begins. A record can appear an hour after the start that it states.
  const end = Math.min(now, (Math.ceil(record.start / HOUR) + 2) * HOUR);
  const alike = (await loadFailures(api, { cluster, cause }, makeWindow(DAY, end, now))).toReversed();
  let first = -Infinity;
  for (const { start } of alike) {
    if (start <= record.start && start > first + INCIDENT_WINDOW) first = start;
  }
  const incident = alike.filter(({ start }) => start >= first && start <= first + INCIDENT_WINDOW);
  return incident.filter(({ labels }) => labels.failure !== failure);
}
