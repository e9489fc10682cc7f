"""The rate limits of CAs, and the size limits of requests and records."""
