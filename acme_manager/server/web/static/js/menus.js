// Menus close on Escape or a click elsewhere. Also: the theme button, and tabs that don't fit on the screen.

const findOpenMenus = () => document.querySelectorAll("details.menu[open]");

document.addEventListener("click", (event) => {
  for (const menu of findOpenMenus()) {
    if (!menu.contains(event.target)) menu.open = false;
  }
});

document.addEventListener("keydown", (event) => {
  if (event.key !== "Escape") return;
  for (const menu of findOpenMenus()) {
    menu.open = false;
    menu.querySelector("summary").focus();
  }
});

function setUpThemeButton() {
  const button = document.querySelector("[data-theme-button]");
  if (!button) return;
  const root = document.documentElement;
  const systemDarkMode = matchMedia("(prefers-color-scheme: dark)");
  const isDark = () => (root.dataset.theme ? root.dataset.theme === "dark" : systemDarkMode.matches);
  const showIcon = () => button.toggleAttribute("data-dark", isDark());
  button.hidden = false;
  showIcon();
  systemDarkMode.addEventListener("change", showIcon);
  button.addEventListener("click", () => {
    root.dataset.theme = isDark() ? "light" : "dark";
    document.cookie = `acme_manager_theme=${root.dataset.theme}; max-age=31536000; samesite=lax`;
    showIcon();
  });
}

function scrollToCurrentTabs() {
  for (const tab of document.querySelectorAll(".tabs [aria-current]")) {
    const tabs = tab.closest(".tabs");
    const overflow = tab.getBoundingClientRect().right - tabs.getBoundingClientRect().right;
    if (overflow > 0) tabs.scrollLeft += overflow + tab.offsetWidth / 2;
  }
}

matchMedia("(orientation: portrait)").addEventListener("change", scrollToCurrentTabs);
