"""Problems, the alerts that they form, who may see them, their runbook entries, and the forecast of outages."""
