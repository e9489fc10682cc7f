"""Recent events, and their subscribers: attempts, worker runs and downloads."""
