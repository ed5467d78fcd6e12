// Live updates and file uploads. Pages work without this script, but must then be reloaded by hand.

const RETRY_MS = 2000, POLL_MS = 1500, TIMEOUT_MS = 15000;

let stream, isBusy = false;

// Patches `old` to match `next` with minimal changes, which preserves focus, selection, open menus and form input.
function update(old, next) {
  if (old.nodeName !== next.nodeName) return old.replaceWith(next);
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== next.data) old.data = next.data;
    return;
  }
  const isUserState = (name) => name === "open" && old.nodeName === "DETAILS";
  for (const { name } of [...old.attributes]) if (!next.hasAttribute(name) && !isUserState(name)) old.removeAttribute(name);
  for (const { name, value } of next.attributes) if (old.getAttribute(name) !== value && !isUserState(name)) old.setAttribute(name, value);
  if (old.matches("select, textarea, video")) return;
  let cursor = old.firstChild;
  for (const child of [...next.childNodes]) {
    // Rows and sections are matched by id, other nodes by position.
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
  if (isBusy) return;
  isBusy = true;
  try {
    const response = await fetch(location.href, { headers: { accept: "text/html" }, signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (response.redirected) return location.reload(); // The API key expired or was revoked.
    document.documentElement.classList.toggle("disconnected", !response.ok);
    if (response.ok) {
      const next = new DOMParser().parseFromString(await response.text(), "text/html");
      document.title = next.title;
      update(document.body, next.body);
      if (!("live" in document.body.dataset)) stream?.close();
    }
  } catch {
    // The event stream detects the outage and triggers a refresh when it reconnects.
  } finally {
    isBusy = false;
  }
}

function listen() {
  stream?.close();
  // Browsers limit connections per host, so background tabs do not hold one.
  if (document.hidden || !("live" in document.body.dataset)) return;
  stream = new EventSource("/ui/changes");
  stream.onmessage = refresh;
  stream.onopen = () => {
    const wasDisconnected = document.documentElement.classList.contains("disconnected");
    document.documentElement.classList.remove("disconnected");
    if (wasDisconnected) refresh();
  };
  stream.onerror = () => {
    document.documentElement.classList.add("disconnected");
    if (stream.readyState === EventSource.CLOSED) setTimeout(listen, RETRY_MS);
  };
}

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
  field.value = "";
  uploads.set(target, selection);
  for (const file of target.files) {
    status.textContent = `Uploading ${file.name}…`;
    const headers = { "content-disposition": `attachment; filename*=UTF-8''${encodeURIComponent(file.name)}` };
    const response = await fetch("/files", { method: "POST", headers, body: file }).catch(() => null);
    if (uploads.get(target) !== selection) return;
    if (!response?.ok) {
      const page = new DOMParser().parseFromString((await response?.text()) ?? "", "text/html");
      status.textContent = `Failed to upload ${file.name}. ${page.querySelector("main p")?.textContent ?? ""}`;
      return;
    }
    digests.push((await response.json()).digest);
  }
  field.value = digests.join(", ");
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

document.addEventListener("visibilitychange", () => {
  listen();
  if (!document.hidden && "live" in document.body.dataset) refresh();
});
listen();
