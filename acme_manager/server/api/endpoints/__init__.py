"""The routes of monitored endpoints."""
