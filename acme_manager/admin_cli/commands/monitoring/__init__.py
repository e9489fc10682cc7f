"""Commands for the status, alerts, notification receivers, endpoints and discovery."""
