// A typed client for Forge Hub that survives the loss of a node. It runs in Node.js and in browsers.
import createClient from "openapi-fetch";
import type { components, paths } from "./schema.js";

export type Job = components["schemas"]["Job"];
export type JobRequest = components["schemas"]["JobRequest"];
export type Forge = ReturnType<typeof connect>;

const ATTEMPTS_MAX = 30;
const RETRY_DELAY_MS = 1000;

const pause = () => new Promise((resolve) => setTimeout(resolve, RETRY_DELAY_MS));

/** Returns a client for the cluster whose nodes have these URLs. */
export function connect(addresses: string[], key: string) {
  const urls = addresses.map((address) => (address.includes("://") ? address : `https://${address}`));
  let current = 0;

  /** Sends a request to one node after another, until one gives a final answer. */
  async function fetchWithFailover(request: Request): Promise<Response> {
    const { pathname, search } = new URL(request.url);
    const headers = new Headers(request.headers);
    const isRead = request.method === "GET";
    // All attempts have the same key, so the hub applies a write only once.
    if (!isRead) headers.set("Idempotency-Key", crypto.randomUUID());
    const body = isRead ? undefined : await request.arrayBuffer();
    for (let attempt = 1; ; attempt++) {
      try {
        const response = await fetch(urls[current] + pathname + search, { method: request.method, headers, body });
        const mayPassLater = response.status === 429 || response.status >= 500;
        if (!mayPassLater || attempt === ATTEMPTS_MAX) return response;
      } catch (error) {
        if (attempt === ATTEMPTS_MAX) throw error;
      }
      current = (current + 1) % urls.length;
      await pause();
    }
  }

  return createClient<paths>({ baseUrl: urls[0], headers: { Authorization: `Bearer ${key}` }, fetch: fetchWithFailover });
}

/** Returns the body of a successful response, and otherwise throws the hub's explanation. */
export function unwrap<T>({ data, error }: { data?: T; error?: components["schemas"]["Problem"] }): T {
  if (data !== undefined) return data;
  throw new Error([error?.detail, ...(error?.suggestions ?? []).map(({ change }) => change)].join("; "));
}

/** Uploads a file, and returns the digest by which a job can name it. */
export async function upload(forge: Forge, file: Blob): Promise<string> {
  const headers = { "Content-Type": "application/octet-stream" };
  // openapi-fetch would encode `body` as JSON, so the serializer supplies the file instead.
  return unwrap(await forge.POST("/v1/blobs", { headers, body: "", bodySerializer: () => file })).digest;
}

/** Calls `onChange` whenever a job makes progress, and returns the job once it has finished. */
export async function follow(forge: Forge, id: string, onChange: (job: Job) => void = () => {}): Promise<Job> {
  for (;;) {
    const stream = unwrap(await forge.GET("/v1/jobs/{id}/watch", { params: { path: { id } }, parseAs: "stream" }));
    for await (const line of lines(stream)) {
      if (!line.startsWith("data: ")) continue;
      const job: Job = JSON.parse(line.slice("data: ".length));
      onChange(job);
      if (job.ended_at) return job;
    }
    // The stream has ended before the job, so ask again. Another node answers if this one is gone.
    await pause();
  }
}

/** Yields the complete lines of a stream until it ends or breaks. */
async function* lines(stream: ReadableStream<Uint8Array> | null) {
  const reader = stream?.getReader();
  const decoder = new TextDecoder();
  let rest = "";
  for (;;) {
    const chunk = await reader?.read().catch(() => undefined);
    if (!chunk?.value) return;
    const parts = (rest + decoder.decode(chunk.value, { stream: true })).split("\n");
    rest = parts.pop() ?? "";
    yield* parts;
  }
}
