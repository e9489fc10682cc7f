"""Notifications: when they are due, and where they may be sent."""
