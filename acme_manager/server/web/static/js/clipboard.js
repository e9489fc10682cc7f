// Copy buttons: `<button data-copy="TEXT" hidden>`.

const COPY_FEEDBACK_MS = 1500;

// Behind a proxy, the server may not know its own URL. Correct it in the commands that the page shows.
function correctServerUrl(root) {
  const assumedUrl = document.body.dataset.address;
  const realUrl = new URL("..", location.href).href.replace(/\/$/, "");
  if (!assumedUrl || assumedUrl === realUrl) return;
  for (const block of root.querySelectorAll("pre, .copyable code")) {
    if (!block.textContent.includes(assumedUrl)) continue;
    block.textContent = block.textContent.replaceAll(assumedUrl, realUrl);
  }
  for (const { dataset } of root.querySelectorAll("[data-copy]")) {
    dataset.copy = dataset.copy.replaceAll(assumedUrl, realUrl);
  }
}

// Browsers offer `navigator.clipboard` only with HTTPS or on localhost.
async function copyToClipboard(button) {
  if (navigator.clipboard) return navigator.clipboard.writeText(button.dataset.copy).then(() => true, () => false);
  const textarea = document.createElement("textarea");
  Object.assign(textarea, { value: button.dataset.copy, className: "visually-hidden" });
  button.after(textarea);
  textarea.select();
  const copied = document.execCommand("copy");
  textarea.remove();
  button.focus();
  return copied;
}

document.addEventListener("click", async (event) => {
  const button = event.target.closest("[data-copy]");
  if (!button) return;
  const label = button.querySelector("span");
  button.dataset.label ||= label.textContent;
  const copied = await copyToClipboard(button);
  button.dataset.result = copied ? "copied" : "failed";
  label.textContent = copied ? "Copied" : "Copy failed";
  setTimeout(() => {
    delete button.dataset.result;
    label.textContent = button.dataset.label;
  }, COPY_FEEDBACK_MS);
});
