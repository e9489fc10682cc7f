"""Finds what a person has obtained, and ends that person's access."""
