"""Notifications about alerts, and monthly digests."""
