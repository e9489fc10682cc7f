"""Reads facts about this host: its name and machine ID, its open ports, and the files that its services refer to."""
