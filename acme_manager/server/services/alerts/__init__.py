"""Alerts with their causes and remedies, for pages, metrics and notifications."""
