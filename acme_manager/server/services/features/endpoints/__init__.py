"""Monitored endpoints: addresses whose certificates the leader or an agent checks with a handshake every hour."""
