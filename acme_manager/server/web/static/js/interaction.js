// Tracks whether the user is pressing or aiming at something, so that updates don't replace it under the pointer.

const MAX_PRESS_MS = 2000; // updates wait at most this long for a key or mouse button to be released
const POINTER_REST_MS = 300; // after this long without a movement, the user is not about to click

let pressEnded = null; // a promise while something is pressed
let endPress = () => {};
let pressTimer = null;
let pointerMovedAt = 0;

function endPressAfter(delay) {
  clearTimeout(pressTimer);
  pressTimer = setTimeout(endPress, delay);
}

async function waitUntilUserIsIdle() {
  const deadline = Date.now() + MAX_PRESS_MS;
  while (Date.now() < Math.min(pointerMovedAt + POINTER_REST_MS, deadline)) {
    await new Promise((resolve) => { setTimeout(resolve, POINTER_REST_MS); });
  }
  await pressEnded;
}

const hasModifierKey = (event) => event.ctrlKey || event.metaKey || event.shiftKey;

// Keys that compose characters, such as Japanese ones, are no shortcuts. Safari marks them only by the key code.
document.addEventListener("keydown", (event) => {
  if (event.isComposing || event.keyCode === 229) event.stopImmediatePropagation();
}, true);

for (const type of ["pointerdown", "keydown"]) {
  document.addEventListener(type, (event) => {
    if (event.repeat) return;
    pressEnded ||= new Promise((resolve) => {
      endPress = () => {
        pressEnded = null;
        resolve();
      };
    });
    endPressAfter(MAX_PRESS_MS);
  }, true);
}

for (const type of ["pointerup", "pointercancel", "keyup"]) {
  document.addEventListener(type, () => endPressAfter(0), true); // the click follows this event
}

document.addEventListener("pointermove", (event) => {
  if (event.pointerType === "mouse") pointerMovedAt = Date.now();
}, true);
