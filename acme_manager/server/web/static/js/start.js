// Runs last, once per page.

cleanUpHistoryEntry();
enhance(document);
restoreSelection(document);
showSelectionCount();
setUpTimes();
setUpThemeButton();
scrollToCurrentTabs();
setUpForms();
followChanges();
