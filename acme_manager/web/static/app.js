// Enhancements for pages, which also work without JavaScript.
//
// Live updates: the server says what kind of thing has changed, the page is fetched again, and its parts marked
// `data-live` replace the old ones. So only the server renders pages.
"use strict";

(() => {
  const PAUSE = 700; // ms between two updates, to combine many changes into one
  const POLL = 15000; // ms, if the event stream is blocked
  const LOST = 3000; // ms without an event stream until we check whether the server responds
  const PATIENCE = 20000; // ms for a page
  const TYPING = 250; // ms after the last keystroke until the input is used
  const SENDING = 10000; // ms in which a form is not sent twice: longer than a write waits for a leader
  const READING = 120000; // ms for which a part is not updated while text in it is marked
  const PRESSING = 2000; // ms for which nothing is replaced while a key or a button of the mouse is down
  const AIMING = 300; // ms without a movement of the mouse until nobody is about to click with it

  // Keys that choose characters, for example Japanese ones, do nothing else. Safari only tells by the code.
  document.addEventListener("keydown", (event) => {
    if (event.isComposing || event.keyCode === 229) event.stopImmediatePropagation();
  }, true);

  // --- times in the reader's time zone, with the exact time on hover -----------------------------------------------
  // They are in English, as the sentences are that they belong to: in the reader's, or else in that with 24 hours.
  // The calendar is that of certificates, messages and logs: Thai browsers would show the year 2569 for 2026.

  let formats = null;

  function localize(root) {
    if (!formats) {
      const english = navigator.languages.find((one) => one.startsWith("en")) ?? "en-GB";
      const format = (options) => new Intl.DateTimeFormat(english, { calendar: "gregory", ...options });
      const minutes = { day: "numeric", month: "short", year: "numeric", hour: "2-digit", minute: "2-digit" };
      formats = {
        wide: format(minutes),
        wider: format({ ...minutes, second: "2-digit" }),
        exact: format({ dateStyle: "full", timeStyle: "long" }),
        appointment: format({ weekday: "long", day: "numeric", month: "long", hour: "2-digit", minute: "2-digit" }),
      };
    }
    const { wide, wider, exact, appointment } = formats;
    for (const element of root.querySelectorAll("time[datetime]")) {
      const at = new Date(element.getAttribute("datetime"));
      if (Number.isNaN(at.getTime())) continue;
      element.title = `${exact.format(at)}\n${at.toISOString().replace(".000Z", "Z")}`;
      if ("relative" in element.dataset) continue;
      const format = "appointment" in element.dataset ? appointment : "seconds" in element.dataset ? wider : wide;
      element.textContent = format.format(at);
    }
  }

  // --- miscellaneous ------------------------------------------------------------------------------------------------

  function reveal(root) {
    for (const button of root.querySelectorAll("[data-copy]")) button.hidden = false;
    for (const box of root.querySelectorAll("[data-all], .ahead")) box.hidden = false;
    // Behind a proxy, the server may not know its own address.
    const { address } = document.body.dataset;
    const real = new URL("..", location.href).href.replace(/\/$/, "");
    if (!address || address === real) return;
    for (const lines of root.querySelectorAll("pre")) lines.textContent = lines.textContent.replaceAll(address, real);
    for (const { dataset } of root.querySelectorAll("[data-copy]")) dataset.copy = dataset.copy.replaceAll(address, real);
  }

  document.addEventListener("click", async (event) => {
    const button = event.target.closest("[data-copy]");
    if (!button) return;
    button.dataset.label ||= button.textContent;
    button.textContent = await copy(button) ? "Copied" : "Copy failed";
    setTimeout(() => { button.textContent = button.dataset.label; }, 1500);
  });

  // Browsers have `clipboard` only with HTTPS, and on this machine.
  async function copy(button) {
    if (navigator.clipboard) return navigator.clipboard.writeText(button.dataset.copy).then(() => true, () => false);
    const area = document.createElement("textarea");
    Object.assign(area, { value: button.dataset.copy, className: "out-of-sight" });
    button.after(area);
    area.select();
    const copied = document.execCommand("copy");
    area.remove();
    button.focus();
    return copied;
  }

  // `<input type="checkbox" data-all="name">` ticks or clears all boxes of that name in its form.
  document.addEventListener("change", (event) => {
    const name = event.target.dataset.all;
    if (!name) return;
    for (const box of event.target.form.elements) {
      if (box.name === name && !box.hidden) box.checked = event.target.checked;
    }
  });

  // `<form data-counts="name">`: it says how many boxes of that name are ticked, and its buttons need one.
  function countTicked() {
    for (const form of document.querySelectorAll("form[data-counts]")) {
      const ticked = [...form.elements].filter((one) => one.name === form.dataset.counts && one.checked);
      const unseen = ticked.filter((one) => one.hidden).length;
      form.querySelector("[data-ticked]").textContent = `${ticked.length} selected${unseen ? `, ${unseen} not shown` : ""}`;
      for (const button of form.querySelectorAll("button")) button.disabled = !ticked.length;
    }
  }
  document.addEventListener("change", () => {
    notePicked();
    countTicked();
  });
  document.addEventListener("reset", () => {
    picked.clear();
    setTimeout(() => { // it happens after this event
      notePicked();
      countTicked();
    });
  });

  // What is ticked in a table stays selected while a search or a link shows other rows, and after Back.
  const picked = new Map(comesFromHere() ? JSON.parse(sessionStorage.picked || "[]") : []);
  function comesFromHere() {
    const [arrival] = performance.getEntriesByType("navigation");
    return (arrival && arrival.type !== "navigate") || document.referrer.split("?")[0] === location.href.split("?")[0];
  }
  function notePicked() {
    if (!document.querySelector("form[data-counts]")) return;
    for (const { checked, id, value } of document.querySelectorAll("[data-live] input[type=checkbox][id][form]")) {
      if (checked) picked.set(id, value);
      else picked.delete(id);
    }
    sessionStorage.picked = JSON.stringify([...picked]);
  }
  function showPicked(root) {
    const form = root.querySelector("form[data-counts]");
    for (const [id, value] of form ? picked : []) {
      const box = root.querySelector(`#${CSS.escape(id)}`);
      if (box) box.checked = true;
      else {
        const unseen = { type: "checkbox", name: form.dataset.counts, value, checked: true, hidden: true };
        form.append(Object.assign(document.createElement("input"), unseen));
      }
    }
  }

  document.addEventListener("click", (event) => {
    for (const menu of document.querySelectorAll("details.menu[open]")) {
      if (!menu.contains(event.target)) menu.open = false;
    }
  });

  document.addEventListener("keydown", (event) => {
    if (event.key.toLowerCase() === "k" && (event.ctrlKey || event.metaKey) && !event.altKey) {
      event.preventDefault();
      openFinder();
    }
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    if (event.key === "Escape") {
      document.querySelector("dialog[open]")?.close(); // a search field would only be emptied
      for (const menu of document.querySelectorAll("details.menu[open]")) {
        menu.open = false;
        menu.querySelector("summary").focus();
      }
    }
    // A field in a dialog that was just closed still has the focus for a moment.
    if (event.key === "/" && !event.target.closest("input, textarea, select")?.checkVisibility()) {
      event.preventDefault();
      openFinder();
    }
  });

  // --- the search for everything: a dialog on every page, and a page of its own ---------------------------------------

  function openFinder() {
    const dialog = document.getElementById("finder");
    const search = (dialog || document).querySelector("input[type=search]");
    if (!search) return;
    if (dialog && !dialog.open) {
      // Only now, as updates of this page would empty it; what was found before has taken its place.
      const found = dialog.querySelector("[data-found]");
      if (found) Object.assign(found, { id: "hits" }).dataset.live = "";
      dialog.showModal();
    }
    search.focus();
    search.select();
  }

  document.addEventListener("click", (event) => {
    const { target } = event;
    if (target.id === "finder") target.close(); // beside it
    if (!target.closest("[data-find]") || event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    openFinder();
  });

  // Arrows lead through what was found, and Enter opens the first of it.
  document.addEventListener("keydown", (event) => {
    const finder = event.target.closest("[data-finder]");
    const found = finder?.querySelector("#hits");
    if (!found) return;
    const stops = [finder.querySelector("input[type=search]"), ...found.querySelectorAll("a")];
    const at = stops.indexOf(event.target);
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step && at >= 0) {
      event.preventDefault();
      stops[Math.min(Math.max(at + step, 0), stops.length - 1)].focus();
    }
    if (event.key === "Enter" && at === 0 && stops.length > 1 && found.dataset.for === stops[0].value.trim()) {
      event.preventDefault();
      (found.querySelector("a.hit") || stops[1]).click();
    }
  });

  // A double click sends a form only once, unless that is for a download (`data-again`) or opens another tab.
  let elsewhere = false;
  document.addEventListener("click", (event) => { elsewhere = event.ctrlKey || event.metaKey || event.shiftKey; }, true);
  document.addEventListener("submit", (event) => {
    const form = event.target;
    if (form.method !== "post" || "again" in form.dataset || elsewhere) return;
    if (form.dataset.sent) event.preventDefault();
    else {
      form.dataset.sent = "yes";
      event.submitter?.setAttribute("aria-busy", "true");
      setTimeout(() => canBeSent(form), SENDING); // the server may be slow, and somebody has pressed Stop
    }
  });
  function canBeSent(form) {
    delete form.dataset.sent;
    for (const button of form.querySelectorAll("[aria-busy]")) button.removeAttribute("aria-busy");
  }
  window.addEventListener("pageshow", () => document.querySelectorAll("form[data-sent]").forEach(canBeSent));

  // After Reload or Back, don't show the message about the last action again, and don't submit a form again: what it
  // was answered with has the address of the form, filled in if that is known.
  function settle() {
    const { instead } = document.body.dataset;
    const address = new URL(instead || (instead === "" && document.referrer) || location.href, location.href);
    if (address.origin !== location.origin || (instead === undefined && !address.searchParams.has("said"))) return;
    address.searchParams.delete("said");
    history.replaceState(null, "", address);
  }

  function equipTheme() {
    const button = document.querySelector("[data-theme-button]");
    if (!button) return;
    const system = matchMedia("(prefers-color-scheme: dark)");
    const dark = () => (document.documentElement.dataset.theme || (system.matches ? "dark" : "light")) === "dark";
    const show = () => { button.textContent = dark() ? "☀" : "☾"; };
    button.hidden = false;
    show();
    button.addEventListener("click", () => {
      const theme = dark() ? "light" : "dark";
      document.documentElement.dataset.theme = theme;
      document.cookie = `acme_manager_theme=${theme}; max-age=31536000; samesite=lax`;
      show();
    });
  }

  // The menu is open by default, for browsers without JavaScript. On a phone it would push the content down.
  function equipMenu() {
    const box = document.getElementById("nav-box");
    if (!box) return;
    const narrow = matchMedia("(max-width: 59.99rem)");
    const heed = () => { box.open = !narrow.matches; };
    heed();
    box.dataset.equipped = "";
    narrow.addEventListener("change", heed);
  }

  // --- what is pressed ------------------------------------------------------------------------------------------------
  // It must not be replaced until it is released: otherwise, that would not count as a click.

  let pressed = null; // a promise, until nothing is pressed
  let release = () => {};
  let timer = null;
  function releaseIn(time) {
    clearTimeout(timer);
    timer = setTimeout(release, time);
  }
  for (const start of ["pointerdown", "keydown"]) {
    document.addEventListener(start, (event) => {
      if (event.repeat) return;
      pressed ||= new Promise((done) => {
        release = () => {
          pressed = null;
          done();
        };
      });
      releaseIn(PRESSING);
    }, true);
  }
  for (const end of ["pointerup", "pointercancel", "keyup"]) {
    document.addEventListener(end, () => releaseIn(0), true); // the click comes right after this event
  }

  // Nor does anything move away from a mouse that is on its way to it.
  let moved = 0;
  document.addEventListener("pointermove", (event) => {
    if (event.pointerType === "mouse") moved = Date.now();
  }, true);
  async function untouched() {
    const latest = Date.now() + PRESSING;
    while (Date.now() < Math.min(moved + AIMING, latest)) await new Promise((done) => { setTimeout(done, AIMING); });
    await pressed;
  }

  // --- live updates --------------------------------------------------------------------------------------------------

  let looking = false;
  let again = false;
  const said = new URL(location.href).searchParams.get("said"); // the server replaces the message with the result
  let search = ""; // the latest one that waits

  // What a search is going to replace.
  function showWork(under) {
    for (const part of (document.querySelector("dialog[open]") || document).querySelectorAll("[data-live]")) {
      if (under) part.setAttribute("aria-busy", "true");
      else part.removeAttribute("aria-busy");
    }
  }

  async function look(address) {
    if (address) showWork(true);
    if (looking) {
      if (address) search = address;
      else again = true;
      return;
    }
    looking = true;
    try {
      const asked = new URL(address || location.href, location.href);
      if (said && !address) asked.searchParams.set("said", said);
      const response = await fetch(asked, { headers: { Accept: "text/html" }, signal: AbortSignal.timeout(PATIENCE) });
      if (response.redirected && new URL(response.url).pathname.endsWith("/login")) {
        // The session has ended. Reload, unless the user has just logged out and is leaving the page.
        if (!document.querySelector("form[data-sent]")) location.reload();
        return;
      }
      const text = await response.text();
      await (address ? pressed : untouched());
      showWork(false);
      if (response.ok) swap(new DOMParser().parseFromString(text, "text/html"), !address);
      if (response.ok) state("");
      else if (response.status === 404) state("The item on this page no longer exists. It may have been deleted.");
      else state("The server can’t update this page at the moment. The data shown may be out of date.");
    } catch {
      state("The server does not respond. The data shown may be out of date.");
    } finally {
      looking = false;
      showWork(search);
      if (search) {
        setTimeout(look, 0, search);
        search = "";
      } else if (again) {
        again = false;
        setTimeout(look, PAUSE);
      }
    }
  }

  const SCROLLED = ".scroll, pre";
  const FOCUSABLE = "a[href], button, input, select, textarea, summary, [tabindex]";

  // Tells apart what can have the focus: buttons with the same text differ in their forms. Links may lead to one page.
  function identify(element) {
    const form = element.form ? new URLSearchParams(new FormData(element.form)) : "";
    return element.id || element.getAttribute("href") || `${element.textContent} ${form}`;
  }
  const alike = (part, name) => [...part.querySelectorAll(FOCUSABLE)].filter((one) => identify(one) === name);

  // Screen readers read an alert aloud whenever it is inserted: once is enough.
  function hush(next, old) {
    for (const alert of next.querySelectorAll("[role=alert]")) {
      if (old.textContent.includes(alert.firstElementChild.textContent)) alert.removeAttribute("role");
    }
  }

  // Text that somebody has marked, perhaps to copy it, stays until they have.
  let markedAt = 0;
  let waits = false;
  document.addEventListener("selectionchange", () => {
    markedAt = Date.now();
    if (!waits || !getSelection().isCollapsed) return;
    waits = false;
    look();
  });
  const isRead = (part) => {
    const marked = getSelection();
    return Date.now() - markedAt < READING && !marked.isCollapsed && marked.containsNode(part, true);
  };

  function swap(fresh, patiently) {
    document.title = fresh.title;
    for (const old of document.querySelectorAll("[data-live][id]")) {
      const next = fresh.getElementById(old.id);
      if (!next) continue;
      localize(next);
      reveal(next);
      hush(next, old);
      if (next.outerHTML === old.outerHTML) continue;
      if (patiently && isRead(old)) {
        waits = true;
        continue;
      }
      for (const details of old.querySelectorAll("details[id][open]")) {
        const same = next.querySelector(`#${CSS.escape(details.id)}`);
        if (same) same.open = true;
      }
      const filledIn = [];
      for (const field of old.querySelectorAll("input[id]")) {
        const same = next.querySelector(`#${CSS.escape(field.id)}`);
        if (!same) continue;
        if (field.checked) same.checked = true;
        if (field.value === field.defaultValue) continue;
        same.value = field.value;
        filledIn.push(same);
      }
      const focused = old.contains(document.activeElement) ? identify(document.activeElement) : "";
      const place = focused && alike(old, focused).indexOf(document.activeElement);
      showPicked(next);
      const places = [...old.querySelectorAll(SCROLLED)].map((one) => [one.scrollLeft, one.scrollTop]);
      old.replaceWith(document.adoptNode(next));
      for (const field of filledIn) field.dispatchEvent(new Event("input", { bubbles: true }));
      next.querySelectorAll(SCROLLED).forEach((one, at) => one.scrollTo(...places[at] || [0, 0]));
      const summary = next.querySelector("[data-summary]");
      if (summary) next.parentElement.querySelector("[data-heard]").textContent = summary.textContent;
      countTicked();
      if (!focused) continue;
      const same = alike(next, focused)[place] || alike(next, focused).at(-1);
      if (!same) next.tabIndex = -1; // what had the focus is gone, but its place isn't
      (same || next).focus({ preventScroll: true });
    }
  }

  function state(words) {
    const place = document.querySelector("[data-link-state]");
    if (!place) return;
    place.textContent = words;
    place.hidden = !words;
    document.body.classList.toggle("stale", words !== "");
  }

  function follow() {
    const { events, topics } = document.body.dataset;
    if (!events || !topics || !document.querySelector("[data-live]")) return;
    const mine = new Set(topics.split(" "));
    let source = null;
    let timer = null;
    let lost = null;
    const open = () => {
      source = new EventSource(events);
      source.addEventListener("open", () => {
        clearTimeout(lost);
        lost = null;
        if (document.body.classList.contains("stale")) look();
      });
      source.addEventListener("changed", (event) => {
        if (event.data.split(" ").some((topic) => mine.has(topic))) {
          clearTimeout(timer);
          timer = setTimeout(look, 150);
        }
      });
      source.addEventListener("error", () => {
        if (source.readyState === EventSource.CLOSED) lost = setTimeout(open, POLL);
        else lost ||= setTimeout(look, LOST);
      });
    };
    // A hidden page doesn't listen for changes. It catches up when it is visible again.
    const heed = () => {
      if (document.visibilityState === "hidden") {
        source?.close();
        source = null;
        clearTimeout(lost);
        lost = null;
      } else if (!source) {
        look();
        open();
      }
    };
    open();
    document.addEventListener("visibilitychange", heed);
    window.addEventListener("pagehide", () => source?.close());
    let turns = 0; // every fourth updates "5 minutes ago"; the others are for proxies that block events, or hold them back
    setInterval(() => { if (source && (source.readyState !== EventSource.OPEN || ++turns % 4 === 0)) look(); }, POLL);
  }

  // --- forms that respond during typing ------------------------------------------------------------------------------

  // `<form data-search>`: its result is the same page with different content in the parts marked `data-live`.
  function equipSearch(form) {
    let timer = null;
    let remember = ""; // columns that are chosen here, unlike those of a link
    form.addEventListener("input", (event) => {
      if (event.target.name === "columns") remember = "&remember=columns";
      // What is searched for is in the address, which browsers and proxies keep.
      for (const field of form.elements) {
        if (!/BEGIN [A-Z ]*PRIVATE KEY/.test(field.value)) continue;
        field.value = "";
        field.placeholder = "The pasted private key was removed. Never paste private keys here.";
      }
      clearTimeout(timer);
      timer = setTimeout(() => {
        const filled = [...new FormData(form)].filter(([, value]) => value !== "");
        const address = `${form.getAttribute("action")}?${new URLSearchParams(filled)}`;
        if (!form.closest("dialog")) history.replaceState(null, "", address);
        look(address + remember);
        remember = "";
      }, TYPING);
    });
  }

  // `<form data-check="URL">`: the URL's response to the form so far is shown in the element `data-check-into`.
  function equipCheck(form) {
    let timer = null;
    let running = null;
    const check = async () => {
      running?.abort();
      running = new AbortController();
      const { signal } = running;
      const place = document.getElementById(form.dataset.checkInto);
      place.setAttribute("aria-busy", "true");
      try {
        const body = new URLSearchParams(new FormData(form));
        const response = await fetch(form.dataset.check, { method: "POST", body, signal });
        const fresh = new DOMParser().parseFromString(await response.text(), "text/html").getElementById(place.id);
        if (!response.ok || !fresh) throw new Error(response.statusText);
        await untouched();
        signal.throwIfAborted();
        localize(fresh);
        reveal(fresh);
        place.replaceChildren(...fresh.childNodes);
      } catch (error) {
        if (error.name === "AbortError") return; // the next check is running
        place.textContent = "The preflight checks could not be run. You can still submit the form, or try again.";
      }
      place.removeAttribute("aria-busy");
    };
    form.addEventListener("input", () => {
      clearTimeout(timer);
      timer = setTimeout(check, 2 * TYPING);
    });
    if ("checkNow" in form.dataset) check();
  }

  // PowerShell saves text in UTF-16. What is binary (DER) becomes base64, as people paste it.
  async function textOf(file) {
    const bytes = new Uint8Array(await file.arrayBuffer());
    if (bytes[0] === 0x30 && bytes[1] > 0x7f) return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
    return new TextDecoder(bytes[0] === 0xff ? "utf-16le" : "utf-8").decode(bytes);
  }

  // `<p hidden><input type="file" data-fills="id">`: puts the text of a file into a field, as if it had been typed.
  function equipFile(picker) {
    picker.closest("[hidden]").hidden = false;
    picker.addEventListener("change", async () => {
      if (!picker.files.length) return;
      const field = document.getElementById(picker.dataset.fills);
      field.value = await textOf(picker.files[0]);
      field.dispatchEvent(new Event("input", { bubbles: true }));
    });
  }

  settle();
  reveal(document);
  showPicked(document);
  countTicked();
  const translate = () => {
    localize(document);
    // So that "today" is the reader's day, as times are the reader's.
    document.cookie = `acme_manager_zone=${Intl.DateTimeFormat().resolvedOptions().timeZone}; SameSite=Lax`;
  };
  // For the first page, a browser can take 50 ms to load its data about times: it is painted before that, unless it has
  // times in a table, whose columns would move.
  if (document.referrer || document.querySelector("td time")) translate();
  else requestAnimationFrame(() => setTimeout(translate));
  for (const picker of document.querySelectorAll("[data-fills]")) equipFile(picker);
  equipTheme();
  equipMenu();
  for (const form of document.querySelectorAll("form[data-search]")) equipSearch(form);
  for (const form of document.querySelectorAll("form[data-check]")) equipCheck(form);
  // What was typed while this script was being loaded.
  for (const form of document.querySelectorAll("main :is(form[data-search], form[data-check])")) {
    const typed = [...form.elements].some((one) => one.matches("input, textarea") && one.value !== one.defaultValue);
    if (typed) form.dispatchEvent(new Event("input"));
  }
  follow();
})();
