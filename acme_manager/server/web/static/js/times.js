// Shows times in the browser's time zone, with the exact time on hover.
//
// Times stay in English, like the sentences around them, and in the Gregorian calendar, like certificates and logs.

let timeFormats = null;

function createTimeFormats() {
  const locale = navigator.languages.find((language) => language.startsWith("en")) ?? "en-GB";
  const create = (options) => new Intl.DateTimeFormat(locale, { calendar: "gregory", ...options });
  const minutes = { day: "numeric", month: "short", year: "numeric", hour: "2-digit", minute: "2-digit" };
  return {
    minutes: create(minutes),
    seconds: create({ ...minutes, second: "2-digit" }),
    exact: create({ dateStyle: "full", timeStyle: "long" }),
    appointment: create({ weekday: "long", day: "numeric", month: "long", hour: "2-digit", minute: "2-digit" }),
  };
}

function localizeTimes(root) {
  timeFormats ||= createTimeFormats();
  for (const element of root.querySelectorAll("time[datetime]")) {
    const time = new Date(element.getAttribute("datetime"));
    if (Number.isNaN(time.getTime())) continue;
    element.title = `${timeFormats.exact.format(time)}\n${time.toISOString().replace(".000Z", "Z")}`;
    if ("relative" in element.dataset) continue;
    const formatName = ["appointment", "seconds"].find((name) => name in element.dataset) ?? "minutes";
    element.textContent = timeFormats[formatName].format(time);
  }
}

function setUpTimes() {
  const apply = () => {
    localizeTimes(document);
    // The server needs the time zone to know when "today" begins.
    document.cookie = `acme_manager_zone=${Intl.DateTimeFormat().resolvedOptions().timeZone}; SameSite=Lax`;
  };
  // Loading the time zone data can delay the first page by 50 ms. Paint first, unless table columns would move.
  if (document.referrer || document.querySelector("td time")) apply();
  else requestAnimationFrame(() => setTimeout(apply));
}
