// Live updates. The server's event stream names the topics that have changed, and the page is then fetched again.

const REFRESH_PAUSE_MS = 700; // between two updates, to combine many changes
const CHANGE_DELAY_MS = 150;
const POLL_INTERVAL_MS = 15000; // while the event stream is blocked
const POLLS_PER_CLOCK_UPDATE = 4; // texts such as "5 minutes ago" change without an event
const STREAM_GRACE_MS = 3000; // without an event stream, until we check whether the server responds
const PAGE_TIMEOUT_MS = 20000;

// The server replaces a message such as "The renewal has started" with the result.
const flashKey = new URL(location.href).searchParams.get("said");
let isRefreshing = false;
let refreshIsQueued = false;
let queuedSearchUrl = "";

function markRegionsBusy(isBusy) {
  const scope = document.querySelector("dialog[open]") || document.querySelector("main");
  for (const region of document.querySelectorAll("[data-live]")) {
    if (isBusy && scope.contains(region)) region.setAttribute("aria-busy", "true");
    else region.removeAttribute("aria-busy");
  }
}

async function fetchAndShowPage(searchUrl) {
  const url = new URL(searchUrl || location.href, location.href);
  if (flashKey && !searchUrl) url.searchParams.set("said", flashKey);
  const response = await fetch(url, { headers: { Accept: "text/html" }, signal: AbortSignal.timeout(PAGE_TIMEOUT_MS) });
  if (response.redirected && new URL(response.url).pathname.endsWith("/login")) {
    // The session has ended. Reload, unless the user has just logged out and is leaving the page.
    if (!document.querySelector("form[data-sent]")) location.reload();
    return;
  }
  const html = await response.text();
  await (searchUrl ? pressEnded : waitUntilUserIsIdle());
  markRegionsBusy(false);
  if (response.ok) {
    replaceLiveRegions(new DOMParser().parseFromString(html, "text/html"), { keepSelectedText: !searchUrl });
    showConnectionProblem("");
  } else if (response.status === 404) {
    showConnectionProblem("The item on this page no longer exists. It may have been deleted.");
  } else {
    showConnectionProblem("The server can’t update this page at the moment.");
  }
}

// Updates the live regions from the page's own URL, or from the URL of a search.
async function refreshPage(searchUrl = "") {
  if (searchUrl) markRegionsBusy(true);
  if (isRefreshing) {
    if (searchUrl) queuedSearchUrl = searchUrl;
    else refreshIsQueued = true;
    return;
  }
  isRefreshing = true;
  try {
    await fetchAndShowPage(searchUrl);
  } catch {
    showConnectionProblem("Connection lost. Reload the page.");
  } finally {
    isRefreshing = false;
    markRegionsBusy(queuedSearchUrl !== "");
    if (queuedSearchUrl) {
      setTimeout(refreshPage, 0, queuedSearchUrl);
      queuedSearchUrl = "";
    } else if (refreshIsQueued) {
      refreshIsQueued = false;
      setTimeout(refreshPage, REFRESH_PAUSE_MS);
    }
  }
}

function followChanges() {
  const { events, topics } = document.body.dataset;
  if (!events || !topics) return;
  const pageTopics = new Set(topics.split(" "));
  let stream = null;
  let changeTimer = null;
  let connectionCheckTimer = null;
  let reconnectTimer = null;

  const cancelConnectionCheck = () => {
    clearTimeout(connectionCheckTimer);
    connectionCheckTimer = null;
  };
  const connect = () => {
    stream = new EventSource(events);
    stream.addEventListener("open", () => {
      cancelConnectionCheck();
      if (document.body.classList.contains("stale")) refreshPage();
    });
    stream.addEventListener("changed", (event) => {
      if (!event.data.split(" ").some((topic) => pageTopics.has(topic))) return;
      clearTimeout(changeTimer);
      changeTimer = setTimeout(refreshPage, CHANGE_DELAY_MS);
    });
    stream.addEventListener("error", ({ target }) => {
      connectionCheckTimer ||= setTimeout(refreshPage, STREAM_GRACE_MS);
      // The browser reconnects after a network error, but not after an HTTP error or a rejected TLS certificate.
      if (target.readyState === EventSource.CLOSED) reconnectTimer = setTimeout(connect, POLL_INTERVAL_MS);
    });
  };
  const disconnect = () => {
    stream?.close();
    stream = null;
    clearTimeout(reconnectTimer);
    cancelConnectionCheck();
  };
  // A hidden page doesn't listen for changes. It catches up when it is visible again.
  const followVisibility = () => {
    if (document.visibilityState === "hidden") disconnect();
    else if (!stream) {
      refreshPage();
      connect();
    }
  };

  connect();
  document.addEventListener("visibilitychange", followVisibility);
  window.addEventListener("pagehide", disconnect);
  let pollCount = 0;
  setInterval(() => {
    if (!stream) return;
    pollCount += 1;
    if (stream.readyState !== EventSource.OPEN || pollCount % POLLS_PER_CLOCK_UPDATE === 0) refreshPage();
  }, POLL_INTERVAL_MS);
}
