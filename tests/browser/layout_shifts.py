"""Detects layout shifts, which move elements away from a user who is about to click."""

from __future__ import annotations

from tests.browser.browser_user import BrowserUser

# Collects the elements that move without a preceding click or key press, once the page has finished rendering.
_WATCH = """
window.EventSource = class extends EventTarget { close() {} }; // no updates: these may move things
const moves = [];
const note = (entries) => {
  for (const { sources } of entries.filter((one) => !one.hadRecentInput)) {
    for (const { node } of sources) moves.push((node?.outerHTML || node?.data || "").slice(0, 200));
  }
};
const observer = new PerformanceObserver((list) => note(list.getEntries()));
observer.observe({ type: "layout-shift", buffered: true });
const drawn = () => new Promise((done) => { requestAnimationFrame(() => setTimeout(done)); });
window.moved = async () => {
  for (let frame = 0; frame < 3; frame += 1) await drawn();
  note(observer.takeRecords());
  return moves;
};
"""


def record_layout_shifts(person: BrowserUser) -> None:
    """Record layout shifts in all pages opened from now on."""
    person.page.add_init_script(_WATCH)


def find_layout_shifts(person: BrowserUser, address: str) -> list[str]:
    """Open a page as if by a link, and return the elements that have moved."""
    person.page.goto(f"{person.url}/ui/{address}", referer=person.page.url)
    return [f"moves: {one}" for one in person.page.evaluate("moved()")]
