// Submits the request of every job in the hub again, as JavaScript reads it. check.sh adds this to the example.
import { deepStrictEqual, ok } from "node:assert";
import { connect, unwrap, type JobRequest } from "./forge.ts";

// @ts-expect-error A BLAS job cannot have the spec of a Monte Carlo job.
const mismatch: JobRequest = { kind: "blas", spec: { model: "pi", samples: 1000 } };
const match: JobRequest = { kind: "monte_carlo", spec: { model: "pi", samples: 1000 } };

// Nothing listens at the first URL, so the client has to fail over.
const forge = connect(["http://127.0.0.1:2", process.env.FORGE_URL ?? ""], process.env.FORGE_KEY ?? "");

async function requestOf(id: string): Promise<JobRequest> {
  const { request } = unwrap(await forge.GET("/v1/jobs/{id}", { params: { path: { id } } }));
  ok(request);
  return request;
}

const kinds = new Set<string>();
for (const { id } of unwrap(await forge.GET("/v1/jobs")).data) {
  const request = await requestOf(id);
  const again = unwrap(await forge.POST("/v1/jobs", { body: request }));
  // The text of the responses is compared, because parsing it could hide that a number was rounded.
  const [before, after] = await Promise.all(
    [id, again.id].map(async (id) => {
      const text = unwrap(await forge.GET("/v1/jobs/{id}", { params: { path: { id } }, parseAs: "text" }));
      return text.slice(text.indexOf('"request":'));
    }),
  );
  ok(before.includes('"spec":'));
  deepStrictEqual(after, before);
  await forge.POST("/v1/jobs/{id}/cancel", { params: { path: { id: again.id } } });
  kinds.add(request.kind);
}
console.log(`resubmitted jobs of these kinds: ${[...kinds].sort().join(", ")}`);
