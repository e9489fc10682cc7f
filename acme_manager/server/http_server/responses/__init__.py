"""Builds responses: JSON, pages of lists, files and problem documents."""
