"""Parses, cleans and formats text for all topics."""
