"""Monitored endpoints: their settings, the addresses that checks may reach, and the evaluation of checks."""
