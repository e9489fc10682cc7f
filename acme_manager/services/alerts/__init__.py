"""What is wrong, why, and what to do about it: for pages, metrics and messages."""
