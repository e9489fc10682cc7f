// The global search: a dialog that `/` or Ctrl+K opens on any page.

function openGlobalSearch() {
  const dialog = document.getElementById("search-dialog");
  const input = (dialog || document).querySelector("input[type=search]");
  if (!input) return;
  if (dialog && !dialog.open) {
    // The results become a live region only now, because updates of the page would empty them.
    const results = dialog.querySelector("[data-search-results]");
    if (results) {
      results.id = "hits";
      results.dataset.live = "";
    }
    dialog.showModal();
  }
  input.focus();
  input.select();
}

document.addEventListener("keydown", (event) => {
  if (event.altKey) return;
  const hasCommandKey = event.ctrlKey || event.metaKey;
  // A field in a dialog that was just closed still has the focus for a moment.
  const isTyping = () => event.target.closest("input, textarea, select")?.checkVisibility();
  const isShortcut = hasCommandKey ? event.key.toLowerCase() === "k" : event.key === "/" && !isTyping();
  if (isShortcut) {
    event.preventDefault();
    openGlobalSearch();
  }
  // Browsers would only empty the search field.
  if (event.key === "Escape") document.querySelector("dialog[open]")?.close();
});

document.addEventListener("click", (event) => {
  const { target } = event;
  if (target.id === "search-dialog") target.close(); // a click on the backdrop
  if (!target.closest("[data-open-search]") || hasModifierKey(event)) return;
  event.preventDefault();
  openGlobalSearch();
});

// Arrow keys move through the results, and Enter opens the first result.
document.addEventListener("keydown", (event) => {
  const search = event.target.closest(".global-search");
  const results = search?.querySelector("#hits");
  if (!results) return;
  const input = search.querySelector("input[type=search]");
  const stops = [input, ...results.querySelectorAll("a.hit")];
  const index = stops.indexOf(event.target);
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (step && index >= 0) {
    event.preventDefault();
    stops[Math.min(Math.max(index + step, 0), stops.length - 1)].focus();
  }
  const resultsAreCurrent = results.dataset.for === input.value.trim();
  if (event.key === "Enter" && index === 0 && stops.length > 1 && resultsAreCurrent) {
    event.preventDefault();
    stops[1].click();
  }
});
