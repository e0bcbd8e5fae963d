// A worker with types that are generated from the OpenAPI document:
//   npm install openapi-fetch && npm install --save-dev openapi-typescript typescript
//   npx openapi-typescript http://localhost:8080/api/v1/openapi.json -o chronos.ts
import createClient from "openapi-fetch";
import type { components, paths } from "./chronos.js";

type Delivery = components["schemas"]["Delivery"];

/** Handle a group's events one at a time, until `stop` is aborted. */
export async function work(
  baseUrl: string,
  path: { topic: string; group: string },
  handle: (event: Delivery) => Promise<void>,
  stop: AbortSignal,
) {
  const api = createClient<paths>({ baseUrl });
  const params = { path };
  while (!stop.aborted) {
    try {
      const body = { wait: "20s" };
      const pull = await api.POST("/api/v1/topics/{topic}/groups/{group}/pull", { params, body });
      if (pull.error) throw new Error(pull.error.detail);
      for (const event of pull.data.events) {
        const receipts = [event.receipt];
        const settled = await handle(event).then(
          () => api.POST("/api/v1/topics/{topic}/groups/{group}/ack", { params, body: { receipts } }),
          (error) =>
            api.POST("/api/v1/topics/{topic}/groups/{group}/nack", {
              params,
              body: { receipts, reason: String(error?.stack ?? error) },
            }),
        );
        if (settled.error) throw new Error(settled.error.detail);
      }
    } catch (error) {
      console.error(error); // An event that was not settled is delivered again.
      await new Promise((resume) => setTimeout(resume, 1000));
    }
  }
}
