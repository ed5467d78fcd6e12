// Keeps a page as fresh as the hub. Without this script every page is complete, and reloading it is the update.

const RETRY_MS = 2000, TIMEOUT_MS = 15000;

let stream, isBusy = false;

// Turns `old` into `next` with as few changes as possible, so that focus, selection, open menus and typed text stay.
function update(old, next) {
  if (old.nodeName !== next.nodeName) return old.replaceWith(next);
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== next.data) old.data = next.data;
    return;
  }
  const isOwn = (name) => name === "open" && old.nodeName === "DETAILS"; // what a person opened or closed
  for (const { name } of [...old.attributes]) if (!next.hasAttribute(name) && !isOwn(name)) old.removeAttribute(name);
  for (const { name, value } of next.attributes) if (old.getAttribute(name) !== value && !isOwn(name)) old.setAttribute(name, value);
  if (old.matches("select, textarea, video")) return;
  let at = old.firstChild;
  for (const child of [...next.childNodes]) {
    // Rows and sections are recognised by their id, other nodes by their place.
    const known = child.id ? [...old.children].find((one) => one.id === child.id) : at && !at.id ? at : null;
    if (known && known === at) at = at.nextSibling;
    else old.insertBefore(known ?? child, at);
    if (known) update(known, child);
  }
  while (at) {
    const gone = at;
    at = at.nextSibling;
    gone.remove();
  }
}

// The hub says when: it knows how many pages are open, and how long they take.
async function refresh() {
  if (isBusy) return;
  isBusy = true;
  try {
    const answer = await fetch(location.href, { headers: { accept: "text/html" }, signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (answer.redirected) return location.reload(); // the key has ended
    document.documentElement.classList.toggle("disconnected", !answer.ok);
    if (answer.ok) {
      const next = new DOMParser().parseFromString(await answer.text(), "text/html");
      document.title = next.title;
      update(document.body, next.body);
      if (!("live" in document.body.dataset)) stream?.close();
    }
  } catch {
    // The stream notices that the hub is gone, and asks for an update when it is back.
  } finally {
    isBusy = false;
  }
}

function listen() {
  stream?.close();
  // Browsers allow few connections to a host, so pages in the background have none.
  if (document.hidden || !("live" in document.body.dataset)) return;
  stream = new EventSource("/ui/changes");
  stream.onmessage = refresh;
  stream.onopen = () => {
    const wasLost = document.documentElement.classList.contains("disconnected");
    document.documentElement.classList.remove("disconnected");
    if (wasLost) refresh();
  };
  stream.onerror = () => {
    document.documentElement.classList.add("disconnected");
    if (stream.readyState === EventSource.CLOSED) setTimeout(listen, RETRY_MS);
  };
}

// Times are shown in the reader's time zone from the next page on; on the first one after this update.
const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
if (!document.cookie.includes("forge-zone=" + zone)) {
  document.cookie = `forge-zone=${zone}; path=/; max-age=31536000; samesite=strict`;
  if (document.querySelector("time")) refresh();
}

// Uploads the chosen files, and writes their digests into the field that they are for.
document.documentElement.classList.add("js");
const uploads = new WeakMap();
document.addEventListener("change", async ({ target }) => {
  const field = target.type === "file" && document.getElementsByName(target.dataset.for)[0];
  if (!field) return;
  const status = target.parentElement.querySelector("[role=status]"), digests = [], choice = {};
  // Until the upload is done, the form must not name an older file. Only the last choice counts.
  field.value = "";
  uploads.set(target, choice);
  for (const file of target.files) {
    status.textContent = `${file.name} is being uploaded …`;
    const answer = await fetch("/files", { method: "POST", body: file }).catch(() => null);
    if (uploads.get(target) !== choice) return;
    if (!answer?.ok) {
      const page = new DOMParser().parseFromString((await answer?.text()) ?? "", "text/html");
      status.textContent = `${file.name} was not uploaded. ${page.querySelector("main p")?.textContent ?? ""}`;
      return;
    }
    digests.push((await answer.json()).digest);
  }
  field.value = digests.join(", ");
  status.textContent = digests.length ? "Uploaded" : "";
});

// Escape closes an open menu, and returns to its button.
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
