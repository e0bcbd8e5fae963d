// Prints src/openapi.ts, given the OpenAPI document on standard input: `make typescript-types`.
import { stdin, stdout } from "node:process";
import { json } from "node:stream/consumers";
import openapiTS, { astToString } from "openapi-typescript";

/** The operations that the client calls. Changes to the others leave the types as they are. */
const USED = `
  whoami list_topics create_topic get_topic update_topic delete_topic create_group update_group
  publish_batch get_event_by_query cancel_event_by_query reschedule_event_by_query
  get_story list_events count_events pull ack nack release extend watch_leases claim leave
  list_dead_letters retry_dead_letters purge_dead_letters replay cancel_events
  list_schedules put_schedule get_schedule delete_schedule
  pause_schedule resume_schedule trigger_schedule report set_progress list_group_events
`.split(/\s+/);

const document = await json(stdin);
const paths = {};
for (const [path, methods] of Object.entries(document.paths)) {
  const used = Object.entries(methods).filter(([, one]) => USED.includes(one.operationId));
  if (used.length > 0) paths[path.replace("/api/v1", "")] = Object.fromEntries(used);
}

const schemas = {};
function collect(value) {
  for (const [, name] of JSON.stringify(value).matchAll(/#\/components\/schemas\/(\w+)/g)) {
    if (!(name in schemas)) collect((schemas[name] = document.components.schemas[name]));
  }
}
collect(paths);

const types = await openapiTS({ ...document, paths, components: { schemas } });
stdout.write("// Generated from the OpenAPI document by `make typescript-types`. Do not edit.\n");
stdout.write(astToString(types));
