"""Alerts: their severities, their runbook entries, and the forecast of outages."""
