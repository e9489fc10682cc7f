"""Stores and removes the http-01 responses that external web servers serve."""
