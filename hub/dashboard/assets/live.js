// Live updates and file uploads. Pages work without this script, but must then be reloaded by hand.

const RETRY_MS = 2000, POLL_MS = 1500, TIMEOUT_MS = 15000;

// The hub sends a heartbeat every 2 s, so a stream that is silent for longer than this is dead.
const SILENCE_MS = 7000;

let stream, isBusy = false;
// Whether a refresh has failed, or was requested during another one.
let isStale = false;
// When the stream last showed a sign of life, on the wall clock, which includes a laptop's sleep.
let heardAt = 0;

const isLive = () => !document.hidden && "live" in document.body.dataset;
const showOutage = (isDown) => document.documentElement.classList.toggle("disconnected", isDown);

// Patches `old` to match `next` with minimal changes, which preserves focus, selection, open menus and form input.
function update(old, next) {
  if (old.nodeName !== next.nodeName) return old.replaceWith(next);
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== next.data) old.data = next.data;
    return;
  }
  // A form keeps its identity, so that submitting it twice takes effect once.
  if (old.matches("[name=once]")) return;
  const isUserState = (name) => name === "open" && old.nodeName === "DETAILS";
  for (const { name } of [...old.attributes]) if (!next.hasAttribute(name) && !isUserState(name)) old.removeAttribute(name);
  for (const { name, value } of next.attributes) if (old.getAttribute(name) !== value && !isUserState(name)) old.setAttribute(name, value);
  if (old.matches("select, textarea, video")) return;
  let cursor = old.firstChild;
  for (const child of [...next.childNodes]) {
    // Rows, sections and actions are matched by id, other nodes by position.
    const match = child.id ? [...old.children].find((node) => node.id === child.id) : cursor && !cursor.id ? cursor : null;
    if (match && match === cursor) cursor = cursor.nextSibling;
    else old.insertBefore(match ?? child, cursor);
    if (match) update(match, child);
  }
  while (cursor) {
    const stale = cursor;
    cursor = cursor.nextSibling;
    stale.remove();
  }
}

// Called when the hub sends an event. The hub throttles these by the number of open pages and their render time.
async function refresh() {
  isStale = isBusy;
  if (isBusy) return;
  isBusy = true;
  try {
    const response = await fetch(location.href, { headers: { accept: "text/html" }, signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (response.redirected) return location.reload(); // The API key expired or was revoked.
    if (response.status >= 500 || response.status === 429) throw new Error(response.statusText);
    // The error page says why, for example that the job was deleted.
    if (!response.ok) return isLive() && location.reload();
    const next = new DOMParser().parseFromString(await response.text(), "text/html");
    document.title = next.title;
    update(document.body, next.body);
    showOutage(false);
    if (!("live" in document.body.dataset)) stream?.close();
  } catch {
    noteOutage();
  } finally {
    isBusy = false;
  }
}

function noteOutage() {
  isStale = true;
  showOutage(true);
}

function listen() {
  stream?.close();
  // Browsers limit connections per host, so background tabs do not hold one.
  if (!isLive()) return;
  heardAt = Date.now();
  stream = new EventSource("/ui/changes");
  for (const type of ["open", "message", "heartbeat"]) stream.addEventListener(type, () => (heardAt = Date.now()));
  stream.onmessage = refresh;
  // A stream also ends when its lifetime is over. The next refresh tells that from an outage.
  stream.onerror = () => stream.close();
}

// Replaces a stream that has ended or died, and repeats a refresh until it succeeds.
function recover() {
  if (!isLive()) return;
  const isSilent = Math.abs(Date.now() - heardAt) > SILENCE_MS;
  if (isSilent) noteOutage();
  if (isSilent || stream.readyState === EventSource.CLOSED) {
    listen();
    isStale = true;
    // Changes before the new stream opens produce no event.
    stream.onopen = refresh;
  }
  if (isStale) refresh();
}
setInterval(recover, RETRY_MS);

// What a running task prints produces no event, so a page that shows it asks again.
setInterval(() => !document.hidden && document.querySelector("[data-live] [data-poll]") && refresh(), POLL_MS);

// Tell the hub the viewer's time zone, and refresh this page if it shows timestamps.
const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
if (!document.cookie.includes("forge-zone=" + zone)) {
  document.cookie = `forge-zone=${zone}; path=/; max-age=31536000; samesite=strict`;
  if (document.querySelector("time")) refresh();
}

// Upload the selected files and write their digests into the associated field.
document.documentElement.classList.add("js");
const uploads = new WeakMap();
document.addEventListener("change", async ({ target }) => {
  const field = target.type === "file" && document.getElementsByName(target.dataset.for)[0];
  if (!field) return;
  const status = target.parentElement.querySelector("[role=status]"), digests = [], selection = {};
  // Clear the old digest during the upload. If the selection changes meanwhile, the latest one wins.
  // Named files are added to those that the field has, one `PATH=DIGEST` per line.
  const isNamed = "named" in target.dataset, files = [...target.files];
  const isKept = (line) => line.includes("=") && !files.some(({ name }) => line.startsWith(name + "="));
  if (isNamed) digests.push(...field.value.split("\n").filter(isKept));
  field.value = digests.join("\n");
  // The form cannot be submitted without the files.
  target.setCustomValidity("Wait until the upload has finished.");
  uploads.set(target, selection);
  for (const file of files) {
    status.textContent = `Uploading ${file.name}…`;
    const headers = { "content-disposition": `attachment; filename*=UTF-8''${encodeURIComponent(file.name)}` };
    const response = await fetch("/files", { method: "POST", headers, body: file }).catch(() => null);
    if (uploads.get(target) !== selection) return;
    if (!response?.ok) {
      const page = new DOMParser().parseFromString((await response?.text()) ?? "", "text/html");
      status.textContent = `Failed to upload ${file.name}. ${page.querySelector("main p")?.textContent ?? ""}`;
      return target.setCustomValidity("The upload has failed. Choose the file again.");
    }
    digests.push((isNamed ? file.name + "=" : "") + (await response.json()).digest);
  }
  field.value = digests.join(isNamed ? "\n" : ", ");
  target.setCustomValidity("");
  status.textContent = digests.length ? "Uploaded" : "";
});

// Escape closes an open menu and returns focus to its button.
document.addEventListener("keydown", ({ key, target }) => {
  const menu = key === "Escape" && target.closest("details.menu[open]");
  if (menu) {
    menu.open = false;
    menu.querySelector("summary").focus();
  }
});

// After the Back button, the browser may restore the page as it was. Submitting a form again is then a new request.
addEventListener("pageshow", ({ persisted }) => {
  if (persisted) for (const once of document.getElementsByName("once")) once.value = String(Math.random()).slice(2);
});

document.addEventListener("visibilitychange", () => {
  listen();
  if (isLive()) refresh();
});
listen();
