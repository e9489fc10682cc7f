// Selection of table rows.
//
// `<input type="checkbox" data-all="NAME">` selects or clears all checkboxes with that name in its form, and is checked
// once the user has selected each of those checkboxes.
// `<form data-counts="NAME">` shows the number of selected rows in `[data-selected-count]`, and disables its buttons
// while there are none. The selection is kept while a search or a link shows other rows, and after Back.

function cameFromThisPage() {
  const [navigation] = performance.getEntriesByType("navigation");
  if (navigation && navigation.type !== "navigate") return true;
  return document.referrer.split("?")[0] === location.href.split("?")[0];
}

const selectedRows = new Map(cameFromThisPage() ? JSON.parse(sessionStorage.selectedRows || "[]") : []);

function saveSelection() {
  if (!document.querySelector("form[data-counts]")) return;
  for (const { checked, id, value } of document.querySelectorAll("[data-live] input[type=checkbox][id][form]")) {
    if (checked) selectedRows.set(id, value);
    else selectedRows.delete(id);
  }
  sessionStorage.selectedRows = JSON.stringify([...selectedRows]);
}

function restoreSelection(root) {
  if (root.querySelector("form#all-matches")) { // all matches replace the selected rows
    selectedRows.clear();
    sessionStorage.removeItem("selectedRows");
  }
  const form = root.querySelector("form[data-counts]");
  if (!form) return;
  for (const [id, value] of selectedRows) {
    const checkbox = root.querySelector(`#${CSS.escape(id)}`);
    if (checkbox) checkbox.checked = true;
    else {
      const properties = { type: "checkbox", name: form.dataset.counts, value, checked: true, hidden: true };
      form.append(Object.assign(document.createElement("input"), properties));
    }
  }
}

function showSelectionCount() {
  for (const form of document.querySelectorAll("form[data-counts]")) {
    const selected = [...form.elements].filter((field) => field.name === form.dataset.counts && field.checked);
    const hiddenCount = selected.filter((field) => field.hidden).length;
    const hiddenText = hiddenCount ? `, ${hiddenCount} not shown` : "";
    form.querySelector("[data-selected-count]").textContent = `${selected.length} selected${hiddenText}`;
    for (const button of form.querySelectorAll("button")) button.disabled = !selected.length;
  }
}

function showWhetherAllAreSelected(changedField) {
  const fields = [...(changedField.form?.elements ?? [])];
  const allBox = fields.find((field) => field.dataset.all === changedField.name);
  if (allBox) allBox.checked = fields.every((field) => field.name !== changedField.name || field.hidden || field.checked);
}

document.addEventListener("change", ({ target }) => {
  if (target.dataset.all) {
    for (const field of target.form.elements) {
      if (field.name === target.dataset.all && !field.hidden) field.checked = target.checked;
    }
  }
  showWhetherAllAreSelected(target);
  saveSelection();
  showSelectionCount();
});

document.addEventListener("reset", () => {
  selectedRows.clear();
  setTimeout(() => { // the form is reset after this event
    saveSelection();
    showSelectionCount();
  });
});
