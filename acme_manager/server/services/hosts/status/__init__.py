"""Computes the status of hosts and their deployments, and answers queries about them."""
