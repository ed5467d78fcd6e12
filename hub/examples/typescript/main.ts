// Prices an option, and runs a command on a file. FORGE_URL has the URLs of the nodes, separated by commas.
import { writeFile } from "node:fs/promises";
import { connect, follow, unwrap, upload, type JobRequest } from "./forge.ts";

const { FORGE_URL = "http://127.0.0.1:7400", FORGE_KEY = "" } = process.env;
const forge = connect(FORGE_URL.split(","), FORGE_KEY);

/** Submits a job, prints its progress, and returns its ID once it has succeeded. */
async function run(request: JobRequest): Promise<string> {
  const { id } = unwrap(await forge.POST("/v1/jobs", { body: request }));
  const job = await follow(forge, id, ({ state, progress }) => console.log(`${id} ${state} ${progress.percent}%`));
  if (job.state !== "succeeded") throw new Error(`${id} ${job.state}: ${job.error?.detail}`);
  return id;
}

// `kind` selects the type of `spec`, so a misspelt or missing field does not compile.
const option = await run({
  kind: "monte_carlo",
  spec: {
    model: "european",
    params: { option: "call", spot: 100, strike: 105, rate: 0.03, volatility: 0.2, maturity: 1 },
    samples: 1_000_000,
    seed: 42,
  },
});
const result = unwrap(await forge.GET("/v1/jobs/{id}/result", { params: { path: { id: option } } }));
// It also selects the type of the result.
if (result.kind === "monte_carlo") console.log(`price: ${result.mean.value} ± ${result.stderr?.value} (SE)`);

const doses = await upload(forge, new Blob(["sample,dose\na,1\nb,2\nc,4\n"]));
const command = await run({
  kind: "command",
  spec: {
    argv: ["sh", "-c", "head -n {rows} doses.csv > top.csv"],
    each: [{ name: "rows", values: [2, 3] }],
    inputs: { "doses.csv": doses },
    outputs: ["top.csv"],
  },
});
const params = { path: { id: command } };
const archive = unwrap(await forge.GET("/v1/jobs/{id}/archive", { params, parseAs: "arrayBuffer" }));
await writeFile("outputs.tar.gz", new Uint8Array(archive));
console.log("saved outputs.tar.gz");
