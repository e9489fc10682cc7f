// Replaces the live regions of the page (`<div id="…" data-live>`) with those of a newer copy.
//
// What the user has done in a region is kept: focus, scroll position, input, selection and open disclosures.

const TEXT_SELECTION_HOLD_MS = 120000; // a region is not replaced for this long while text in it is selected
const SCROLLABLE = ".scroll, .tabs, pre";
const FOCUSABLE = "a[href], button, input, select, textarea, summary, [tabindex]";

let textSelectedAt = 0;
let updateIsPostponed = false;

// Prepares HTML from the server for a browser with JavaScript.
function enhance(root) {
  for (const control of root.querySelectorAll("[data-copy], [data-all], [data-dismiss]")) control.hidden = false;
  correctServerUrl(root);
  setUpToasts(root);
}

function hasSelectedText(region) {
  const selection = getSelection();
  const isRecent = Date.now() - textSelectedAt < TEXT_SELECTION_HOLD_MS;
  return isRecent && !selection.isCollapsed && selection.containsNode(region, true);
}

document.addEventListener("selectionchange", () => {
  textSelectedAt = Date.now();
  if (!updateIsPostponed || !getSelection().isCollapsed) return;
  updateIsPostponed = false;
  refreshPage();
});

// Buttons with the same text differ in the values of their forms.
function getFocusKey(element) {
  const formValues = element.form ? new URLSearchParams(new FormData(element.form)) : "";
  return element.id || element.getAttribute("href") || `${element.textContent} ${formValues}`;
}

function findByFocusKey(region, key) {
  return [...region.querySelectorAll(FOCUSABLE)].filter((element) => getFocusKey(element) === key);
}

// Screen readers announce an alert whenever it is inserted. Once is enough.
function silenceRepeatedAlerts(current, next) {
  for (const alert of next.querySelectorAll("[role=alert]")) {
    const title = alert.querySelector("strong, p") ?? alert;
    if (current.textContent.includes(title.textContent)) alert.removeAttribute("role");
  }
}

// Returns the fields of `next` that received typed text.
function copyUserInput(current, next) {
  const findCounterpart = (element) => next.querySelector(`#${CSS.escape(element.id)}`);
  for (const details of current.querySelectorAll("details[id][open]")) {
    findCounterpart(details)?.setAttribute("open", "");
  }
  const editedFields = [];
  for (const field of current.querySelectorAll("input[id]")) {
    const counterpart = findCounterpart(field);
    if (!counterpart) continue;
    if (field.checked || field.defaultChecked) counterpart.checked = field.checked;
    if (field.value === field.defaultValue) continue;
    counterpart.value = field.value;
    editedFields.push(counterpart);
  }
  return editedFields;
}

function replaceRegion(current, next) {
  const editedFields = copyUserInput(current, next);
  const focusKey = current.contains(document.activeElement) ? getFocusKey(document.activeElement) : "";
  const focusIndex = focusKey && findByFocusKey(current, focusKey).indexOf(document.activeElement);
  const scrollPositions = [...current.querySelectorAll(SCROLLABLE)].map((box) => [box.scrollLeft, box.scrollTop]);
  restoreSelection(next);
  current.replaceWith(document.adoptNode(next));
  for (const field of editedFields) field.dispatchEvent(new Event("input", { bubbles: true }));
  next.querySelectorAll(SCROLLABLE).forEach((box, index) => box.scrollTo(...scrollPositions[index] || [0, 0]));
  const summary = next.querySelector("[data-summary]");
  if (summary) next.parentElement.querySelector("[data-announcement]").textContent = summary.textContent;
  showSelectionCount();
  if (!focusKey) return;
  const candidates = findByFocusKey(next, focusKey);
  const focusTarget = candidates[focusIndex] || candidates.at(-1);
  if (!focusTarget) next.tabIndex = -1; // the focused element is gone, so its region takes the focus
  (focusTarget || next).focus({ preventScroll: true });
}

function replaceLiveRegions(newDocument, { keepSelectedText }) {
  document.title = newDocument.title;
  for (const current of document.querySelectorAll("[data-live][id]")) {
    const next = newDocument.getElementById(current.id);
    if (!next) continue;
    localizeTimes(next);
    enhance(next);
    silenceRepeatedAlerts(current, next);
    if (next.outerHTML === current.outerHTML) continue;
    if (keepSelectedText && hasSelectedText(current)) updateIsPostponed = true;
    else replaceRegion(current, next);
  }
}
