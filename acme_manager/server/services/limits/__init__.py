"""The rate limits of CAs, and those of our own API."""
