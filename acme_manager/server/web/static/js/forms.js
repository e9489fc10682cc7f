// Forms: searches and checks while the user types, file pickers, and protection against submitting twice.

const TYPING_PAUSE_MS = 250;
const RESUBMIT_BLOCK_MS = 10000; // longer than a write waits for a leader

// A double click submits a form only once, unless the form downloads a file (`data-again`) or opens another tab.
let opensInNewTab = false;
document.addEventListener("click", (event) => { opensInNewTab = hasModifierKey(event); }, true);

document.addEventListener("submit", (event) => {
  const form = event.target;
  if (form.method !== "post" || "again" in form.dataset || opensInNewTab) return;
  if (form.dataset.sent) {
    event.preventDefault();
    return;
  }
  form.dataset.sent = "yes";
  event.submitter?.setAttribute("aria-busy", "true");
  setTimeout(allowResubmit, RESUBMIT_BLOCK_MS, form); // the user may have pressed Stop
});

function allowResubmit(form) {
  delete form.dataset.sent;
  for (const button of form.querySelectorAll("[aria-busy]")) button.removeAttribute("aria-busy");
}

window.addEventListener("pageshow", () => document.querySelectorAll("form[data-sent]").forEach(allowResubmit));

// Reload and Back must neither repeat the last toast nor submit a form again. The response to a form takes the URL in
// `data-reload-url`, or that of the form if the attribute is empty.
function cleanUpHistoryEntry() {
  const { reloadUrl } = document.body.dataset;
  const isFormResponse = reloadUrl !== undefined;
  const url = new URL(reloadUrl || (isFormResponse && document.referrer) || location.href, location.href);
  if (url.origin !== location.origin || !(isFormResponse || url.searchParams.has("said"))) return;
  url.searchParams.delete("said");
  history.replaceState(null, "", url);
}

// A search ends up in the URL, which browsers and proxies keep.
function removePastedPrivateKeys(form) {
  for (const field of form.elements) {
    if (!/BEGIN [A-Z ]*PRIVATE KEY/.test(field.value)) continue;
    field.value = "";
    field.placeholder = "The pasted private key was removed. Never paste private keys here.";
  }
}

// `<form data-search>`: the result is the same page, with different content in its live regions.
function setUpSearchForm(form) {
  let timer = null;
  let rememberColumns = ""; // columns that the user chooses are remembered, unlike those of a link
  form.addEventListener("input", (event) => {
    if (event.target.name === "columns") rememberColumns = "&remember=columns";
    removePastedPrivateKeys(form);
    clearTimeout(timer);
    timer = setTimeout(() => {
      const values = [...new FormData(form)].filter(([, value]) => value !== "");
      const url = `${form.getAttribute("action")}?${new URLSearchParams(values)}`;
      if (!form.closest("dialog")) history.replaceState(null, "", url);
      refreshPage(url + rememberColumns);
      rememberColumns = "";
    }, TYPING_PAUSE_MS);
  });
}

// `<form data-check="URL" data-check-into="ID">`: shows the URL's response to the unfinished form in that element.
function setUpPreflightForm(form) {
  let timer = null;
  let controller = null;
  const runChecks = async () => {
    controller?.abort();
    controller = new AbortController();
    const { signal } = controller;
    const output = document.getElementById(form.dataset.checkInto);
    output.setAttribute("aria-busy", "true");
    try {
      const body = new URLSearchParams(new FormData(form));
      const response = await fetch(form.dataset.check, { method: "POST", body, signal });
      const result = new DOMParser().parseFromString(await response.text(), "text/html").getElementById(output.id);
      if (!response.ok || !result) throw new Error(response.statusText);
      await waitUntilUserIsIdle();
      signal.throwIfAborted();
      localizeTimes(result);
      enhance(result);
      output.replaceChildren(...result.childNodes);
    } catch (error) {
      if (error.name === "AbortError") return; // the next check is running
      output.textContent = "The preflight checks could not be run. You can still submit the form, or try again.";
    }
    output.removeAttribute("aria-busy");
  };
  form.addEventListener("input", () => {
    clearTimeout(timer);
    timer = setTimeout(runChecks, 2 * TYPING_PAUSE_MS);
  });
  if ("checkNow" in form.dataset) runChecks();
}

// Binary files (DER) become base64. Text is UTF-8, unless it has a byte order mark. Returns null for other content.
async function readFileAsText(file) {
  const bytes = new Uint8Array(await file.arrayBuffer());
  const isDer = bytes[0] === 0x30 && bytes[1] > 0x7f;
  if (isDer) return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
  const encoding = { 0xff: "utf-16le", 0xfe: "utf-16be" }[bytes[0]] ?? "utf-8";
  try {
    const text = new TextDecoder(encoding, { fatal: true }).decode(bytes);
    return text.includes("\0") ? null : text;
  } catch {
    return null;
  }
}

// `<p hidden><input type="file" data-fills="ID">`: puts the text of a file into that field, as if it had been typed.
function setUpFilePicker(picker) {
  const field = document.getElementById(picker.dataset.fills);
  picker.closest("[hidden]").hidden = false;
  field.addEventListener("input", () => picker.setCustomValidity(""));
  picker.addEventListener("change", async () => {
    picker.setCustomValidity("");
    if (!picker.files.length) return;
    const text = await readFileAsText(picker.files[0]);
    if (text === null) {
      picker.setCustomValidity("The file is not valid UTF-8. Save the file as UTF-8 (in Excel: CSV UTF-8).");
      picker.reportValidity();
      return;
    }
    field.value = text;
    field.dispatchEvent(new Event("input", { bubbles: true }));
  });
}

function setUpForms() {
  document.querySelectorAll("[data-fills]").forEach(setUpFilePicker);
  document.querySelectorAll("form[data-search]").forEach(setUpSearchForm);
  document.querySelectorAll("form[data-check]").forEach(setUpPreflightForm);
  // The user may have typed while this script was loading.
  const isEdited = (field) => field.matches("input, textarea") && field.value !== field.defaultValue;
  for (const form of document.querySelectorAll("main :is(form[data-search], form[data-check])")) {
    if ([...form.elements].some(isEdited)) form.dispatchEvent(new Event("input"));
  }
}

// In a group with `data-exclusive`, the checkbox with that value and the other checkboxes clear each other.
document.addEventListener("change", ({ target }) => {
  const group = target.closest("[data-exclusive]");
  if (!group || !target.checked) return;
  for (const checkbox of group.querySelectorAll("input")) {
    const isConflict = [target.value, checkbox.value].includes(group.dataset.exclusive);
    if (checkbox !== target && isConflict) checkbox.checked = false;
  }
});
