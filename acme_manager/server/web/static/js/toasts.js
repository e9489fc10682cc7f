// Toasts: the result of the last action, and the state of the connection.

const TOAST_BASE_MS = 8000;
const TOAST_MS_PER_CHARACTER = 80;

const dismissedToasts = new Set(); // their texts, so that a live update doesn't bring them back

function dismissToast(text) {
  dismissedToasts.add(text);
  for (const toast of document.querySelectorAll("#flash .toast")) {
    if (toast.textContent === text) toast.hidden = true;
  }
}

// A toast disappears once there was time to read it, unless it offers an action.
function setUpToasts(root) {
  for (const toast of root.querySelectorAll(".toast:has([data-dismiss])")) {
    const text = toast.textContent;
    toast.hidden = dismissedToasts.has(text);
    if (toast.querySelector(".actions")) continue;
    setTimeout(dismissToast, TOAST_BASE_MS + TOAST_MS_PER_CHARACTER * text.length, text);
  }
}

document.addEventListener("click", (event) => {
  const toast = event.target.closest("[data-dismiss]")?.closest(".toast");
  if (toast) dismissToast(toast.textContent);
});

// Shows why the page can't be updated. An empty message means that it is current again.
function showConnectionProblem(message) {
  const toast = document.getElementById("connection");
  if (!toast) return;
  const title = toast.querySelector("strong");
  toast.hidden = !message;
  toast.role = message ? "alert" : null;
  if (title.textContent !== message) title.textContent = message;
  document.body.classList.toggle("stale", message !== "");
}

document.addEventListener("click", (event) => {
  if (event.target.closest("[data-reload]")) location.reload();
});
